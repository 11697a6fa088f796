"""``brooq-worker cancel`` and ``brooq-worker replay``: for jobs given by their IDs, or for all that match a filter."""

from __future__ import annotations

import contextlib
import io
import select
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final, TypeVar
from uuid import UUID

import click

from sqlalchemy_brooq.admin.bulk import CANCELABLE, Chosen, Counts, Ids, cancel_jobs, choose, replay_jobs
from sqlalchemy_brooq.admin.jobs import Transactions
from sqlalchemy_brooq.cli.database import database_options, jobs_database, parsed_id
from sqlalchemy_brooq.cli.errors import Failed, Refused
from sqlalchemy_brooq.cli.filters import filter_options, made_filter
from sqlalchemy_brooq.cli.output import is_terminal, progress
from sqlalchemy_brooq.db.sql.jobs import Filter
from sqlalchemy_brooq.errors import JobNotFound
from sqlalchemy_brooq.states import TERMINAL, Enqueued, JobState
from sqlalchemy_brooq.util.durations import pluralize

Function = TypeVar("Function", bound=Callable[..., Any])

ANY: Final = Filter()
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
        raise Refused("a job that has ended can't be canceled: only a pending, failed or processing one can")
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
        raise Refused("only jobs that have ended can be replayed: give --state dead, canceled or done")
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


def _wanted(words: Wording, ids: Collection[UUID], wanted: Filter) -> Filter:
    """Return *wanted* after checking that there are either IDs or a filter, but not both."""
    if ids and wanted != ANY:
        raise click.UsageError("give the ids of jobs, or options that say which, but not both")
    if not ids and wanted == ANY:
        raise click.UsageError(f"select the jobs to {words.verb}: by their ids, or by options such as --topic")
    return wanted


def _chosen(words: Wording, transactions: Transactions, ids: Iterable[UUID], wanted: Filter, yes: bool) -> Chosen:
    """Return the jobs, in ascending order of their IDs. If a filter selected them, the user has to confirm their
    number.
    """
    if ids:
        return Chosen(Ids(sorted(set(ids))))
    chosen = choose(transactions, wanted, for_replay=words is REPLAY)
    if not yes and len(chosen.ids):
        _ask(words, chosen)
    return chosen


def _ask(words: Wording, chosen: Chosen) -> None:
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
        raise Refused(
            f"this would {words.verb} {number} ({by_state}), and there is no terminal to confirm it in:"
            " nothing was changed; use --yes to confirm"
        )
    if not agreed:
        raise Failed("nothing was changed")


def _piped_answer() -> str:
    """Return the line that was piped in, or an empty text. A pipe that stays open and silent is not waited for."""
    if sys.stdin is None:
        return ""
    with contextlib.suppress(io.UnsupportedOperation):  # what is no file never blocks
        if not select.select([sys.stdin], [], [], PIPED)[0]:
            return ""
    return sys.stdin.readline()


@contextlib.contextmanager
def _reporting(words: Wording, ids: Collection[UUID], chosen: Chosen) -> Iterator[tuple[Counts, Callable[[], object]]]:
    """Yield the counts to update and a function to call after each transaction; print a summary at the end.

    The summary is printed after an interruption as well. If anything failed, `Failed` is raised.
    """
    counts = Counts(already=chosen.replayed)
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
        raise Failed(*problems)


def _summary(words: Wording, counts: Counts) -> str:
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
