"""Turn the ticks of schedules into jobs, for workers, operators and the test helpers.

The jobs are inserted in the transaction that has locked the schedule and that advances it. So a tick has exactly one
job, without a leader, and without an idempotency key that retention could delete.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Final, NamedTuple
from uuid import UUID

from sqlalchemy import Connection

from sqlalchemy_brooq.config.options import SCHEDULE_OPTIONS, HandlerOptions
from sqlalchemy_brooq.db.errors import format_error, is_row_rejected, isolate_rejected_rows
from sqlalchemy_brooq.db.sql import schedules as sql
from sqlalchemy_brooq.db.transactions import Rows
from sqlalchemy_brooq.errors import BrooqError
from sqlalchemy_brooq.models import Job, without_enqueue_hooks
from sqlalchemy_brooq.producer.insert import InsertParams, insert_transient, prepare
from sqlalchemy_brooq.producer.notify import JobChanges
from sqlalchemy_brooq.schedules import (
    EDIT_REASON,
    ScheduleDeclaration,
    log_dropped_ticks,
    require_one_timing,
    validate_column,
)
from sqlalchemy_brooq.util.durations import format_duration
from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.util.ticks import Ticks

ERROR_RETRY_DELAY: Final = timedelta(minutes=1)
MIN_CATCH_UP: Final = timedelta(seconds=1)
"""The lower limit of ``catch_up``. Every tick fires slightly late, and must not be dropped as missed for that."""
_DEFAULT_CATCH_UP: Final = HandlerOptions().catch_up


class Plan(NamedTuple):
    """The jobs to enqueue for a schedule's row from `sql.lock_all`, and the new values of that row."""

    row: Any
    jobs: Sequence[InsertParams]
    fired_until: datetime
    next_at: datetime
    error: str | None = None
    drops: Sequence[tuple[int, str]] = ()
    """The log level and the text of each reason why ticks get no job."""


def declaration_parameters(declarations: Sequence[ScheduleDeclaration]) -> dict[str, list[Any]]:
    """Return the parameters of the statements that write *declarations*, of which there must be at least one."""
    return {f"given_{key}": [declaration[key] for declaration in declarations] for key in declarations[0]}


def plan_ticks(
    connection: Connection, rows: Rows, *, limit: int | None = None, ahead: timedelta = timedelta(0)
) -> Iterator[Plan]:
    """Yield a plan for each locked schedule in *rows*.

    Args:
        connection: The connection that holds the locks.
        rows: Rows of `sql.lock_all`.
        limit: The maximum number of jobs per row. A row with more ticks stays due.
        ahead: How far the test helpers have advanced the clock.
    """
    unfinished = unfinished_jobs(connection, [row for row in rows if row.overlap == "skip"])
    for row in rows:
        try:
            yield _plan(row, unfinished, limit, ahead)
        except Exception as error:  # noqa: BLE001 - plain SQL can write anything, and one row must not stop the others
            yield _plan_retry(row, error)


def unfinished_jobs(connection: Connection, rows: Rows) -> set[UUID]:
    """Return the IDs of the unfinished jobs that the locked schedules in *rows* have recorded as their last jobs."""
    # A separate statement, because the locking statement cannot see jobs that were committed after it began.
    ids = [job_id for row in rows for job_id in _job_ids(row)]
    return set(connection.scalars(sql.unfinished_jobs(), {"ids": ids})) if ids else set()


def fire(connection: Connection, plans: list[Plan], changes: JobChanges) -> None:
    """Enqueue the jobs of *plans*, count them in *changes*, and advance their schedules."""

    def insert(chunk: list[Plan]) -> None:
        if jobs := [job for plan in chunk for job in plan.jobs]:
            with connection.begin_nested():
                insert_transient(connection, jobs, changes)

    rejected = {plan.row.name: error for plan, error in isolate_rejected_rows([plans], insert, _is_rejected)}
    plans = [_plan_retry(plan.row, rejected[plan.row.name]) if plan.row.name in rejected else plan for plan in plans]
    if plans:
        _advance(connection, plans)
    for plan in plans:
        for level, reason in plan.drops:
            log_dropped_ticks(level, plan.row.name, plan.row.topic, reason)


def prepare_job(row: Any, tick: datetime) -> InsertParams:
    """Return the job for a *tick* of the schedule *row*, or raise `InvalidJob`."""
    headers, options = json.loads(row.headers or "null"), json.loads(row.job_options or "{}")
    with without_enqueue_hooks():
        job = Job(row.topic, priority=row.priority, headers=headers, on_failure=row.on_failure, **options)
    job.meta = {**(job.meta or {}), "schedule": row.name, "scheduled_at": tick.astimezone(UTC).isoformat()}
    return prepare(job, None)._replace(payload=row.payload)  # decoding the payload could change its numbers


def _job_ids(row: Any) -> list[UUID]:
    return [job_id for job_id in (row.last_job_id, *(row.earlier_job_ids or ())) if job_id]


def _plan(row: Any, unfinished: Collection[UUID], limit: int | None, ahead: timedelta) -> Plan:
    ticks, catch_up = _read_timing(row)
    if catch_up == _DEFAULT_CATCH_UP:  # otherwise a test that skips a week could miss a weekly tick
        catch_up += ahead
    now = max(row.as_of.astimezone(UTC), row.since.astimezone(UTC)) + ahead
    start = max(row.since.astimezone(UTC), now - max(catch_up, MIN_CATCH_UP))
    if row.paused or any(job_id in unfinished for job_id in _job_ids(row)):
        due = []
    elif row.missed == "latest" or row.overlap == "skip":
        due = ticks.latest(start, now)
    else:
        due = list(islice(ticks.between(start, now), limit))
    fired_until = due[-1] if len(due) == limit else now
    jobs, drops = [prepare_job(row, tick) for tick in due], list(_find_drops(row, ticks, start, now, due))
    return Plan(row, jobs, fired_until, ticks.first_after(fired_until), drops=drops)


def _find_drops(
    row: Any, ticks: Ticks, start: datetime, now: datetime, due: Sequence[datetime]
) -> Iterator[tuple[int, str]]:
    """Yield the `Plan.drops` of a schedule that fires *due*, out of its ticks between *start* and *now*."""
    if row.edit_drops_ticks:
        yield logging.INFO, EDIT_REASON
    if row.paused:
        return
    for tick in ticks.latest(row.since.astimezone(UTC), start):
        catch_up = format_duration(timedelta(seconds=row.catch_up_seconds))
        yield logging.WARNING, f"those up to {tick} are older than its catch_up of {catch_up}; raise it to fire them"
    first = ticks.first_after(start)
    if not due and first <= now:
        yield logging.INFO, f"its previous job was unfinished at {first}, and it has overlap='skip'"
    elif due and first < due[0]:
        yield logging.INFO, f"of those missed since {first}, only the latest fires; missed='all' fires each"


def _read_timing(row: Any) -> tuple[Ticks, timedelta]:
    """Validate *row* as `Schedule` would, and return its ticks and its ``catch_up``."""
    every = None if row.every_seconds is None else timedelta(seconds=row.every_seconds)
    values = {**row._asdict(), "every": every, "catch_up": timedelta(seconds=row.catch_up_seconds)}
    require_one_timing(row.cron, every)
    for column in ("topic", "priority", *SCHEDULE_OPTIONS):
        validate_column(column, values[column])
    return Ticks(row.cron, every, row.timezone), values["catch_up"]


def _plan_retry(row: Any, error: Exception) -> Plan:
    """Log *error*, and return a plan that retries the schedule later.

    The ticks are kept, because the cause may be outside of the row, such as this host's time zone database.
    """
    message = format_error(error)
    if message != row.last_error:
        extra = {"brooq_event": LogEvent.SCHEDULE_FAILED.value, "topic": row.topic}
        log.error("schedule %r cannot fire: %s", row.name, message, extra=extra)
    return Plan(row, (), row.since, row.as_of.astimezone(UTC) + ERROR_RETRY_DELAY, message)


def _is_rejected(error: Exception) -> bool:
    return is_row_rejected(error) or isinstance(error, BrooqError)  # BrooqError if a trigger drops the row


def _advance(connection: Connection, plans: Sequence[Plan]) -> None:
    parameters = {
        "new_name": [plan.row.name for plan in plans],
        "new_fired_until": [plan.fired_until for plan in plans],
        "new_next_at": [plan.next_at for plan in plans],
        "new_last_job_id": [plan.jobs[-1].id if plan.jobs else plan.row.last_job_id for plan in plans],
        "new_last_error": [plan.error for plan in plans],
    }
    connection.execute(sql.advance(), {**parameters, "names": parameters["new_name"]})
