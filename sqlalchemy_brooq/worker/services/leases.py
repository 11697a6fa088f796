"""The services that maintain the rows of claimed jobs: heartbeat, progress writer and reaper."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext
from datetime import timedelta
from typing import Final

from sqlalchemy_brooq.claim import claim_state
from sqlalchemy_brooq.db.connecting import MAX_RECONNECT_DELAY
from sqlalchemy_brooq.db.sql.leases import ISOLATED_REQUEUES
from sqlalchemy_brooq.models.outcomes import JOB_EXPIRED
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.worker.execution.attempt import Attempt, Handler, Stage, lock_order
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from sqlalchemy_brooq.worker.service import AppContext, ChunkSize, Service
from sqlalchemy_brooq.worker.store import JobStore, ReapedJob

RENEWALS_PER_LEASE: Final = 3
LOCKED_RENEWALS_PER_LEASE: Final = 12
"""Renewals are more frequent while another transaction has locked one of the rows."""
FIRST_REAP_TIMEOUT: Final = 1.0
"""Seconds by which the reaper may delay the start of a worker that follows a crash."""
REAP_CHUNK_SIZE: Final = 1_000
"""The maximum number of jobs per statement, so that locks are held only briefly."""
REAP_DELAY_AFTER_OUTAGE: Final = 1.5 * MAX_RECONNECT_DELAY
"""Seconds that the reaper waits after an outage, so that all workers can first write their delayed outcomes."""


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
        """Interrupt the attempts whose lease is lost, and return whether any of the jobs is still owned."""
        owned = self._store.still_owned([attempt.claim for attempt in attempts])
        for attempt, is_owned in zip(attempts, owned, strict=True):
            # Leave settling attempts to the dispatcher: their outcome may just have been written.
            if not is_owned and attempt.stage in (Stage.WAITING, Stage.RUNNING):
                self._tracker.on_lease_lost(attempt)
        return any(owned)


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
        on_left_behind: Given only in a burst, and called for each job that is requeued with a delay.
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
        on_left_behind: Callable[[ReapedJob], None] | None = None,
    ) -> None:
        super().__init__()
        self._first_delay = first_delay
        self._on_left_behind = on_left_behind
        self._exited_workers = exited_workers
        self._expired_workers: set[str] = set()
        self.period = period
        self._store = store
        self._reporter = reporter
        limits = {topic: handler.options.max_requeues for topic, handler in handlers.items()}
        self._max_requeues = {topic: limit for topic, limit in limits.items() if limit is not None}
        self._had_outage = False
        self._chunk_size = ChunkSize(REAP_CHUNK_SIZE)
        self._has_reaped = threading.Event()

    def start(self, queue_name: str | None = None, app_context: AppContext = nullcontext) -> None:
        """Start the thread. After a crash, wait briefly for its jobs to be requeued: the next job may crash too."""
        super().start(queue_name, app_context)
        if self._exited_workers():
            self._has_reaped.wait(FIRST_REAP_TIMEOUT)

    def run_once(self) -> float:
        """Process one chunk each of expired leases, expired jobs and ended holds. Continue at once if any was full."""
        exited = set(self._exited_workers())
        if workers := exited - self._expired_workers:
            self._store.expire_leases(workers)
        self._expired_workers = exited
        if self._had_outage:
            self._store.cancel_expired(0)  # succeeds once the table can be written again
            self._had_outage = False
            return REAP_DELAY_AFTER_OUTAGE
        limit = self._chunk_size.value
        jobs = self._store.reap(self._max_requeues, limit, self._first_delay, burst=self._on_left_behind is not None)
        self._reporter.reaped(jobs)
        for job in jobs:
            if self._on_left_behind and job.state is JobState.PENDING and job.requeues > ISOLATED_REQUEUES:
                self._on_left_behind(job)
        self._has_reaped.set()
        expired = self._store.cancel_expired(limit)
        for job in expired:
            self._reporter.canceled(job, JOB_EXPIRED.error)
        holds = self._store.delete_ended_holds(limit)
        self._chunk_size.record_success()
        return 0.0 if max(len(jobs), len(expired), holds) >= limit else self.period

    def recover(self) -> None:
        """Delay the next chunk and make it smaller.

        The delay is for an outage, after which the other workers need time to write their outcomes before their expired
        leases are reaped. The smaller size is for a chunk that has timed out.
        """
        self._had_outage = True
        self._chunk_size.reduce()
