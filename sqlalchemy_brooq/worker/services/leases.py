"""The services that maintain leases and enforce timeouts: heartbeat, progress writer, reaper and watchdog."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from datetime import timedelta
from typing import Final

from sqlalchemy_brooq.claim import claim_state, counted_attempts
from sqlalchemy_brooq.config import Config, format_timeout
from sqlalchemy_brooq.db.connection import CONNECT_TIMEOUT, MAX_RECONNECT_DELAY
from sqlalchemy_brooq.errors import AttemptTimeout, LifecycleError, MaxExecutionExceeded
from sqlalchemy_brooq.models.outcomes import JOB_EXPIRED
from sqlalchemy_brooq.util.durations import format_duration
from sqlalchemy_brooq.util.platforms import require_native_threads
from sqlalchemy_brooq.worker.execution import retry
from sqlalchemy_brooq.worker.execution.attempt import Attempt, AttemptTracker, Handler, Stage, lock_order
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.service import BatchSize, Service, WorkerConnections
from sqlalchemy_brooq.worker.services.autostop import AutoStop
from sqlalchemy_brooq.worker.store import JobStore

RENEWALS_PER_LEASE: Final = 3
LOCKED_RENEWALS_PER_LEASE: Final = 12
"""Renewals are more frequent while another transaction has locked one of the rows."""
REAP_BATCH_SIZE: Final = 1_000
"""The maximum number of jobs per statement, so that locks are held only briefly."""
REAP_DELAY_AFTER_OUTAGE: Final = 1.5 * MAX_RECONNECT_DELAY
"""Seconds that the reaper waits after an outage, so that all workers can first write their delayed outcomes."""
WATCHDOG_BUSY_INTERVAL: Final = 0.05
"""The longest time between two checks while handlers are running, in seconds."""
WATCHDOG_MIN_INTERVAL: Final = 0.005
"""The shortest time between two checks, in seconds. A timeout may fire this much late."""
TRANSACTION_CHECK_INTERVAL: Final = 1.0
"""Seconds between checks whether a handler's long transaction can still commit.

A handler whose transaction cannot commit has the same time to end it, before its connection is aborted.
"""
REACTION_TIME: Final = 0.5
"""Seconds that an interrupted handler has to stop before its process is killed.

This matters if ``max_execution_timeout`` is equal or close to ``attempt_timeout``.
"""


class Heartbeat(Service):
    """Renews the worker's leases with one statement, and interrupts handlers whose lease is lost."""

    name = "heartbeat"

    def __init__(self, store: JobStore, tracker: AttemptTracker, lease: timedelta) -> None:
        super().__init__()
        self._store = store
        self._tracker = tracker
        self._lease = lease.total_seconds()
        self._renew_at = 0.0
        self._is_first_renewal = True
        self.period = self._lease / RENEWALS_PER_LEASE

    def run_once(self) -> float:
        """Renew the leases if they are due, otherwise only check them."""
        attempts = sorted(self._tracker.all(), key=lock_order)
        delay = self._renew_at - time.monotonic()
        if delay > 0:
            # Woken by a cancellation or the watchdog. Renewing every time would cause many writes.
            if attempts:
                self._check_leases(attempts)
            return delay
        # The first iteration runs even without attempts, so that no real renewal has to wait for the connection.
        any_locked = False
        if attempts or self._is_first_renewal:
            skipped = self._renew(attempts)
            any_locked = bool(skipped) and self._check_leases(skipped)
        self._is_first_renewal = False
        delay = self._lease / LOCKED_RENEWALS_PER_LEASE if any_locked else self.period
        self._renew_at = time.monotonic() + delay
        return delay

    def _renew(self, attempts: list[Attempt]) -> list[Attempt]:
        """Renew the leases of *attempts*, and return the attempts whose rows the statement skipped."""
        # Measured before the statement, so that a lease never expires later here than in the database.
        lease_end = time.monotonic() + self._lease
        skipped = []
        for attempt, until in zip(attempts, self._store.renew([attempt.claim for attempt in attempts]), strict=True):
            if until is None:
                skipped.append(attempt)
            else:
                attempt.lease_end = lease_end
                claim_state(attempt.claim).locked_until = until
        return skipped

    def _check_leases(self, attempts: list[Attempt]) -> bool:
        """Interrupt the attempts whose lease is lost, and return whether any lease is still held."""
        held = self._store.still_held([attempt.claim for attempt in attempts])
        for attempt, is_held in zip(attempts, held, strict=True):
            # Leave settling attempts to the dispatcher: their outcome may just have been written.
            if not is_held and attempt.stage in (Stage.WAITING, Stage.RUNNING):
                self._tracker.on_lease_lost(attempt)
        return any(held)


class ProgressWriter(Service):
    """Writes what handlers have passed to `Claim.progress`: one statement per second, and none if nothing changed."""

    name = "progress"
    period = 1.0

    def __init__(self, store: JobStore, tracker: AttemptTracker) -> None:
        super().__init__()
        self._store = store
        self._tracker = tracker

    def run_once(self) -> float:
        """Write the changed values. A job whose row is locked is tried again next time."""
        running = {attempt.claim: attempt for attempt in self._tracker.all() if attempt.stage is Stage.RUNNING}
        changed = {
            claim: progress
            for claim, attempt in running.items()
            if (progress := claim_state(claim).progress) and progress != attempt.written_progress
        }
        if changed:
            for claim in self._store.write_progress(changed):
                running[claim].written_progress = changed[claim]
        return self.period


class Reaper(Service):
    """Requeues jobs whose lease has expired, and cancels expired jobs. Every worker does this for all topics.

    Args:
        store: Runs the statements.
        reporter: Reports the jobs that were requeued, marked dead or canceled.
        handlers: The handlers by topic.
        period: Seconds between iterations.
        first_delay: The longest that a job waits after its second requeue, in seconds.
        exited_workers: Returns the names of workers whose process is known to have exited recently.
    """

    name = "reaper"

    def __init__(
        self,
        store: JobStore,
        reporter: EventReporter,
        handlers: Mapping[str, Handler],
        period: float,
        first_delay: float = 0.0,
        exited_workers: Callable[[], Collection[str]] = tuple,
    ) -> None:
        super().__init__()
        self._first_delay = first_delay
        self._exited_workers = exited_workers
        self._expired_workers: set[str] = set()
        self.period = period
        self._store = store
        self._reporter = reporter
        limits = {topic: handler.options.max_requeues for topic, handler in handlers.items()}
        self._max_requeues = {topic: limit for topic, limit in limits.items() if limit is not None}
        self._had_outage = False
        self._batch_size = BatchSize(REAP_BATCH_SIZE)

    def run_once(self) -> float:
        """Process one batch each of expired leases, expired jobs and ended holds. Continue at once if any was full."""
        exited = set(self._exited_workers())
        if workers := exited - self._expired_workers:
            self._store.expire_leases(workers)
        self._expired_workers = exited
        if self._had_outage:
            self._store.cancel_expired(0)  # succeeds once the table can be written again
            self._had_outage = False
            return REAP_DELAY_AFTER_OUTAGE
        limit = self._batch_size.value
        jobs = self._store.reap(self._max_requeues, limit, self._first_delay)
        self._reporter.reaped(jobs)
        expired = self._store.cancel_expired(limit)
        for job in expired:
            self._reporter.canceled(job, JOB_EXPIRED.error)
        holds = self._store.delete_ended_holds(limit)
        self._batch_size.record_success()
        return 0.0 if max(len(jobs), len(expired), holds) >= limit else self.period

    def recover(self) -> None:
        """Delay the next batch and make it smaller.

        The iteration may have failed because of an outage, which the other workers probably had too, or a slow batch.
        """
        self._had_outage = True
        self._batch_size.reduce()


class Watchdog(Service):
    """Enforces the deadlines of attempts, leases and statements, and detects hung handlers.

    It relies only on the monotonic clock, so an unresponsive database cannot block it.

    Args:
        tracker: The attempts that hold a lease.
        executor: The attempts that occupy a slot or wait for one.
        connections: The worker's private connections.
        config: The queue's settings.
        handlers: The handlers by topic.
        autostop: Kills the process, if time limits are hard.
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
        autostop: AutoStop,
        check_leases: Callable[[], None],
    ) -> None:
        super().__init__()
        self._check_leases = check_leases
        self._check_leases_at = 0.0
        self._autostop = autostop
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
            elif now >= attempt.start_by and attempt.conclude_if_waiting():
                self._tracker.settle(attempt, JOB_EXPIRED)
            elif attempt.awaits_database:  # a chain may be committing without a slot
                attempt.abort_if_stalled(self._lease)
        self._executor.return_overdue(now)
        running = self._executor.started()
        delay = self._max_delay
        if running or len(self._tracker):
            delay = min(delay, WATCHDOG_BUSY_INTERVAL)
        for attempt in running:
            if attempt.awaits_database:  # the attempt is settling in its own transaction
                attempt.abort_if_stalled(self._lease)
            else:
                elapsed = now - max(attempt.started_at, attempt.progressed_at)
                delay = min(delay, self._check_timeouts(attempt, elapsed))
                self._check_transaction(attempt, now)
                self._check_hung(attempt, now)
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
        if attempt.interrupted_at is None:
            time_out(attempt, self._tracker.reporter)
        if (remaining := options.max_execution_timeout.total_seconds() - elapsed) > 0:
            return remaining
        ignored_for = -remaining if attempt.interrupted_at is None else time.monotonic() - attempt.interrupted_at
        if self._autostop.hard_limits and ignored_for < REACTION_TIME:
            return self.period
        limit = format_duration(options.max_execution_timeout)
        cause = MaxExecutionExceeded(f"the attempt exceeded its max_execution_timeout of {limit}")
        gave_up = attempt.give_up(cause)
        self._autostop.kill(attempt)
        if gave_up:
            attempt.disconnect()  # the retry may need the locks of this attempt's transaction
            self._tracker.fail(attempt, cause, self._autostop.time_to_kill())
        return self.period

    def _check_transaction(self, attempt: Attempt, now: float) -> None:
        """End a transaction that can no longer commit, because the application may be waiting for its locks."""
        if not attempt.uses_connection:
            return
        if attempt.given_up:
            if attempt.interrupted_at is not None and now - attempt.interrupted_at >= TRANSACTION_CHECK_INTERVAL:
                attempt.disconnect()
        elif now >= max(attempt.started_at + TRANSACTION_CHECK_INTERVAL, self._check_leases_at):
            # The worker is not notified if plain SQL changes the job. If it only polls, it is not notified of a cancel.
            self._check_leases_at = now + TRANSACTION_CHECK_INTERVAL
            self._check_leases()

    def _time_out_connecting(self, attempt: Attempt, elapsed: float) -> None:
        claim, options = attempt.claim, attempt.handler.options
        cause = AttemptTimeout(f"the handler got no database connection in {elapsed:.0f} s; is the pool large enough?")
        if attempt.give_up_if_connecting(cause):
            self._tracker.settle(attempt, retry.preserved(counted_attempts(claim), options, cause))

    def _check_hung(self, attempt: Attempt, now: float) -> None:
        if attempt.interrupted_at is None or now - attempt.interrupted_at < self._grace:
            return
        # The handler may be waiting for a dead server. Disconnecting is safe: its writes are rolled back anyway.
        has_disconnected = attempt.given_up and attempt.disconnect()
        if not has_disconnected and not attempt.hung:
            attempt.hung = True
            self._tracker.reporter.hung(attempt.claim, now - attempt.interrupted_at, is_ignored=attempt.given_up)
        # If the interruption came from a lease that ran out during an outage, the job was not canceled. Its handler
        # may then run until its max_execution_timeout.
        # A discarded thread ends with its process anyway, and a kill would cut the other jobs short.
        is_stuck = attempt.hung and attempt.given_up and not attempt.discards_thread
        if is_stuck and attempt.interrupted_at < attempt.lease_end:
            self._autostop.kill(attempt)


def time_out(attempt: Attempt, reporter: EventReporter) -> None:
    """Interrupt and report an attempt that has exceeded its ``attempt_timeout``."""
    limit = format_timeout(attempt.handler.options.attempt_timeout)
    cause = AttemptTimeout(f"the attempt exceeded its attempt_timeout of {limit}")
    if attempt.interrupt(cause):
        reporter.timed_out(attempt.claim, attempt.handler.function, cause)
