"""``brooq-worker jobs`` and ``brooq-worker show``: list jobs, and show everything about one."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from itertools import chain, islice
from typing import Any, Final
from uuid import UUID

import click

from sqlalchemy_brooq.admin import jobs as browse
from sqlalchemy_brooq.admin.jobs import JobView
from sqlalchemy_brooq.admin.redact import RawJson, to_json
from sqlalchemy_brooq.cli.database import database_options, duration, jobs_database, parsed_id
from sqlalchemy_brooq.cli.filters import filter_options, made_filter
from sqlalchemy_brooq.cli.output import (
    Table,
    brief,
    cut,
    exact,
    moment,
    print_facts,
    print_json_array,
    room_on_stdout,
    safe,
)
from sqlalchemy_brooq.db.sql.jobs import PRIVATE
from sqlalchemy_brooq.states import CLAIMABLE, HELD

HEADER: Final = ("ID", "TOPIC", "STATE", "ATT>", "WHEN>")
_TOPIC: Final = HEADER.index("TOPIC")
MOST: Final = 1_000_000
UNLIMITED: Final = timedelta(0)
_FIRST: Final = 200
"""The number of jobs that determine the widths of the columns. Later ones are printed as they arrive."""


@click.command("jobs", short_help="List jobs.")
@filter_options
@click.option(
    "--limit",
    metavar="N",
    type=click.IntRange(1, MOST),
    default=20,
    show_default=True,
    help="How many jobs to show at most.",
)
@click.option(
    "--after", metavar="ID", type=parsed_id, help="Continue after this job, the last one of the previous list."
)
@click.option(
    "--with",
    "private",
    type=click.Choice(tuple(PRIVATE)),
    multiple=True,
    help="Also show this field of each job. Can be repeated.",
)
@click.option("--json", "as_json", is_flag=True, help="Print a JSON array with an object for each job.")
@click.option(
    "--timeout",
    metavar="DURATION",
    type=duration,
    default="10s",
    show_default=True,
    help="How long the search may take; 0 means no limit.",
)
@database_options
def jobs_command(
    limit: int,
    after: UUID | None,
    private: tuple[str, ...],
    as_json: bool,
    timeout: timedelta,
    database_url: str | None,
    schema: str | None,
    **options: Any,
) -> None:
    """List jobs, the newest first.

    ATT is the number of attempts. WHEN is how long the job has been ready, running or finished; with a +, it is the
    time until the job is ready.

    Payloads, results, keys and errors can contain private data. Use --with, or the command show, to see them. A
    terminal shows long topics and errors shortened; a pipe or a file receives the whole text.
    """
    wanted = made_filter(**options)
    with jobs_database(database_url, schema) as transactions:
        # One job more than is printed, to find out whether there are more.
        found = browse.jobs(transactions, wanted, limit=limit + 1, after=after, private=private, budget=timeout)
        if as_json:
            print_json_array(job.facts() for job in islice(found, limit))
        else:
            _print_table(found, limit)


def _print_table(jobs: Iterator[JobView], limit: int) -> None:
    """Print the first *limit* jobs as they arrive. If there are more, print how to continue."""
    first = list(islice(jobs, _FIRST))
    if not first:
        click.echo("no job matches", err=True)
        return
    room = room_on_stdout()
    table = Table(HEADER, map(_cells, first), flexible=_TOPIC, room=room)
    click.echo(table.header)
    rest = chain(first, jobs)
    for job in islice(rest, limit):
        click.echo(table.line(_cells(job)))
        for name, value in job.private.items():
            if value is not None:
                line = f"    {name}: {safe(value.text if isinstance(value, RawJson) else value)}"
                click.echo(line if room is None else cut(line, room))
    if next(rest, None) is not None:
        click.echo(f"there are more: --after {job.id}", err=True)


def _cells(job: JobView) -> tuple[str, ...]:
    return str(job.id), job.topic, job.state.value, str(job.attempts), _when(job)


def _when(job: JobView) -> str:
    passed = _passed(job)
    return brief(passed) if passed >= timedelta(0) else f"+{brief(-passed)}"


def _passed(job: JobView) -> timedelta:
    """Return how long the job has been in its present situation. It is negative if the job is scheduled for later."""
    passed = job.asked_at - job.since
    # A job that was claimed or ended while the database was asked has a later time.
    return passed if job.state in CLAIMABLE else max(passed, timedelta(0))


@click.command("show", short_help="Show one job.")
@click.argument("job_id", metavar="ID", type=parsed_id)
@click.option("--no-payload", is_flag=True, help="Hide the payload and the result.")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object.")
@database_options
def show_command(job_id: UUID, no_payload: bool, as_json: bool, database_url: str | None, schema: str | None) -> None:
    """Show everything about one job: its state, attempts and times, its worker, its error, payload and result, and
    its relation to other jobs.

    The exit code is 1 if there is no job with this ID.
    """
    with jobs_database(database_url, schema) as transactions:
        job = browse.job(transactions, job_id, payload=not no_payload, pretty=not as_json, budget=UNLIMITED)
    if as_json:
        click.echo(to_json(job.all_facts(), indent=2))
    else:
        print_facts(_facts(job))


def _facts(job: JobView) -> Iterator[tuple[str, str | None]]:
    yield "id", str(job.id)
    yield "topic", job.topic
    yield "state", _state(job)
    yield "attempts", str(job.attempts)
    yield "requeues", str(job.requeues)
    yield "priority", str(job.priority)
    yield "created", moment(job.created_at)
    yield "available", moment(job.available_at)
    yield "claimed", None if job.claimed_at is None else moment(job.claimed_at)
    yield "updated", moment(job.updated_at)
    yield "waited", None if job.waited is None else exact(job.waited)
    yield "ran", None if job.ran is None else exact(job.ran)
    yield from _lease(job)
    yield "chained by", job.chained_by
    yield "replays", job.replays
    yield "replayed by", job.replayed_by and f"{job.replayed_by.id} ({job.replayed_by.state})"
    for name, value in job.private.items():
        yield name, value.text if isinstance(value, RawJson) else value


def _state(job: JobView) -> str:
    passed = _passed(job)
    if passed < timedelta(0):
        return f"{job.state} (ready in {exact(-passed)})"
    if job.state in CLAIMABLE:
        return f"{job.state} (ready for {exact(passed)})"
    return f"{job.state} (for {exact(passed)})" if job.state in HELD else f"{job.state} ({exact(passed)} ago)"


def _lease(job: JobView) -> Iterator[tuple[str, str | None]]:
    if job.lease is None:
        return
    if job.state not in HELD:
        yield "held last by", job.lease.worker
        return
    left = job.lease.until - job.asked_at
    end = f"in {exact(left)}" if left >= timedelta(0) else f"it ran out {exact(-left)} ago"
    yield "held by", job.lease.worker
    yield "lease until", f"{moment(job.lease.until)} ({end})"
