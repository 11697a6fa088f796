"""``brooq-worker cancel`` and ``brooq-worker replay``: for jobs given by their IDs, or for all that match a filter."""

from __future__ import annotations

import contextlib
import io
import select
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from datetime import timedelta
from itertools import chain, islice
from typing import Any, Final, TypeVar
from uuid import UUID

import click

from sqlalchemy_brooq.admin import jobs as browse
from sqlalchemy_brooq.admin.bulk import CANCELABLE, BulkResult, IdList, Selection, cancel_jobs, replay_jobs, select_jobs
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery, JobView
from sqlalchemy_brooq.admin.redact import RawJson, to_json
from sqlalchemy_brooq.admin.stats import TopicStats, topic_stats
from sqlalchemy_brooq.cli.errors import CommandError, UsageError
from sqlalchemy_brooq.cli.options import database_options, duration, jobs_database, parsed_id, plain_text
from sqlalchemy_brooq.cli.output import (
    DASH,
    Table,
    brief,
    cut,
    exact,
    is_terminal,
    moment,
    print_facts,
    print_json_array,
    progress,
    room_on_stdout,
    safe,
)
from sqlalchemy_brooq.db.connection import Transactions
from sqlalchemy_brooq.db.sql.jobs import PRIVATE_FIELDS
from sqlalchemy_brooq.errors import JobNotFound
from sqlalchemy_brooq.states import CLAIMABLE, HELD, TERMINAL, Enqueued, JobState
from sqlalchemy_brooq.util import pluralize, short_repr

# The options that select jobs, which the commands to list, cancel and replay jobs share.


Function = TypeVar("Function", bound=Callable[..., Any])

TOPIC: Final = click.option(
    "--topic",
    "topics",
    metavar="TOPIC",
    multiple=True,
    type=plain_text,
    help="Only jobs of this topic. Can be repeated.",
)


def _condition(text: str) -> tuple[str, str]:
    """Convert the value of ``--payload`` to a path and the value that must be there."""
    path, equals, value = plain_text(text).partition("=")
    if not equals:
        raise click.BadParameter(f"{short_repr(text)} has no =: write it like customer.id=42")
    return path, value


_OPTIONS: Final = (
    TOPIC,
    click.option(
        "--state",
        "states",
        multiple=True,
        type=click.Choice([state.value for state in JobState]),
        help="Only jobs in this state. Can be repeated.",
    ),
    click.option("--key", metavar="KEY", type=plain_text, help="Only jobs with this idempotency key."),
    click.option(
        "--older-than", metavar="DURATION", type=duration, help="Only jobs that were enqueued longer ago, such as 2h."
    ),
    click.option(
        "--newer-than", metavar="DURATION", type=duration, help="Only jobs that were enqueued within this time."
    ),
    click.option("--ended-within", metavar="DURATION", type=duration, help="Only jobs that ended within this time."),
    click.option(
        "--payload",
        metavar="PATH=VALUE",
        multiple=True,
        type=_condition,
        help="Only jobs with this value in the payload, such as customer.id=42. Can be repeated.",
    ),
)


def filter_options(function: Function) -> Function:
    """Decorate a command with the options that are the arguments of `made_filter`."""
    for option in reversed(_OPTIONS):
        function = option(function)
    return function


def made_filter(
    topics: tuple[str, ...],
    states: tuple[str, ...],
    key: str | None,
    older_than: timedelta | None,
    newer_than: timedelta | None,
    ended_within: timedelta | None,
    payload: tuple[tuple[str, str], ...],
) -> JobQuery:
    """Return the filter for the values of the options.

    Raises:
        Refused: The options contradict each other, so that no job could match, or a path is not valid.
    """
    wanted = frozenset(map(JobState, states))
    if ended_within is not None and wanted and not wanted & TERMINAL:
        raise UsageError(
            f"--ended-within is about jobs that are over, and none is that is {' or '.join(sorted(wanted))}"
        )
    if older_than is not None and newer_than is not None and older_than >= newer_than:
        raise UsageError("--older-than is not shorter than --newer-than: no job is both")
    if ended_within is not None:
        wanted = (wanted or TERMINAL) & TERMINAL
    try:
        return JobQuery(
            topics,
            wanted,
            key,
            created_since=newer_than,
            created_until=older_than,
            ended_since=ended_within,
            payload=payload,
        )
    except InvalidQuery as error:
        raise UsageError(f"--payload: {error}") from None


# ``brooq-worker jobs`` and ``brooq-worker show``: list jobs, and show everything about one.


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
    type=click.Choice(tuple(PRIVATE_FIELDS)),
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
        found = browse.iter_jobs(transactions, wanted, limit=limit + 1, after=after, private=private, timeout=timeout)
        if as_json:
            print_json_array(job.to_dict() for job in islice(found, limit))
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
        job = browse.get_job(transactions, job_id, payload=not no_payload, pretty=not as_json, timeout=UNLIMITED)
    if as_json:
        click.echo(to_json(job.to_detailed_dict(), indent=2))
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


# ``brooq-worker stats``: prints the number of jobs in each state, by topic.


_STATS_HEADER: Final = ("TOPIC", "READY>", "SCHEDULED>", "IN FLIGHT>", "FAILED>", "DEAD>", "OLDEST>", "DONE/H>")
UNKNOWN: Final = "?"


@click.command("stats", short_help="Count jobs by topic.")
@TOPIC
@click.option("--json", "as_json", is_flag=True, help="Print a JSON array with an object for each topic.")
@click.option(
    "--timeout",
    metavar="DURATION",
    type=duration,
    default="2s",
    show_default=True,
    help="How long each count may take; a longer one is shown as unknown. 0 means no limit.",
)
@database_options
def stats_command(
    topics: tuple[str, ...], as_json: bool, timeout: timedelta, database_url: str | None, schema: str | None
) -> None:
    """Count the jobs of each topic.

    READY jobs wait for a free slot of a worker; OLDEST is the longest such wait. SCHEDULED jobs wait for their time.
    FAILED is how many of both wait for another attempt. DONE/H is how many jobs were done within the last hour. A "?"
    means that counting took too long, and "7+" that at least 7 were found; use a longer --timeout.
    """
    with jobs_database(database_url, schema) as transactions:
        found = topic_stats(transactions, topics, timeout=timeout)
    if as_json:
        print_json_array(map(asdict, found))
    elif found:
        rows = list(map(_stats_row, found))
        table = Table(_STATS_HEADER, rows, flexible=0, room=room_on_stdout())
        click.echo("\n".join([table.header, *map(table.line, rows)]))
    else:
        click.echo("nothing to count: no job waits, runs, is dead, or ended within the last hour", err=True)


def _stats_row(stats: TopicStats) -> tuple[str, ...]:
    counts = (stats.ready, stats.scheduled, stats.in_flight, stats.failed)
    dead = f"{stats.dead_at_least}+" if stats.dead_at_least else _number(stats.dead)
    done: Any = stats.last_hour and stats.last_hour["done"]
    return stats.topic, *map(_number, counts), dead, _age(stats), _number(done)


def _number(count: int | None) -> str:
    return UNKNOWN if count is None else str(count)


def _age(stats: TopicStats) -> str:
    seconds = stats.oldest_ready_seconds
    if seconds is not None:
        return brief(timedelta(seconds=seconds))
    return UNKNOWN if stats.ready is None else DASH


ANY: Final = JobQuery()
PIPED: Final = 1.0
"""How long to wait for an answer that is piped in, in seconds."""


@dataclass(frozen=True, slots=True)
class Wording:
    """The words with which a command describes its work."""

    verb: str
    doing: str
    done: str
    already: str
    unfit: str


CANCEL: Final = Wording("cancel", "canceling", "canceled", "over already", "left alone, in another state by then")
REPLAY: Final = Wording("replay", "replaying", "replayed", "replayed before", "left alone, not over")


def _bulk_options(function: Function) -> Function:
    decorators = (
        click.argument("ids", metavar="[ID]...", nargs=-1, type=parsed_id),
        filter_options,
        click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation."),
        database_options,
    )
    for decorator in reversed(decorators):
        function = decorator(function)
    return function


@click.command("cancel", short_help="Cancel jobs.")
@_bulk_options
def cancel_command(
    ids: tuple[UUID, ...], yes: bool, database_url: str | None, schema: str | None, **options: Any
) -> None:
    """Cancel the jobs with these IDs, or all waiting and running jobs that match the options.

    Running handlers are interrupted, and their results are ignored. With options, the command shows the number of jobs
    and asks for confirmation. It then cancels only these jobs, and only those whose state still matches. Many jobs are
    canceled in groups, each in a short transaction, so that workers and producers can continue.

    The exit code is 1 if an ID was not found, or if another transaction had locked a job all the time. A job that has
    already ended is no failure.
    """
    wanted = _wanted(CANCEL, ids, made_filter(**options))
    states = wanted.states or CANCELABLE
    if not states <= CANCELABLE:
        raise UsageError("a job that has ended can't be canceled: only a pending, failed or processing one can")
    with jobs_database(database_url, schema) as transactions:
        chosen = _chosen(CANCEL, transactions, ids, replace(wanted, states=states), yes)
        with _reporting(CANCEL, ids, chosen) as (counts, report):
            cancel_jobs(transactions, chosen.ids, counts=counts, states=states, progress=report)


@click.command("replay", short_help="Run finished jobs again.")
@_bulk_options
def replay_command(
    ids: tuple[UUID, ...], yes: bool, database_url: str | None, schema: str | None, **options: Any
) -> None:
    """Run finished jobs again: those with these IDs, or all that match the options, such as "--topic email.send
    --state dead".

    For each one, the command enqueues a new job with the same topic, payload and priority. The old job does not change.
    Each job is replayed only once; if you repeat the command, it shows the first replay. With options, it shows the
    number of jobs and asks for confirmation. Many jobs are replayed in groups, each in a short transaction.

    The exit code is 1 if an ID was not found, or if its job has not ended.
    """
    wanted = _wanted(REPLAY, ids, made_filter(**options))
    # Not wanted.states: --ended-within alone stands for all final states, and would replay what is done as well.
    if not ids and not (options["states"] and wanted.states <= TERMINAL):
        raise UsageError("only jobs that have ended can be replayed: give --state dead, canceled or done")
    replays: dict[UUID, Enqueued] = {}
    with jobs_database(database_url, schema) as transactions:
        chosen = _chosen(REPLAY, transactions, ids, wanted, yes)
        try:
            with _reporting(REPLAY, ids, chosen) as (counts, report):
                replay_jobs(transactions, chosen.ids, counts=counts, replays=replays if ids else None, progress=report)
        finally:
            for job_id in (job_id for job_id in dict.fromkeys(ids) if job_id in replays):
                new, created = replays[job_id]
                click.echo(f"{job_id} {'is' if created else 'had been'} replayed as {new}")


def _wanted(words: Wording, ids: Collection[UUID], wanted: JobQuery) -> JobQuery:
    """Return *wanted* after checking that there are either IDs or a filter, but not both."""
    if ids and wanted != ANY:
        raise click.UsageError("give the ids of jobs, or options that say which, but not both")
    if not ids and wanted == ANY:
        raise click.UsageError(f"select the jobs to {words.verb}: by their ids, or by options such as --topic")
    return wanted


def _chosen(words: Wording, transactions: Transactions, ids: Iterable[UUID], wanted: JobQuery, yes: bool) -> Selection:
    """Return the jobs, in ascending order of their IDs. If a filter selected them, the user has to confirm their
    number.
    """
    if ids:
        return Selection(IdList(sorted(set(ids))))
    chosen = select_jobs(transactions, wanted, for_replay=words is REPLAY)
    if not yes and len(chosen.ids):
        _ask(words, chosen)
    return chosen


def _ask(words: Wording, chosen: Selection) -> None:
    number = pluralize(len(chosen.ids), "job")
    by_state = ", ".join(f"{chosen.counts[state]:,} {state}" for state in JobState if state in chosen.counts)
    if chosen.replayed:
        by_state += f"; {chosen.replayed:,} more {words.already}"
    question = f"{words.verb.capitalize()} {number} ({by_state})?"
    if is_terminal(sys.stdin):
        agreed = click.confirm(question, err=True)
    elif answer := _piped_answer():
        click.echo(f"{question} {answer.strip()}", err=True)
        agreed = answer.strip().lower() in ("y", "yes")
    else:
        raise UsageError(
            f"this would {words.verb} {number} ({by_state}), and there is no terminal to confirm it in:"
            " nothing was changed; use --yes to confirm"
        )
    if not agreed:
        raise CommandError("nothing was changed")


def _piped_answer() -> str:
    """Return the line that was piped in, or an empty text. A pipe that stays open and silent is not waited for."""
    if sys.stdin is None:
        return ""
    with contextlib.suppress(io.UnsupportedOperation):  # what is no file never blocks
        if not select.select([sys.stdin], [], [], PIPED)[0]:
            return ""
    return sys.stdin.readline()


@contextlib.contextmanager
def _reporting(
    words: Wording, ids: Collection[UUID], chosen: Selection
) -> Iterator[tuple[BulkResult, Callable[[], object]]]:
    """Yield the counts to update and a function to call after each transaction; print a summary at the end.

    The summary is printed after an interruption as well. If anything failed, `CommandError` is raised.
    """
    counts = BulkResult(already=chosen.replayed)
    try:
        with progress(words.doing, len(chosen.ids) + counts.total) as move:
            yield counts, lambda: move(counts.total)
    except BaseException:
        if counts.total:
            click.echo(f"so far: {_summary(words, counts)}", err=True)
        raise
    click.echo(_summary(words, counts))
    problems = [str(JobNotFound(job_id)) for job_id in counts.missing if ids]
    if ids and counts.unfit and words is REPLAY:
        problems.append("only a job that is done, dead or canceled can be replayed")
    if counts.held:
        problems.append(
            f"{pluralize(counts.held, 'job')} held by transactions of others: try again when these are over"
        )
    if problems:
        raise CommandError(*problems)


def _summary(words: Wording, counts: BulkResult) -> str:
    rest = {
        words.already: counts.already,
        words.unfit: counts.unfit,
        "held by others": counts.held,
        "not found": len(counts.missing),
    }
    return "; ".join(
        [
            f"{words.done} {pluralize(counts.changed, 'job')}",
            *(f"{count:,} {what}" for what, count in rest.items() if count),
        ]
    )
