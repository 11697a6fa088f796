"""The commands that only read: ``jobs``, ``show``, ``stats`` and ``workers``. Also the options that filter jobs."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import redirect_stdout, suppress
from datetime import UTC, datetime, timedelta
from itertools import chain, islice
from textwrap import indent
from typing import Any, Final, get_args
from uuid import UUID

import click

from sqlalchemy_brooq.admin.details import FailedAttempt, JobDetails, Progress, Relatives, get_details
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery, JobView, QueryTimeout, find_by_id, iter_jobs
from sqlalchemy_brooq.admin.redact import Redactor, to_json
from sqlalchemy_brooq.admin.stats import LiveWorker, TopicStats, live_workers, topic_stats
from sqlalchemy_brooq.cli import output
from sqlalchemy_brooq.cli.errors import CommandError, UsageError
from sqlalchemy_brooq.cli.options import (
    Parsed,
    connect,
    database_options,
    duration_option,
    json_option,
    limit_option,
    option_group,
)
from sqlalchemy_brooq.db.sql.filters import SHORT_ID_LENGTH, match_id
from sqlalchemy_brooq.db.sql.jobs import PRIVATE_FIELDS, Order, Waiting
from sqlalchemy_brooq.db.transactions import Transactions
from sqlalchemy_brooq.models.faults import describe_fault
from sqlalchemy_brooq.states import CLAIMABLE, LEASED, TERMINAL, JobState
from sqlalchemy_brooq.util import pluralize, short_repr

_JOB_COLUMNS: Final = ("ID", "TOPIC", "STATE", "ATT>", "WHEN>", "")  # the last is a mark, such as "replayed"
_STATS_COLUMNS: Final = (
    "TOPIC",
    "READY>",
    "SCHEDULED>",
    "BLOCKED>",
    "PROCESSING>",
    "FAILED>",
    "DEAD>",
    "OLDEST>",
    "DONE/H>",
    "",  # marks, such as "paused"
)
_WORKER_COLUMNS: Final = ("WORKER", "VERSION", "BUSY>", "SLOTS>", "UP>", "SEEN>", "TOPICS")
_PROGRESS_WIDTH: Final = 20
_MAX_AMBIGUOUS: Final = 20
_WIDTH_SAMPLE_SIZE: Final = 200
"""Number of jobs that determine the column widths. The rest are streamed."""


# Selecting jobs


def _parse_id(text: str) -> UUID:
    try:
        return UUID(text.strip())  # psql pads its output
    except ValueError:
        hint = "" if match_id(text.strip()) is None else f"; `brooq-worker show {text.strip()}` prints the full ID"
        raise ValueError(f"a job ID must be a UUID, got {short_repr(text)}{hint}") from None


def _parse_full_or_short_id(text: str) -> str:
    if match_id(text.strip()) is None:
        raise ValueError(f"a job ID must be a UUID or its last {SHORT_ID_LENGTH} characters, got {short_repr(text)}")
    return text.strip()


def _resolve_id(transactions: Transactions, text: str) -> UUID:
    """Return the UUID for *text*, a full or short job ID. Raise `CommandError` if a short ID has no unique match."""
    if len(text) > SHORT_ID_LENGTH:
        return UUID(text)
    jobs = find_by_id(transactions, text, limit=_MAX_AMBIGUOUS, timeout=timedelta(0))
    if not jobs:
        raise CommandError(f"no job has an ID that ends in {text}")
    if len(jobs) > 1:
        with redirect_stdout(sys.stderr):
            output.print_table(_JOB_COLUMNS, list(map(_job_row, jobs)), shrink="TOPIC")
        raise CommandError(f"the short ID {text} is ambiguous: pass the full ID of one of these jobs")
    return jobs[0].id


def _parse_condition(text: str) -> tuple[str, str]:
    path, equals, value = text.partition("=")
    if not equals:
        raise ValueError(f"expected PATH=VALUE, such as customer.id=42, got {short_repr(text)}")
    return path, value


def _parse_timestamp(text: str) -> datetime:
    with suppress(ValueError, OverflowError):
        if (timestamp := datetime.fromisoformat(text)).tzinfo:
            return timestamp.astimezone(UTC)
    examples = "2026-12-01T08:30Z or 2026-12-01T09:30+01:00"
    raise ValueError(f"expected a timestamp with a time zone, such as {examples}, got {short_repr(text)}")


_timestamp: Final = Parsed("time", _parse_timestamp)
job_id_type: Final = Parsed("id", _parse_id)
_topic_option: Final = click.option("--topic", "topics", multiple=True, help="Only jobs of this topic. Repeatable.")
filter_options: Final = option_group(
    _topic_option,
    click.option(
        "--state",
        "states",
        multiple=True,
        type=click.Choice([state.value for state in JobState]),
        help="Only jobs in this state. Repeatable.",
    ),
    click.option("--key", help="Only jobs that hold this idempotency or unique key."),
    click.option("--error-type", metavar="NAME", help="Only jobs whose last error has this type, such as KeyError."),
    click.option("--error", help="Only jobs whose last error contains this text. Case matters."),
    click.option("--error-group", metavar="ID", help="Only jobs of this group of failures on the dashboard."),
    click.option(
        "--since", type=_timestamp, help="Only jobs last changed at or after this time, such as 2026-12-01T08:30Z."
    ),
    click.option("--until", type=_timestamp, help="Only jobs last changed before this time."),
    duration_option("--older-than", "created_until", help="Only jobs enqueued more than this long ago, such as 2h."),
    duration_option("--newer-than", "created_since", help="Only jobs enqueued less than this long ago."),
    duration_option("--ended-within", "ended_since", help="Only jobs that finished less than this long ago."),
    click.option(
        "--payload",
        multiple=True,
        type=Parsed("path=value", _parse_condition),
        help="Only jobs with this value in the payload, such as customer.id=42. Repeatable.",
    ),
)


def build_query(states: Sequence[str], **filters: Any) -> JobQuery:
    """Convert the values of `filter_options` to a query, rejecting combinations that no job can match."""
    selected = frozenset(map(JobState, states))
    if filters["ended_since"] is not None:
        selected = (selected or TERMINAL) & TERMINAL
        if not selected:
            raise UsageError(f"--ended-within applies only to finished jobs, got --state {states[0]}")
    if filters.get("waiting") and selected and not selected & CLAIMABLE:
        raise UsageError("--waiting applies only to pending and failed jobs")
    older_than, newer_than = filters["created_until"], filters["created_since"]
    if older_than is not None and newer_than is not None and older_than >= newer_than:
        raise UsageError("--older-than must be less than --newer-than")
    if filters["since"] and filters["until"] and filters["since"] >= filters["until"]:
        raise UsageError("--since must be before --until")
    try:
        return JobQuery(states=selected, **filters)
    except InvalidQuery as error:
        raise UsageError(str(error)) from None


# Inspecting jobs


@click.command("jobs", short_help="List jobs.")
@filter_options
@click.option("--waiting", type=click.Choice(get_args(Waiting)), help="Only waiting jobs of this kind.")
@click.option("--search", metavar="TEXT", help="Only jobs with this ID, short ID, key, payload value or error text.")
@click.option("--order", type=click.Choice(get_args(Order)), default="newest", help="Which jobs come first.")
@limit_option(default=20, help="Jobs per page.")
@click.option("--after", type=job_id_type, help="Continue after this job, the last one of the previous page.")
@click.option(
    "--with", "fields", type=click.Choice(list(PRIVATE_FIELDS)), multiple=True, help="Also show this field. Repeatable."
)
@json_option
@duration_option("--timeout", default="10s", help="Time limit for the search; 0 disables it.")
@database_options
def jobs_command(
    order: Order,
    limit: int,
    after: UUID | None,
    fields: tuple[str, ...],
    as_json: bool,
    timeout: timedelta,
    url: str | None,
    schema: str | None,
    **filters: Any,
) -> None:
    """List jobs, by default newest first.

    ATT is the number of attempts. WHEN is how long the job has been ready, running or finished; with a +, it is the
    time until the job is ready. A job is marked if it was replayed, waits for a message, or its worker is
    gone.

    Payloads, results, keys and errors may contain private data, and are hidden unless selected with --with. Long values
    are truncated in a terminal, but not in a pipe or a file. For a payload or result above 10 kB, use "show".
    """
    query = build_query(**filters)
    with connect(url, schema) as transactions:
        # Fetch one extra job to find out whether there is another page.
        jobs = iter_jobs(
            transactions, query, limit=limit + 1, after=after, private=fields, order=order, timeout=timeout
        )
        try:
            if as_json:
                output.print_json_array(islice(jobs, limit))
            else:
                _print_jobs(jobs, limit)
        except QueryTimeout as error:
            hint = "narrow the search with --state, --topic or --ended-within, or increase --timeout"
            raise CommandError(f"{error}: {hint}") from None


def _print_jobs(jobs: Iterator[JobView], limit: int) -> None:
    sample = list(islice(jobs, _WIDTH_SAMPLE_SIZE))
    if not sample:
        click.echo("no matching jobs", err=True)
        return
    table = output.Table(_JOB_COLUMNS, map(_job_row, sample), shrink="TOPIC")
    table.print_row(table.header)
    width = output.terminal_width()
    jobs = chain(sample, jobs)
    for job in islice(jobs, limit):
        table.print_row(_job_row(job))
        for name, value in job.private.items():
            if value is not None:
                click.echo(output.truncate(f"    {name}: {output.escape(output.format_value(value))}", width))
    if next(jobs, None) is not None:
        click.echo(f"next page: --after {job.id}", err=True)


def _job_row(job: JobView) -> list[str]:
    age = _time_in_state(job)
    sign = "+" if age < timedelta(0) else ""
    mark = "worker gone" if job.is_worker_gone else ""
    if job.replayed_by:
        mark = "replayed"
    elif job.is_hung:
        mark = "hung"
    elif job.is_crashing:
        mark = "crash loop"
    elif job.awaited_messages:
        mark = "waits for a message"
    return [str(job.id), job.topic, job.label, str(job.attempts), sign + output.format_age(abs(age)), mark]


def _time_in_state(job: JobView) -> timedelta:
    """Return how long the job has been ready, running or finished; negative if it is scheduled for later."""
    age = job.as_of - job.since
    # A job that was claimed or finished during the query has a later timestamp than the query.
    return age if job.state in CLAIMABLE else max(age, timedelta(0))


@click.command("show", short_help="Show one job.")
@click.argument("id_text", metavar="ID", type=Parsed("id", _parse_full_or_short_id))
@click.option("--no-payload", is_flag=True, help="Hide the payload, the headers and all results.")
@json_option
@database_options
def show_command(id_text: str, no_payload: bool, as_json: bool, url: str | None, schema: str | None) -> None:
    """Show a job: why it is not running, its progress, failed attempts, payload, result, steps and related jobs.

    ID is a job's ID, or the short ID that the dashboard shows: its last 8 characters. Exits with code 1 if the job does
    not exist, or if several jobs have that short ID, which are then listed.
    """
    with connect(url, schema) as transactions:
        job_id = _resolve_id(transactions, id_text)
        details = get_details(
            transactions, job_id, Redactor(), payload=not no_payload, pretty=not as_json, timeout=timedelta(0)
        )
    if as_json:
        click.echo(to_json(details, indent=2))
    else:
        output.print_fields(_job_fields(details))


def _job_fields(job: JobDetails) -> dict[str, object]:
    reason = job.reason
    return {
        "id": job.id,
        "topic": job.topic,
        "state": f"{job.state} ({_describe_age(job)})",
        "why": reason and output.escape(reason.text) + (f": {reason.job_id}" if reason.job_id else ""),
        "progress": job.progress and _describe_progress(job.progress),
        "batches": job.batches and str(job.batches),
        "attempts": job.attempts,
        "requeues": job.requeues,
        "priority": job.priority,
        "created": job.created_at,
        "available": None if job.is_blocked else job.available_at,
        "claimed": job.claimed_at,
        "updated": job.updated_at,
        "expires": job.expires_at,
        "waited": job.waited,
        "ran": job.ran,
        "worker": job.lease and job.lease.worker,
        "warning": _join_lines(_warning_lines(job)),
        "lease until": _describe_lease(job),
        "chained by": job.chained_by,
        "replays": job.replays,
        "continues": job.continues,
        "original id": job.original_id,
        "replayed by": job.replayed_by and f"{job.replayed_by.id} ({job.replayed_by.state})",
        **{name: output.escape(str(attribution)) for name, attribution in job.attributions.items()},
        "hook": job.hook and f"{job.hook.id} ({job.hook.state})",
        "hook for": job.hook_for,
        "schedule": job.schedule,
        "tick": job.scheduled_at,
        **job.options,
        "headers": _join_lines(f"{name}: {value}" for name, value in job.headers.items()),
        **job.private,
        **({"payload": "(cleared, because keep_payload is off)"} if job.payload_cleared else {}),
        **({"result": "(could not be stored; see the worker's log)"} if job.result_dropped else {}),
        "steps": _join_lines(_step_lines(job)),
        "on replay": _join_lines(_replay_lines(job)),
        "messages": _join_lines(_message_lines(job)),
        "parents": _join_lines(_relative_lines(job.parents)),
        "children": _join_lines(_relative_lines(job.children)),
        "failures": "\n".join(map(_describe_attempt, job.errors)) or None,
    }


def _join_lines(lines: Iterator[str]) -> str | None:
    return "\n".join(map(output.escape, lines)) or None


def _warning_lines(job: JobDetails) -> Iterator[str]:
    if job.is_crashing:
        yield "it keeps killing its worker"
    if job.is_hung:
        yield "its handler is hung: it is overdue, and still occupies a slot"
    if job.is_worker_gone:
        yield "its worker is gone"


def _describe_progress(progress: Progress) -> str:
    text, fraction = output.escape(str(progress)), progress.fraction
    if fraction is None:
        return text
    return f"[{'#' * int(fraction * _PROGRESS_WIDTH):-<{_PROGRESS_WIDTH}}] {fraction:.0%}, {text}"


def _describe_attempt(attempt: FailedAttempt) -> str:
    title = f"attempt {attempt.attempt} at {output.format_value(attempt.at)} on {attempt.worker}: {attempt.error}"
    return f"{output.escape(title)}\n{indent(attempt.traceback or '', '    ')}".rstrip()


def _step_lines(job: JobDetails) -> Iterator[str]:
    if job.step_count > len(job.steps):
        yield f"the latest {len(job.steps)} of {job.step_count:,}"
    for step in job.steps:
        detail = step.result.text if step.result else ""
        if step.error is not None:
            detail = f"(failed) {step.error}"
        elif step.sleep is not None:
            detail = f"(sleep of {output.format_value(step.sleep)})"
        yield f"{output.format_value(step.created_at)}  {step.name}  {detail}"


def _replay_lines(job: JobDetails) -> Iterator[str]:
    for step in job.failed_steps:
        yield f"{step.name} {'is repeated' if step.is_repeated else 'keeps its error, unless you pass --retry-steps'}"


def _message_lines(job: JobDetails) -> Iterator[str]:
    if job.message_count > len(job.messages):
        yield f"the latest {len(job.messages)} of {job.message_count:,}"
    for message in job.messages:
        detail = message.value.text if message.value else f"({message.state.replace('_', ' ')})"
        yield f"{output.format_value(message.created_at or message.deadline)}  {message.name}  {detail}"


def _relative_lines(relatives: Relatives) -> Iterator[str]:
    if relatives.has_more or sum(relatives.states.values()) > len(relatives.jobs):
        yield f"{'at least ' if relatives.has_more else ''}{relatives.describe_counts()}, including:"
    for job in relatives.jobs:
        yield f"{job.id}  {job.label:10}  {job.topic or ''}{'' if job.required else ' (any outcome)'}"


def _describe_age(job: JobView) -> str:
    age = _time_in_state(job)
    duration = output.format_value(abs(age))
    if job.is_blocked:
        return f"blocked for {duration}"
    if job.awaited_messages:
        return f"waiting for a message, for up to {duration}"
    if job.state in CLAIMABLE:
        return f"ready in {duration}" if age < timedelta(0) else f"ready for {duration}"
    return f"for {duration}" if job.state in LEASED else f"{duration} ago"


def _describe_lease(job: JobView) -> str | None:
    if job.lease is None or job.state not in LEASED:
        return None
    remaining = job.lease.until - job.as_of
    until, duration = output.format_value(job.lease.until), output.format_value(abs(remaining))
    return f"{until} (expired {duration} ago)" if remaining < timedelta(0) else f"{until} (in {duration})"


@click.command("stats", short_help="Count jobs by topic.")
@_topic_option
@json_option
@duration_option("--timeout", default="2s", help="Time limit for each count; 0 disables it.")
@database_options
def stats_command(
    topics: tuple[str, ...], as_json: bool, timeout: timedelta, url: str | None, schema: str | None
) -> None:
    """Count jobs by topic.

    READY jobs are waiting for a free slot, and OLDEST is the longest such wait. SCHEDULED jobs are not due yet. FAILED
    is how many of those two are retries. DONE/H is the number of jobs done in the last hour. BLOCKED jobs are waiting
    for their parents.

    The last column marks topics in trouble. A count that exceeds --timeout is estimated from a sample, and shown
    like "~7000".
    """
    with connect(url, schema) as transactions:
        stats = topic_stats(transactions, topics, timeout=timeout)
    if as_json:
        output.print_json_array(stats)
    elif rows := list(map(_stats_row, stats)):
        output.print_table(_STATS_COLUMNS, rows, shrink="TOPIC")
        for topic in stats:
            if topic.crashing_job_id:
                click.echo(output.escape(f"{topic.topic}: job {topic.crashing_job_id} keeps killing its worker"))
            if topic.pause:
                click.echo(output.escape(f"{topic.topic} was paused {topic.pause}"))
            if topic.override:
                name = f"the Limit {topic.topic}" if topic.is_limit else topic.topic
                click.echo(output.escape(f"{name} has the override {topic.override}"))
    else:
        click.echo("no jobs are waiting, running or dead, and none finished in the last hour", err=True)
    if any(topic.estimated for topic in stats) and not as_json:
        click.echo("estimates can miss rare jobs and topics: for exact counts, pass --timeout 0", err=True)


def _stats_row(stats: TopicStats) -> list[str]:
    def count(name: str) -> str:
        if (value := getattr(stats, name)) is None:
            return "?"
        return ("~" if name in stats.estimated else "") + str(value["done"] if name == "last_hour" else value)

    oldest = "?" if stats.ready is None else "-"
    if stats.oldest_ready_seconds is not None:
        oldest = output.format_age(timedelta(seconds=stats.oldest_ready_seconds))
    counts = map(count, ("ready", "scheduled", "blocked", "in_flight", "failed", "dead"))
    marks = {
        "Limit": stats.is_limit,
        "paused": stats.paused,
        "held": stats.held,
        "no worker": stats.unserved,
        "hung": stats.hung,
        "crash loop": stats.crashing_job_id,
    }
    mark = ", ".join(label for label, applies in marks.items() if applies)
    return [stats.topic, *counts, oldest, count("last_hour"), mark]


@click.command("workers", short_help="List live workers.")
@json_option
@database_options
def workers_command(as_json: bool, url: str | None, schema: str | None) -> None:
    """List the live workers with their slots, topics and limits.

    A name consists of the host, the process ID and a random part. A worker leaves the list when it exits, or
    within a minute if it is killed.
    """
    with connect(url, schema) as transactions:
        workers = live_workers(transactions, timeout=timedelta(0))
    if as_json:
        output.print_json_array(workers)
    elif workers:
        output.print_table(_WORKER_COLUMNS, list(map(_worker_row, workers)), shrink="TOPICS")
        _print_shared_limits(workers)
        for worker in workers:
            for topic, ids in worker.hung.items():
                slots, jobs = pluralize(len(ids), "hung slot"), ", ".join(map(str, ids))
                click.echo(output.escape(f"{worker.name} has {slots} of {topic}: {jobs}"))
            if worker.uses_spare_slot:
                click.echo(output.escape(f"{worker.name} runs a job in its spare slot, beside an overdue handler"))
            for fault in worker.faults:
                click.echo(output.escape(f"{worker.name} {describe_fault(fault)}"))
    else:
        click.echo("no live workers", err=True)


def _print_shared_limits(workers: Sequence[LiveWorker]) -> None:
    lines = set()
    for worker in workers:
        limits = worker.describe_limits()
        for name, members in worker.members().items():
            lines.add(f"the Limit {name} has {limits[name]} for {', '.join(members)}")
    for line in sorted(lines):
        click.echo(output.escape(line))


def _worker_row(worker: LiveWorker) -> list[str]:
    ages = (max(worker.as_of - timestamp, timedelta(0)) for timestamp in (worker.started_at, worker.seen_at))
    limits = worker.describe_limits()
    topics = (f"{name} ({limits[name]})" if name in limits else name for name in worker.topics)
    serves = "(stopping)" if worker.is_stopping else ", ".join(topics)
    cells = (worker.name, worker.version, worker.busy, worker.slots, *map(output.format_age, ages), serves)
    return list(map(str, cells))
