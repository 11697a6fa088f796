"""The watchdog: interrupts handlers that run too long, and detects those that ignore the interruption.

It uses only the monotonic clock of this process, and not the database, so a server that hangs can't stop it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Final

from sqlalchemy_brooq.claim import set_lease_end
from sqlalchemy_brooq.config import ResolvedOptions
from sqlalchemy_brooq.db.connection import PrivateConnection
from sqlalchemy_brooq.errors import AttemptTimeout, MaxExecutionExceeded
from sqlalchemy_brooq.util.durations import format_duration
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker, Handler, Stage, lock_order
from sqlalchemy_brooq.worker.events import EventReporter
from sqlalchemy_brooq.worker.store import JobStore

# The heartbeat: renews the leases of all attempts of this process, and interrupts handlers whose lease is lost.


ROUNDS: Final = 3
"""The number of renewals during a lease: two may fail before the lease expires."""
SOON: Final = 12
"""The same if rows were skipped, because another transaction had locked them."""


class Heartbeat:
    """Renews all leases with one statement in each round.

    If a round begins earlier, because a job was canceled, it only checks which leases are lost.
    """

    def __init__(self, port: JobStore, tracker: AttemptTracker, lease: timedelta) -> None:
        self._port = port
        self._tracker = tracker
        self._lease = lease.total_seconds()
        self._due = 0.0

    def run_once(self) -> float:
        """Renew, and return the seconds until the next round."""
        attempts = sorted(self._tracker.all(), key=lock_order)
        left = self._due - time.monotonic()
        if left > 0:
            # A job was canceled. Renewing all leases each time would cause many writes if many jobs are canceled.
            if attempts:
                self._look_at(attempts)
            return left
        # The first round connects even without attempts. Otherwise the first renewal would have to wait for it.
        skipped = bool(attempts or not self._due) and self._renew(attempts)
        pause = self._lease / (SOON if skipped else ROUNDS)
        self._due = time.monotonic() + pause
        return pause

    def _renew(self, attempts: list[Attempt]) -> bool:
        """Renew the leases of *attempts*, and return whether rows were skipped whose leases we still hold."""
        # Measured before the statement, so that our end of the lease is never later than the database's.
        end = time.monotonic() + self._lease
        untouched: list[Attempt] = []
        for attempt, until in zip(attempts, self._port.renew([one.claim for one in attempts]), strict=True):
            if until is None:
                untouched.append(attempt)
            else:
                attempt.lease_end = end
                set_lease_end(attempt.claim, until)
        return bool(untouched) and self._look_at(untouched)

    def _look_at(self, attempts: list[Attempt]) -> bool:
        """Interrupt the handlers of those of *attempts* whose lease is lost; return whether we still hold others."""
        answer = self._port.still_held([attempt.claim for attempt in attempts])
        for attempt, is_held in zip(attempts, answer, strict=True):
            # While an attempt is being settled, its outcome may just have been written. The pump takes care of it.
            if not is_held and attempt.stage in (Stage.WAITING, Stage.RUNNING):
                self._tracker.on_lease_lost(attempt)
        return any(answer)


# The reaper: requeues jobs whose lease has expired, whichever worker held them.


BATCH: Final = 1_000
"""The most jobs in one statement, so that it doesn't hold locks for long."""


class Reaper:
    """Requeues jobs with an expired lease. Each worker process has a reaper; there is no leader.

    Args:
        port: Runs the statement.
        journal: Reports the jobs.
        guards: The ``max_requeues`` of the topics that have one.
        period: Seconds between two rounds.
    """

    def __init__(self, port: JobStore, reporter: EventReporter, handlers: Mapping[str, Handler], period: float) -> None:
        self._port = port
        self._reporter = reporter
        self._guards = guards_of(handlers)
        self._period = period

    def run_once(self) -> float:
        """Requeue one batch, and return the seconds until the next round: 0 if the batch was full."""
        jobs = self._port.reap(self._guards, BATCH)
        if jobs:
            self._reporter.reaped(jobs)
        return 0.0 if len(jobs) >= BATCH else self._period


def guards_of(handlers: Mapping[str, Handler]) -> dict[str, int]:
    """Return the ``max_requeues`` of the topics that have one."""
    limits = {topic: handler.options.max_requeues for topic, handler in handlers.items()}
    return {topic: limit for topic, limit in limits.items() if limit is not None}


TICK: Final = 0.05
"""Seconds between two rounds while handlers run. A timeout may be late by this much."""
IDLE: Final = 0.5
"""Seconds between two rounds while no handler runs."""


class Watchdog:
    """Checks the time limits of all attempts, and of all calls on the worker's private connections.

    Args:
        desk: Records what happens to attempts.
        running: Returns the attempts whose handlers run, including those that the engine has given up.
        connections: The worker's private connections.
        grace: How long a handler may run after its interruption before it is hung.
        lease: How long the server may take to answer an attempt that settles in a transaction of its own.
    """

    def __init__(
        self,
        tracker: AttemptTracker,
        running: Callable[[], Sequence[Attempt]],
        connections: Sequence[PrivateConnection],
        grace: timedelta,
        lease: timedelta,
    ) -> None:
        self._tracker = tracker
        self._running = running
        self._connections = connections
        self._grace = grace.total_seconds()
        self._lease = lease.total_seconds()

    def run_once(self) -> float:
        """Check all time limits, and return the seconds until the next round."""
        now = time.monotonic()
        for connection in self._connections:
            connection.expire(now)
        for attempt in self._tracker.all():
            if now >= attempt.lease_end and attempt.stage is not Stage.SETTLING:
                self._tracker.on_lease_lost(attempt)
        running = self._running()
        for attempt in running:
            self._look_at(attempt, now)
        return TICK if running or len(self._tracker) else IDLE

    def _look_at(self, attempt: Attempt, now: float) -> None:
        if attempt.abort is not None:
            attempt.abort_if_stalled(self._lease)
            return
        options = attempt.handler.options
        ran = now - attempt.started_at
        if attempt.interrupted_at is None and ran >= options.attempt_timeout.total_seconds():
            cause = timed_out(options)
            if attempt.interrupt(cause):
                self._tracker.reporter.timed_out(attempt.claim, cause)
        if ran >= options.max_execution_timeout.total_seconds():
            self._end(attempt)
        ignored = 0.0 if attempt.interrupted_at is None else now - attempt.interrupted_at
        if ignored < self._grace:
            return
        # It may wait for a server that is gone. What it has written is rolled back in any case.
        if not (attempt.given_up and attempt.disconnect()) and not attempt.hung:
            attempt.hung = True
            self._tracker.reporter.hung(attempt.claim, ignored)

    def _end(self, attempt: Attempt) -> None:
        """Settle an attempt as failed that has reached its ``max_execution_timeout``, without waiting for its
        handler.
        """
        limit = format_duration(attempt.handler.options.max_execution_timeout)
        cause = MaxExecutionExceeded(f"the attempt went on to its max_execution_timeout of {limit}")
        if attempt.give_up(cause):
            self._tracker.fail(attempt, cause)


def timed_out(options: ResolvedOptions) -> AttemptTimeout:
    """Return the interruption for an attempt that has run for its ``attempt_timeout``."""
    return AttemptTimeout(f"the attempt ran for its attempt_timeout of {format_duration(options.attempt_timeout)}")
