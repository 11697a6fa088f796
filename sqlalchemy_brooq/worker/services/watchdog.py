"""The watchdog, which enforces the deadlines of attempts, leases and statements."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Final

from sqlalchemy_brooq.claim import counted_attempts
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.config.fields import format_timeout
from sqlalchemy_brooq.db.connecting import CONNECT_TIMEOUT
from sqlalchemy_brooq.errors import AttemptTimeout, LifecycleError, MaxExecutionExceeded
from sqlalchemy_brooq.models.outcomes import JOB_EXPIRED
from sqlalchemy_brooq.util.durations import format_duration
from sqlalchemy_brooq.util.platforms import require_native_threads
from sqlalchemy_brooq.worker.execution import retry
from sqlalchemy_brooq.worker.execution.attempt import Attempt, Handler, Stage
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from sqlalchemy_brooq.worker.service import Service, WorkerConnections

WATCHDOG_BUSY_INTERVAL: Final = 0.05
"""The longest time between two checks while handlers are running, in seconds."""
WATCHDOG_MIN_INTERVAL: Final = 0.005
"""The shortest time between two checks, in seconds. A timeout may fire this much late."""
TRANSACTION_CHECK_INTERVAL: Final = 1.0
"""Seconds between checks whether a handler's long transaction can still commit.

A handler whose transaction cannot commit has the same time to end it, before its connection is aborted.
"""
REACTION_TIME: Final = 0.5
"""Seconds that an interrupted handler has to stop before it counts as stuck.

This matters if ``max_execution_timeout`` is equal or close to ``attempt_timeout``.
"""


class Watchdog(Service):
    """Enforces the deadlines of attempts, leases and statements, and detects hung handlers.

    It relies only on the monotonic clock, so an unresponsive database cannot block it.

    Args:
        tracker: The attempts whose jobs the worker owns.
        executor: The attempts that occupy a slot or wait for one.
        connections: The worker's private connections.
        config: The queue's settings.
        handlers: The handlers by topic.
        check_leases: Has the heartbeat look for lost leases.
    """

    name = "watchdog"
    period = 0.5

    def __init__(
        self,
        tracker: AttemptTracker,
        executor: Executor,
        connections: WorkerConnections,
        config: Config,
        handlers: Mapping[str, Handler],
        check_leases: Callable[[], None],
    ) -> None:
        super().__init__()
        self._check_leases = check_leases
        self._check_leases_at = 0.0
        self._tracker = tracker
        self._executor = executor
        self._connections = connections
        self._grace = config.watchdog_grace.total_seconds()
        self._lease = config.lease.total_seconds()
        # Starting a job does not wake the watchdog, so it must never sleep through a whole timeout.
        timeouts = [handler.options.attempt_timeout.total_seconds() for handler in handlers.values()]
        self._max_delay = min(self.period, self._lease, *timeouts)

    def run_once(self) -> float:
        """Check all deadlines, and sleep no longer than until the next timeout."""
        now = time.monotonic()
        for connection in self._connections:
            connection.expire(now)
        for attempt in self._tracker.all():
            if now >= attempt.lease_end and attempt.stage is not Stage.SETTLING:
                self._tracker.on_lease_lost(attempt)
            elif now >= attempt.start_by and attempt.begin_settling_if_waiting():
                self._tracker.settle(attempt, JOB_EXPIRED)
            elif attempt.deferred_outcome and attempt not in self._executor.running():
                self._tracker.settle_deferred(attempt)
            elif attempt.awaits_database:  # a chain may be committing without a slot
                attempt.abort_if_stalled(self._lease)
        self._executor.release_delayed(now)
        running = self._executor.started()
        delay = self._max_delay
        if running or len(self._tracker):
            delay = min(delay, WATCHDOG_BUSY_INTERVAL)
        for attempt in running:
            if attempt.awaits_database:  # the attempt is settling in its own transaction
                attempt.abort_if_stalled(self._lease)
            else:
                elapsed = now - max(attempt.started_at, attempt.timeouts_restart_at)
                delay = min(delay, self._check_timeouts(attempt, elapsed))
                self._check_overdue(attempt, elapsed)
                self._check_transaction(attempt, now)
                self._check_hung(attempt, now)
        self._executor.offer_spare_slot()
        require_native_threads(LifecycleError)  # a handler may import a module that monkey-patches threading
        return max(delay, WATCHDOG_MIN_INTERVAL)

    def _check_timeouts(self, attempt: Attempt, elapsed: float) -> float:
        """Enforce the timeouts of *attempt*, and return the seconds until the next one."""
        options = attempt.handler.options
        if (remaining := options.attempt_timeout.total_seconds() - elapsed) > 0:
            return remaining
        if attempt.connecting:
            # Allow at least CONNECT_TIMEOUT, or a handler with a very short attempt_timeout might never start.
            if elapsed >= CONNECT_TIMEOUT:
                self._time_out_connecting(attempt, elapsed)
            return self.period
        if attempt.interrupted_at is None and attempt.stage is Stage.RUNNING:
            time_out(attempt, self._tracker.reporter)
        if (remaining := options.max_execution_timeout.total_seconds() - elapsed) > 0:
            return remaining
        ignored_for = -remaining if attempt.interrupted_at is None else time.monotonic() - attempt.interrupted_at
        if self._tracker.is_supervised and ignored_for < REACTION_TIME:
            return self.period
        self._give_up(attempt)
        return self.period

    def _give_up(self, attempt: Attempt) -> None:
        """Fail an attempt that has exceeded its ``max_execution_timeout``, and have its process replaced."""
        limit = format_duration(attempt.handler.options.max_execution_timeout)
        cause = MaxExecutionExceeded(f"the attempt exceeded its max_execution_timeout of {limit}")
        if self._tracker.is_supervised:
            self._tracker.mark_stuck(attempt, str(cause))
        if attempt.stage is not Stage.RUNNING:
            return
        stack = attempt.stack()  # before the interruption changes it
        if attempt.abandon(cause):
            attempt.disconnect()  # other transactions may be waiting for its locks
            self._tracker.fail(attempt, cause, stack)

    def _check_overdue(self, attempt: Attempt, elapsed: float) -> None:
        if attempt.is_overdue or attempt.interrupted_at is None or attempt.connecting:
            return
        has_timed_out = elapsed >= attempt.handler.options.attempt_timeout.total_seconds()
        if has_timed_out or attempt.was_canceled or attempt.is_stuck:
            attempt.is_overdue = True

    def _check_transaction(self, attempt: Attempt, now: float) -> None:
        """End a transaction that can no longer commit, because the application may be waiting for its locks."""
        if not attempt.uses_connection:
            return
        if attempt.is_abandoned:
            if attempt.interrupted_at is not None and now - attempt.interrupted_at >= TRANSACTION_CHECK_INTERVAL:
                attempt.disconnect()
        elif now >= max(attempt.started_at + TRANSACTION_CHECK_INTERVAL, self._check_leases_at):
            # The worker is not notified if plain SQL changes the job. If it only polls, it is not notified of a cancel.
            self._check_leases_at = now + TRANSACTION_CHECK_INTERVAL
            self._check_leases()

    def _time_out_connecting(self, attempt: Attempt, elapsed: float) -> None:
        claim, options = attempt.claim, attempt.handler.options
        cause = AttemptTimeout(f"the handler got no database connection in {elapsed:.0f} s; is the pool large enough?")
        if attempt.abandon_if_connecting(cause):
            self._tracker.settle(attempt, retry.preserved(counted_attempts(claim), options, cause))

    def _check_hung(self, attempt: Attempt, now: float) -> None:
        if attempt.interrupted_at is None or now - attempt.interrupted_at < self._grace:
            return
        # The handler may be waiting for a dead server. Disconnecting is safe: its writes are rolled back anyway.
        has_disconnected = attempt.is_abandoned and attempt.disconnect()
        if not has_disconnected and not attempt.hung:
            attempt.hung = True
            self._tracker.reporter.hung(attempt.claim, now - attempt.interrupted_at, is_ignored=attempt.is_abandoned)
        # If the lease ran out before the interruption, as during an outage, the job was not canceled. Its handler may
        # then run until its max_execution_timeout.
        if self._tracker.is_supervised and attempt.hung and attempt.was_canceled:
            self._tracker.mark_stuck(attempt, "the handler ignores the cancellation of its job")


def time_out(attempt: Attempt, reporter: EventReporter) -> None:
    """Interrupt and report an attempt that has exceeded its ``attempt_timeout``."""
    limit = format_timeout(attempt.handler.options.attempt_timeout)
    cause = AttemptTimeout(f"the attempt exceeded its attempt_timeout of {limit}")
    stack = attempt.stack()  # before the interruption changes it
    if attempt.interrupt(cause):
        reporter.timed_out(attempt.claim, attempt.handler.function, cause, stack)
