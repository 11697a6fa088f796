"""Listing, pausing, resuming and running schedules, for the commands and the dashboard."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, Literal
from uuid import UUID

from sqlalchemy import Connection

from sqlalchemy_brooq.admin.jobs import fetch_rows
from sqlalchemy_brooq.admin.redact import OMITTED, RawJson
from sqlalchemy_brooq.db.sql import schedules as sql
from sqlalchemy_brooq.db.sql.common import set_lock_timeout
from sqlalchemy_brooq.db.transactions import Transactions
from sqlalchemy_brooq.errors import BrooqError
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.producer.insert import insert_transient
from sqlalchemy_brooq.producer.periodic import prepare_job, unfinished_jobs
from sqlalchemy_brooq.schedules import restart
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import MAX_DURATION, format_duration

LOCK_TIMEOUT: Final = "5s"


class ScheduleNotFoundError(BrooqError, LookupError):
    """There is no schedule with this name."""


@dataclass(slots=True)
class ScheduleView:
    """A schedule at the database time `as_of`. The payload is only present on request; masked values are •••.

    A `declared` schedule comes from code. `next_at` is the next tick of an active schedule.
    """

    name: str
    topic: str
    cron: str | None
    every_seconds: float | None
    timezone: str
    priority: int
    missed: str
    catch_up_seconds: float
    overlap: str
    paused: bool
    declared: bool
    status: Literal["active", "paused", "invalid", "undeclared"]
    next_at: datetime | None
    last_job_id: UUID | None
    last_job_state: JobState | None
    last_error: str | None
    as_of: datetime
    payload: Any = OMITTED

    @property
    def timing(self) -> str:
        """A description such as ``every 10s`` or ``30 2 * * * Europe/Berlin``."""
        if self.every_seconds is not None and abs(self.every_seconds) <= MAX_DURATION.total_seconds():
            return f"every {format_duration(timedelta(seconds=self.every_seconds))}"
        return f"{self.cron or '?'} {self.timezone}"


@dataclass(frozen=True, slots=True)
class SchedulePage:
    """A page of schedules. `next` is the value of `after` for the next page, if there is one."""

    schedules: list[ScheduleView]
    next: str | None


def list_schedules(
    transactions: Transactions,
    prefix: str,
    after: str | None,
    limit: int,
    *,
    payload: bool = False,
    timeout: timedelta,
) -> SchedulePage:
    """Return up to *limit* schedules whose name starts with *prefix* and follows *after*."""
    rows = fetch_rows(transactions, sql.page(prefix, after, limit + 1, payload=payload), timeout)
    schedules = [ScheduleView(**row._asdict()) for row in rows[:limit]]
    if payload:
        for schedule in schedules:
            schedule.payload = RawJson(schedule.payload)
    return SchedulePage(schedules, rows[limit - 1].name if len(rows) > limit else None)


def invalid_names(transactions: Transactions, *, timeout: timedelta) -> list[str]:
    """Return the sorted names of the schedules that should fire but cannot."""
    return [row.name for row in fetch_rows(transactions, sql.invalid(), timeout)]


def set_paused(transactions: Transactions, name: str, paused: bool) -> bool:
    """Pause or resume a schedule, and return whether that changed it. Raises `ScheduleNotFoundError`."""
    with transactions() as connection:
        row = _lock(connection, name)
        if row.paused == paused:
            return False
        connection.execute(sql.set_columns(name, paused=paused))
        restart(connection, name)
        return True


def run_now(transactions: Transactions, name: str) -> UUID:
    """Enqueue an extra job of a schedule, whatever its status and ``overlap``, and return the job's ID.

    With ``overlap="skip"``, ticks are then dropped until this job and the schedule's earlier jobs have all finished.

    Raises:
        ScheduleNotFoundError: There is no such schedule.
        InvalidJob: Its topic, priority or headers are invalid.
    """
    with notify.transaction(transactions) as (connection, changes):
        row = _lock(connection, name)
        [job] = insert_transient(connection, [prepare_job(row, row.as_of)], changes)
        earlier = sorted(unfinished_jobs(connection, [row]))
        connection.execute(sql.set_columns(name, last_job_id=job.id, earlier_job_ids=earlier))
    return job.id


def _lock(connection: Connection, name: str) -> Any:
    connection.execute(set_lock_timeout(), {"limit": LOCK_TIMEOUT})
    row = connection.execute(sql.lock_named(), {"names": [name]}).first()
    if row is None:
        raise ScheduleNotFoundError(f"there is no schedule {short_repr(name)}")
    return row
