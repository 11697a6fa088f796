"""Commands that make changes: ``enqueue``, ``send``, ``cancel``, ``replay``, ``retry``, ``pause`` and ``resume``."""

from __future__ import annotations

import io
import json
import select
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

import click

from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.admin.bulk import Action, BulkResult, IdList, Selection
from sqlalchemy_brooq.admin.jobs import JobQuery, QueryTimeout
from sqlalchemy_brooq.admin.messages import parse_value, send_message
from sqlalchemy_brooq.admin.stats import known_topics
from sqlalchemy_brooq.cli import output
from sqlalchemy_brooq.cli.errors import CommandError, UsageError
from sqlalchemy_brooq.cli.jobs import build_query, filter_options, job_id_type
from sqlalchemy_brooq.cli.options import Parsed, connect, database_options, duration_option, option_group, reason_option
from sqlalchemy_brooq.db.transactions import Transactions
from sqlalchemy_brooq.errors import InvalidJob, JobNotFound, PayloadError
from sqlalchemy_brooq.models import Job, validate_topic
from sqlalchemy_brooq.models.attribution import Attribution
from sqlalchemy_brooq.producer.api import enqueue
from sqlalchemy_brooq.producer.replays import ReplayMode
from sqlalchemy_brooq.states import CANCELABLE, CLAIMABLE, TERMINAL, Enqueued, JobState
from sqlalchemy_brooq.util import pluralize, suggest

_PAST_TENSE: Final = {"cancel": "canceled", "replay": "replayed", "retry": "retried"}
_TOPIC_LOOKUP_TIMEOUT: Final = timedelta(seconds=2)
_STDIN_TIMEOUT: Final = 1.0
"""Seconds to wait for a confirmation from a pipe."""
_bulk_options: Final = option_group(
    click.argument("ids", metavar="[ID]...", nargs=-1, type=job_id_type),
    filter_options,
    click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation."),
)


# Pausing topics


@click.command("pause", short_help="Pause a topic.")
@click.argument("topic", type=Parsed("topic", validate_topic))
@reason_option
@database_options
def pause_command(topic: str, attribution: Attribution, url: str | None, schema: str | None) -> None:
    """Stop all workers from claiming the jobs of TOPIC, until it is resumed.

    Running jobs finish, and jobs can still be enqueued. The pause outlasts restarts and deploys.
    """
    with connect(url, schema) as transactions:
        changed = bulk.set_paused(transactions, topic, paused=True, attribution=attribution)
        click.echo(f"paused {topic}" if changed else f"{topic} is already paused")
        warn_if_unknown(transactions, topic)


def warn_if_unknown(transactions: Transactions, topic: str, limits: Collection[str] = ()) -> None:
    """Warn that *topic* may be misspelled if it has no live worker or waiting job, and is none of the *limits*."""
    with suppress(QueryTimeout):  # the change has succeeded even if the job table is locked
        if topic not in (known := known_topics(transactions, timeout=_TOPIC_LOOKUP_TIMEOUT).union(limits)):
            click.echo(f"Warning: no live worker or waiting job has this topic{suggest(topic, known)}", err=True)


@click.command("resume", short_help="Resume a paused or held topic.")
@click.argument("topic", type=Parsed("topic", validate_topic))
@database_options
def resume_command(topic: str, url: str | None, schema: str | None) -> None:
    """Let the workers claim the jobs of TOPIC again: end its pause, and the holds on it and its keys."""
    with connect(url, schema) as transactions:
        changed = bulk.set_paused(transactions, topic, paused=False)
    click.echo(f"resumed {topic}" if changed else f"{topic} is not paused")


# Changing jobs


@click.command("enqueue", short_help="Add a job.")
@click.argument("topic")
@click.argument("payload", metavar="[JSON]", default="{}")
@duration_option("--delay", help="Do not start the job before this time has passed.")
@click.option("--priority", type=int, default=0, metavar="N", help="From -2 to 2; higher runs first.")
@click.option("--idempotency-key", metavar="KEY", help="If the topic has a job with this key, print its ID instead.")
@click.option("--unique-key", metavar="KEY", help="Like --idempotency-key, but finished jobs do not count.")
@click.option("--concurrency-key", metavar="KEY", help="Key for the topic's per-key limits.")
@database_options
def enqueue_command(topic: str, payload: str, url: str | None, schema: str | None, **options: Any) -> None:
    """Add a job to TOPIC and print its ID.

    JSON is the payload: for a task, an object of its arguments by name. It defaults to {}, and "-" reads it from stdin.
    """
    try:
        job = Job(topic, json.loads(sys.stdin.read() if payload == "-" else payload), **options)
        with connect(url, schema) as transactions, transactions() as connection:
            enqueued = enqueue(connection, job)
    except json.JSONDecodeError as error:
        raise UsageError(f"the payload is not valid JSON: {error}") from None
    except (InvalidJob, PayloadError) as error:
        raise UsageError(str(error)) from None
    click.echo(enqueued.id)


@click.command("send", short_help="Send a message to a job.")
@click.argument("job_id", type=job_id_type)
@click.argument("name")
@click.argument("text", metavar="[JSON]", default="null")
@database_options
def send_command(job_id: UUID, name: str, text: str, url: str | None, schema: str | None) -> None:
    """Send the message NAME to a job, or to its latest replay.

    JSON is the value. It defaults to null, and "-" reads it from stdin.

    Exits with code 1 if the job does not exist, has finished, already has this message, or has timed out waiting.
    """
    try:
        value = parse_value(sys.stdin.read() if text == "-" else text)
    except PayloadError as error:
        raise UsageError(f"""{error}; in a shell, add single quotes, as in '"yes"\'""") from None
    try:
        with connect(url, schema) as transactions:
            delivery = send_message(transactions, job_id, name, value, timeout=timedelta(0))
    except InvalidJob as error:
        raise UsageError(str(error)) from None
    if delivery.refusal:
        raise CommandError(f"nothing was sent: {delivery.refusal}")
    click.echo(f"sent {name!r} to {delivery.job_id}")


@click.command("cancel", short_help="Cancel jobs.")
@_bulk_options
@reason_option
@database_options
def cancel_command(
    ids: tuple[UUID, ...], yes: bool, attribution: Attribution, url: str | None, schema: str | None, **filters: Any
) -> None:
    """Cancel jobs by ID, or all waiting and running jobs that match the filters.

    Running handlers are interrupted, and their results are discarded. With filters, the command counts the jobs and
    asks for confirmation, then cancels those whose state still matches. It works in short transactions, so workers and
    producers are not blocked.

    Exits with code 1 if an ID was not found or a job stayed locked by another transaction. A job that has already
    finished is not an error. If it has been replayed, its latest copy is canceled.
    """
    query = _bulk_query(ids, filters)
    states = query.states or CANCELABLE
    if not states <= CANCELABLE:
        raise UsageError("only pending, failed and processing jobs can be canceled")
    with connect(url, schema) as transactions:
        selection = _select("cancel", transactions, ids, replace(query, states=states), yes)
        with _report("cancel", selection, by_id=bool(ids)) as (result, progress):
            bulk.cancel_jobs(
                transactions, selection.ids, counts=result, states=states, attribution=attribution, progress=progress
            )


@click.command("replay", short_help="Run finished jobs again.")
@_bulk_options
@click.option("--restart", is_flag=True, help="Start over, without the steps, messages and batches of the original.")
@click.option(
    "--retry-steps", is_flag=True, help="Keep the results, and repeat every failed step. Compensations are not undone."
)
@reason_option
@database_options
def replay_command(
    ids: tuple[UUID, ...],
    yes: bool,
    restart: bool,
    retry_steps: bool,
    attribution: Attribution,
    url: str | None,
    schema: str | None,
    **filters: Any,
) -> None:
    """Replay finished jobs by ID, or all that match filters such as "--topic email.send --state dead".

    A replay is a new job with the same topic, payload and priority; the original is unchanged. The replay of a dead or
    canceled job continues after its last step or batch. Each job is replayed only once, so the command is safe to
    repeat. A job is skipped while an unfinished one holds its unique key. With filters, the command counts the jobs and
    asks for confirmation. It works in short transactions.

    Exits with code 1 if an ID was not found or its job could not be replayed.
    """
    query = _bulk_query(ids, filters)
    if restart and retry_steps:
        raise UsageError("--restart drops the results of steps and --retry-steps keeps them: pass only one of the two")
    # Require an explicit --state, because --ended-within alone would also select the jobs that succeeded.
    if not ids and not (filters["states"] and query.states <= TERMINAL):
        raise UsageError("only finished jobs can be replayed: pass --state dead, canceled or done")
    replays: dict[UUID, Enqueued] | None = {} if ids else None
    with connect(url, schema) as transactions:
        if retry_steps and not (ids or yes):
            click.echo("Every failed step runs again. Compensations are not undone.", err=True)
        selection = _select("replay", transactions, ids, query, yes)
        try:
            with _report("replay", selection, by_id=bool(ids)) as (result, progress):
                bulk.replay_jobs(
                    transactions,
                    selection.ids,
                    counts=result,
                    replays=replays,
                    mode=ReplayMode.from_flags(restart=restart, retry_steps=retry_steps),
                    attribution=attribution,
                    progress=progress,
                )
        finally:
            for job_id in dict.fromkeys(ids):
                if replays and job_id in replays:
                    new_id, created = replays[job_id]
                    click.echo(f"{job_id} {'replayed' if created else 'already replayed'} as {new_id}")


@click.command("retry", short_help="Run waiting jobs now.")
@_bulk_options
@database_options
def retry_command(ids: tuple[UUID, ...], yes: bool, url: str | None, schema: str | None, **filters: Any) -> None:
    """Make waiting jobs ready now, by ID or all that match the filters.

    Without --state, filters match only failed jobs, which wait for their next attempt; "--state pending" selects
    scheduled jobs. With filters, the command counts the jobs and asks for confirmation. It never ends a sleep, or a
    wait for a message or for parents. Pauses and limits still apply. For dead jobs, use "replay".

    Exits with code 1 if an ID was not found or its job cannot be made ready, or if a job stayed locked by another
    transaction. A job that is already ready is not an error.
    """
    query = _bulk_query(ids, filters)
    states = CLAIMABLE if ids else query.states or frozenset({JobState.FAILED})
    if not states <= CLAIMABLE:
        raise UsageError("only pending and failed jobs can be retried: use replay for finished jobs")
    with connect(url, schema) as transactions:
        selection = _select("retry", transactions, ids, replace(query, states=states), yes)
        with _report("retry", selection, by_id=bool(ids)) as (result, progress):
            bulk.retry_jobs(transactions, selection.ids, counts=result, states=states, progress=progress)
    if not (len(selection.ids) or query.states):
        click.echo("only failed jobs were searched: for delayed and snoozed jobs, add --state pending", err=True)


def _bulk_query(ids: Sequence[UUID], filters: dict[str, Any]) -> JobQuery:
    query = build_query(**filters)
    has_filters = query != JobQuery()
    if bool(ids) == has_filters:
        raise UsageError("pass either job IDs or filters such as --topic")
    return query


def _select(action: Action, transactions: Transactions, ids: Sequence[UUID], query: JobQuery, yes: bool) -> Selection:
    if ids:
        return Selection(IdList(sorted(set(ids))))
    selection = bulk.select_jobs(transactions, query, for_replay=action == "replay")
    if not yes and len(selection.ids):
        details = ", ".join(f"{selection.counts[state]:,} {state}" for state in JobState if state in selection.counts)
        if selection.replayed:
            details += f"; {selection.replayed:,} more already replayed"
        if selection.hooks and action == "cancel":
            details += f"; starts {pluralize(selection.hooks, 'hook')}"
        if not _confirm(f"{action} {pluralize(len(selection.ids), 'job')} ({details})"):
            raise CommandError("nothing was changed")
    return selection


def _confirm(description: str) -> bool:
    question = f"{description.capitalize()}?"
    if sys.stdin.isatty():
        return click.confirm(question, err=True)
    if line := _read_piped_line():
        click.echo(f"{question} {line.strip()}", err=True)
        return line.strip().lower() in ("y", "yes")
    raise UsageError(f"cannot ask for confirmation without a terminal: use --yes to {description}")


def _read_piped_line() -> str:
    """Read a line from stdin, without hanging on a pipe that stays open and empty."""
    try:
        ready = bool(select.select([sys.stdin], [], [], _STDIN_TIMEOUT)[0])
    except OSError as error:  # in-memory streams never block, but Windows cannot tell whether a pipe would
        ready = isinstance(error, io.UnsupportedOperation)
    return sys.stdin.readline() if ready else ""


@contextmanager
def _report(action: Action, selection: Selection, *, by_id: bool) -> Iterator[tuple[BulkResult, Callable[[], None]]]:
    """Yield a result to fill in and a progress callback, then print a summary, even after an interruption.

    Raises:
        CommandError: Some jobs could not be changed.
    """
    result = BulkResult(already=selection.replayed)
    try:
        with output.progress_bar(f"{action}ing", len(selection.ids) + result.total) as set_position:
            yield result, lambda: set_position(result.total)
    except BaseException:
        if result.total:
            click.echo(f"so far: {_summarize(action, result)}", err=True)
        raise
    click.echo(_summarize(action, result))
    problems = [str(JobNotFound(job_id)) for job_id in result.missing] if by_id else []
    if by_id and result.ineligible and action == "replay":
        problems.append("only done, dead and canceled jobs can be replayed, unless a required parent has failed")
    if by_id and result.ineligible and action == "retry":
        problems.append("only pending and failed jobs can be retried: use replay for finished jobs")
    if by_id and result.suspended:
        problems.append("a job that sleeps, or waits for a message or for its parents, cannot be retried")
    if by_id and result.cleared:
        problems.append("a job whose payload was cleared (keep_payload=False) cannot be replayed")
    if by_id and result.duplicate:
        problems.append("an unfinished job has the same unique key: replay the job again once that one has ended")
    if result.locked:
        problems.append(f"skipped {pluralize(result.locked, 'job')} locked by other transactions: try again later")
    if problems:
        raise CommandError(*problems)


def _summarize(action: Action, result: BulkResult) -> str:
    if action == "cancel":
        skipped = {"already finished": result.already, "changed state": result.ineligible}
    elif action == "retry":
        skipped = {
            "already ready": result.already,
            "processing or finished": result.ineligible,
            "waiting for a sleep, a message or parents": result.suspended,
        }
    else:
        skipped = {
            "already replayed": result.already,
            "not replayable": result.ineligible,
            "payload cleared": result.cleared,
            "skipped because an unfinished job has the same unique key": result.duplicate,
        }
    skipped |= {"locked": result.locked, "not found": len(result.missing)}
    details = "".join(f"; {count:,} {reason}" for reason, count in skipped.items() if count)
    if result.hooks:
        details = f", which starts {pluralize(result.hooks, 'hook')}{details}"
    return f"{_PAST_TENSE[action]} {pluralize(result.changed, 'job')}{details}"
