"""The service that fires schedules. Every worker runs it; row locks decide which of them fires a tick."""

from __future__ import annotations

import time
from collections.abc import Mapping
from datetime import timedelta
from typing import Final

from sqlalchemy_brooq.db.sql import schedules as sql
from sqlalchemy_brooq.producer import notify, periodic
from sqlalchemy_brooq.schedules import DECLARATION_TTL, ScheduleDeclaration
from sqlalchemy_brooq.worker.service import TRANSACTION_TIMEOUT, Service, ServiceConnection

CHECK_INTERVAL: Final = 1.0
"""Seconds between two queries for the next due schedule. Each query looks this far ahead."""
RENEWAL_INTERVAL: Final = DECLARATION_TTL.total_seconds() / 3
CHUNK_SIZE: Final = 500
MAX_TICKS: Final = 200
"""The most jobs per schedule and chunk, so that a schedule that is catching up does not hold up the others."""
MAX_PLANNING_TIME: Final = 0.25
"""Seconds for computing the ticks of one chunk. The remaining schedules are left for the next chunk."""


class Scheduler(Service):
    """Fires due schedules, whether stored or declared in code, and keeps the rows of the declared ones up to date.

    Args:
        connection: The worker's shared connection.
        declarations: The queue's declarations, by name.
        burst: Fire only the schedules that are due at the start.
        enabled: False if another process fires the schedules of this burst.
    """

    name = "scheduler"
    period = CHECK_INTERVAL + TRANSACTION_TIMEOUT

    def __init__(
        self,
        connection: ServiceConnection,
        declarations: Mapping[str, ScheduleDeclaration],
        *,
        burst: bool,
        enabled: bool,
    ) -> None:
        super().__init__()
        self._connection = connection
        self._declarations = list(declarations.values())
        self._names = {"names": list(declarations)}
        self.enabled = enabled
        self._burst = burst
        self._renew_at = 0.0
        self._started_at: float | None = None  # by the clock of the database
        self._caught_up = False

    def is_catching_up(self) -> bool:
        """Return whether schedules that were due at the start have yet to be fired."""
        return self.enabled and not self._caught_up

    def run_once(self) -> float:
        """Fire a chunk of due schedules, or return the time until the next tick."""
        if self._declarations and time.monotonic() >= self._renew_at:
            self._declare()
        delay = self._time_until_due()
        if self._burst and self._caught_up:
            return RENEWAL_INTERVAL
        if delay > 0:
            return delay
        self._fire_chunk()
        return 0.0

    def _declare(self) -> None:
        given = periodic.declaration_parameters(self._declarations)
        renewed = self._connection.fetch_all(sql.renew_declared(), given | self._names)
        if len(renewed) < len(self._declarations):
            with self._connection.transaction() as connection:
                connection.execute(sql.insert_declared(), given)
        self._renew_at = time.monotonic() + RENEWAL_INTERVAL

    def _time_until_due(self) -> float:
        statement = sql.next_due(timedelta(seconds=CHECK_INTERVAL))
        for due_at, now in self._connection.fetch_all(statement, self._names):
            if self._started_at is None:
                self._started_at = now.timestamp()
            self._caught_up |= due_at.timestamp() > self._started_at
            return float(due_at.timestamp() - now.timestamp())
        self._caught_up = True
        return CHECK_INTERVAL

    def _fire_chunk(self) -> None:
        with notify.transaction(self._connection.transaction) as (connection, changes):
            rows = connection.execute(sql.lock_due(CHUNK_SIZE), self._names).all()
            deadline = time.monotonic() + MAX_PLANNING_TIME
            plans = []
            for plan in periodic.plan_ticks(connection, rows, limit=MAX_TICKS):
                plans.append(plan)
                if time.monotonic() > deadline:
                    break
            periodic.fire(connection, plans, changes)
