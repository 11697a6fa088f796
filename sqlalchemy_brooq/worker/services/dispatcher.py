"""The dispatcher: settles finished attempts and claims new jobs in a single statement.

Outcomes accumulate while a statement runs, and the next statement writes them together. Chunks therefore grow under
load without adding latency to an idle worker.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from sqlalchemy_brooq.claim import Claim, counted_attempts
from sqlalchemy_brooq.db.errors import isolate_rejected_rows
from sqlalchemy_brooq.models.outcomes import RELEASED_PREFETCHED, SUCCESS, Outcome
from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.worker.claiming.planner import ClaimPlanner
from sqlalchemy_brooq.worker.claiming.search import JITTER
from sqlalchemy_brooq.worker.execution import retry
from sqlalchemy_brooq.worker.execution.attempt import Attempt, Handler, lock_order, outcome_of
from sqlalchemy_brooq.worker.execution.events import claim_fields
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from sqlalchemy_brooq.worker.service import Service
from sqlalchemy_brooq.worker.store import (
    LOCKED_RETRY_DELAY,
    ChunkRejected,
    ClaimableTopic,
    ClaimRequest,
    DispatchResult,
    JobStore,
    Settlement,
)

SETTLE_DELAY: Final = 0.1
"""Seconds for which the dispatcher pauses after a claim, as long as prefetched jobs keep the slots busy.

Outcomes accumulate meanwhile. Without the pause, jobs that take about as long as a statement would each need a
statement of their own.
"""
ORPHAN_SEARCH_WINDOW: Final = 20.0
"""Seconds to keep searching for orphans once the server responds again. A slow server may commit a claim late."""
MAX_REJECTIONS: Final = 6
"""How often a rejected outcome is retried before its lease is left to expire."""


class Dispatcher(Service):
    """Writes outcomes and claims jobs, usually with one statement per iteration.

    Args:
        store: Runs the statements.
        handlers: The handlers by topic.
        planner: Decides what to claim.
        tracker: Tracks the attempts and buffers their outcomes.
        executor: Receives the newly claimed attempts.
        wakeup: The signal that *tracker* sets when an outcome is ready.
    """

    name = "dispatcher"

    def __init__(
        self,
        store: JobStore,
        handlers: Mapping[str, Handler],
        planner: ClaimPlanner,
        tracker: AttemptTracker,
        executor: Executor,
        wakeup: threading.Event,
    ) -> None:
        super().__init__(wakeup)
        self.period = planner.poll_interval * JITTER
        self.handlers = handlers
        self._store = store
        self._planner = planner
        self._tracker = tracker
        self._executor = executor
        self._lease = store.lease.total_seconds()
        self._orphans = OrphanRecovery(self._lease)
        self._claimed_at = 0.0

    def run_once(self) -> float:
        """Write the buffered outcomes and claim jobs for the free slots."""
        if (delay := self._claimed_at + SETTLE_DELAY - time.monotonic()) > 0:
            self._executor.wait_for_prefetched(delay)
        now = time.monotonic()
        if self._orphans.is_due(now):
            self._release_orphans(now)
        if not (self._failures and len(self._tracker.outcomes)):  # a failing search must not block the outcomes
            if stopped_topics := self._planner.search(self._store, self._executor.capacity(), now):
                self._executor.release_topics(stopped_topics)
            self._planner.check_limited(self._store)
            now = time.monotonic()
        capacity = self._executor.capacity()  # first, so that the chunk has the outcome that has freed each slot
        chunk = self._tracker.outcomes.take(now)
        self._planner.note_jobs_ending(attempt.claim.topic for attempt in chunk)
        self._planner.rewind(attempt.claim for attempt in chunk if attempt.outcome is RELEASED_PREFETCHED)
        request = self._planner.take(capacity, now)
        if chunk or request:
            self._dispatch(chunk, request)
        self._tracker.reporter.flush()
        return self._next_delay(time.monotonic())

    def recover(self) -> None:
        """Update the metrics of the handlers, which keep finishing during an outage."""
        self._tracker.reporter.flush()

    def check_for_jobs(self, topics: Collection[str] | None = None) -> None:
        """Claim ready jobs of *topics*, or of all, without waiting for the next poll."""
        self._planner.notify(topics)
        self.wake()

    def check_all_topics(self) -> None:
        """Like `check_for_jobs`, but also claim for the limited topics whose status has not changed.

        The status stays the same when the resolver moves a blocked job that was ahead of a ready one in a FIFO key, or
        when the event loop becomes available to an async member whose siblings were claimed without it.
        """
        self._planner.search_now()
        self.check_for_jobs()

    def stop_claiming(self) -> None:
        """Stop claiming and wait briefly for a claim in progress. Outcomes are still written."""
        self._planner.stop()
        self._orphans.search_now()

    def leave_to_reaper(self, attempt: Attempt) -> None:
        """Stop tracking *attempt* without settling it. Its job stays claimed until its lease expires."""
        self._orphans.add_exempt(attempt.claim)
        self._tracker.remove([attempt])

    def is_finished(self) -> bool:
        """Return whether all outcomes are written and no claim or orphan search is outstanding."""
        # The order matters: a claim's jobs are tracked before claim_in_progress is cleared.
        if self._planner.claim_in_progress:
            return False
        return not len(self._tracker) and not self._orphans.is_due(time.monotonic())

    def _next_delay(self, now: float) -> float:
        if self._orphans.is_due(now):
            return 0.0
        settle_delay = self._tracker.outcomes.next_delay(now)
        claim_delay = self._planner.next_delay(self._executor.capacity(), now)
        return claim_delay if settle_delay is None else min(claim_delay, settle_delay)

    def _dispatch(self, chunk: list[Attempt], request: ClaimRequest | None) -> None:
        claims = None
        try:
            if chunk and request and _must_settle_first(chunk, request):
                self._settle_and_claim(chunk)
                chunk = []
            claims = self._settle_and_claim(chunk, request)
        except ChunkRejected:
            self._settle_individually(chunk)
        finally:
            if request is not None:
                self._claimed_at = time.monotonic()
                self._planner.done(request, claims)

    def _settle_and_claim(self, chunk: list[Attempt], request: ClaimRequest | None = None) -> Sequence[Claim]:
        """Run the statement, process its result and return the new claims."""
        started_at = time.monotonic()
        chunk.sort(key=lock_order)
        chunk.sort(key=lambda attempt: attempt.outcome is SUCCESS)  # see store._prepare_settle()
        try:
            settlements = [Settlement(attempt.claim, outcome_of(attempt)) for attempt in chunk]
            result = self._store.settle_and_claim(settlements, request)
        except Exception as error:
            # The statement may have committed, and only its response was lost or unreadable.
            for attempt in chunk:
                attempt.mark_unconfirmed(outcome_of(attempt))
            if request is not None:
                self._orphans.start(time.monotonic())
            if not isinstance(error, ChunkRejected):
                self._tracker.outcomes.put_back(chunk)
            raise

        if result.wakes_resolver:
            self._tracker.wake_resolver()
        unwritten = {chunk[index] for index in result.unwritten}
        written = [attempt for attempt in chunk if attempt not in unwritten] if unwritten else chunk
        self._tracker.remove(written)
        self._tracker.reporter.settled_all([(attempt.claim, outcome_of(attempt)) for attempt in written])
        try:
            if result.claims:
                # The lease starts with the statement. On a busy machine, connecting alone can outlast a lease.
                lease_end = (result.sent_at or started_at) + self._lease
                self._submit(result, lease_end, for_spare_slot=request is not None and request.for_spare_slot)
        finally:
            if unwritten:
                self._resolve_unwritten(list(unwritten))
        if request is not None and request.limited is not None:
            self._report_missing_keys(request.limited, result.claims)
        self._announce(written)
        return result.claims

    def _report_missing_keys(self, topic: ClaimableTopic, claims: Sequence[Claim]) -> None:
        for claim in claims:
            if self.handlers[claim.topic].declares_key and topic.has_no_key(claim.id):
                self._tracker.reporter.key_missing(claim)

    def _announce(self, written: list[Attempt]) -> None:
        """Search for the end of a new hold on a topic, and notify all workers of released prefetched jobs."""
        if any(outcome_of(attempt).hold == "topic" for attempt in written):
            self._planner.search_now()  # to find out when the hold ends
        if released := {attempt.claim.topic for attempt in written if attempt.outcome is RELEASED_PREFETCHED}:
            self._store.notify(released)

    def _submit(self, result: DispatchResult, lease_end: float, *, for_spare_slot: bool) -> None:
        """Pass the claimed jobs to the executor, and fail those whose payload could not be decoded."""
        attempts = [Attempt(claim, self.handlers[claim.topic], lease_end) for claim in result.claims]
        self._tracker.add(attempts)
        self._tracker.reporter.claimed(result.claims)
        if errors := result.decode_errors:
            for attempt in attempts:
                if attempt.claim in errors and attempt.begin_settling():
                    self._tracker.fail(attempt, errors[attempt.claim])
            attempts = [attempt for attempt in attempts if attempt.claim not in errors]
        self._executor.submit(_interleave(attempts), for_spare_slot=for_spare_slot)

    def _resolve_unwritten(self, attempts: list[Attempt]) -> None:
        """Handle skipped outcomes: the row is locked, an earlier write succeeded, or the lease is lost."""
        try:
            statuses = self._store.claim_statuses([attempt.claim for attempt in attempts])
        except Exception:
            self._tracker.outcomes.put_back(attempts)
            raise
        locked = []
        for attempt, status in zip(attempts, statuses, strict=True):
            if status.is_owned:
                locked.append(attempt)
            elif attempt.unconfirmed and status.state in attempt.unconfirmed:
                self._tracker.mark_written(attempt, attempt.unconfirmed[status.state])
            else:
                self._tracker.mark_lost(attempt)
        self._tracker.outcomes.put_back(locked, delay=LOCKED_RETRY_DELAY)

    def _settle_individually(self, chunk: list[Attempt]) -> None:
        remaining = deque(chunk)
        singles = ([remaining.popleft()] for _ in chunk)
        try:
            for attempt, error in isolate_rejected_rows(
                singles, self._settle_and_claim, lambda error: isinstance(error, ChunkRejected)
            ):
                self._on_rejected(attempt, error)
        finally:
            self._tracker.outcomes.put_back(remaining)

    def _on_rejected(self, attempt: Attempt, error: Exception) -> None:
        attempt.rejections += 1
        if attempt.rejections > MAX_REJECTIONS:
            self.leave_to_reaper(attempt)  # otherwise the orphan search would release it at once
            action = "giving up and letting the lease expire"
        else:
            attempt.outcome = _simplify_outcome(attempt)
            self._tracker.outcomes.put_back([attempt], delay=LOCKED_RETRY_DELAY * 2**attempt.rejections)
            action = "retrying with a simpler outcome"
        claim = attempt.claim
        extra = {"brooq_event": LogEvent.OUTCOME_REJECTED.value, **claim_fields(claim)}
        message = "the outcome of %s %s was rejected (%s); %s"
        log.error(message, claim.topic, claim.id, error, action, exc_info=error, extra=extra)

    def _release_orphans(self, now: float) -> None:
        released = self._store.release_orphans(
            [attempt.claim for attempt in self._tracker.all()] + self._orphans.exempt
        )
        if released:
            self._tracker.reporter.released(released)
            self._planner.search_now()
        self._orphans.schedule_next(now)


class OrphanRecovery:
    """Schedules searches for orphans: jobs claimed by a statement whose response was lost.

    Otherwise such jobs would stall for a whole lease.
    """

    def __init__(self, lease: float) -> None:
        self.exempt: list[Claim] = []
        """The claims from `Dispatcher.leave_to_reaper`. They look like orphans, but must not be released."""
        self._lease = lease
        self._deadline = 0.0
        self._next_search = 0.0
        self._lock = threading.Lock()

    def add_exempt(self, claim: Claim) -> None:
        """Add *claim* to `exempt`. The thread that stops the worker calls this too."""
        with self._lock:
            # Forget leases that have certainly expired, so that the list stays bounded.
            live = [other for other in self.exempt if other.lease.until >= claim.claimed_at]
            self.exempt = [*live, claim]

    def start(self, now: float) -> None:
        """Start searching, for at most one lease. After that, the reaper finds the jobs."""
        self._deadline, self._next_search = now + self._lease, 0.0

    def is_due(self, now: float) -> bool:
        """Return whether it is time for a search."""
        return self._next_search <= now < self._deadline

    def schedule_next(self, now: float) -> None:
        """Schedule the next search after a successful one that started at *now*."""
        self._deadline = min(self._deadline, now + ORPHAN_SEARCH_WINDOW)
        self._next_search = now + ORPHAN_SEARCH_WINDOW / 4

    def search_now(self) -> None:
        """Bring the next search forward, if one is scheduled."""
        self._next_search = 0.0


def _interleave(attempts: list[Attempt]) -> list[Attempt]:
    """Return the *attempts* of a claim with their topics taking turns within each priority.

    If the claim has prefetched jobs, the topic with the oldest ones would otherwise get all the free slots.
    """
    seen: Counter[tuple[int, str]] = Counter()

    def position(attempt: Attempt) -> tuple[int, int]:
        backlog = attempt.claim.priority, attempt.claim.topic
        seen[backlog] += 1
        return -attempt.claim.priority, seen[backlog]

    return sorted(attempts, key=position) if len({attempt.claim.topic for attempt in attempts}) > 1 else attempts


def _must_settle_first(chunk: list[Attempt], request: ClaimRequest) -> bool:
    """Return whether the outcomes need a statement of their own before the claim.

    A claim in the same statement would still count their jobs against a limit, and would miss holds and released jobs.
    """
    needs_lock = request.limited is not None and request.limited.needs_lock
    if needs_lock or request.without_search:  # these have statements of their own
        return True
    return any(outcome.hold or outcome.prefetched for outcome in map(outcome_of, chunk))


def _simplify_outcome(attempt: Attempt) -> Outcome:
    """Return a rejected outcome with less data, or a generic failure if nothing can be left out."""
    if simpler := outcome_of(attempt).simplified():
        return simpler
    error = RuntimeError("the database rejected the outcome; see the worker's log")
    return retry.failure(counted_attempts(attempt.claim), attempt.handler.options, error)
