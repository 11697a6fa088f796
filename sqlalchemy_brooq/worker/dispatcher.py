"""The pump: writes the outcomes of attempts and claims new jobs, both in one statement.

While a statement runs, further outcomes collect in the outbox; the next statement writes them together. So there are
large batches under load, and no delay otherwise.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import SUCCESS, LogEvent, Outcome
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker import retry
from sqlalchemy_brooq.worker.attempt import (
    Attempt,
    AttemptTracker,
    Handler,
    OutcomeBuffer,
    lock_order,
    outcome_of,
)
from sqlalchemy_brooq.worker.events import claim_fields
from sqlalchemy_brooq.worker.planner import ClaimPlanner, ClaimRequest
from sqlalchemy_brooq.worker.store import LOCKED_RETRY_DELAY, BatchRejected, DispatchResult, JobStore, Settlement

# Coordinates the two pumps of a worker: which one is woken, and whether both may run at the same time.
#
# The second pump runs only if there is enough work for both, since one large statement is cheaper than two small ones.


class Traffic:
    """Keeps track of which pumps are running a round."""

    def __init__(self, outbox: OutcomeBuffer, demand: ClaimPlanner) -> None:
        self._outbox = outbox
        self._demand = demand
        self._guard = threading.Lock()
        self._at_work: set[int] = set()
        self.wakes: list[Callable[[], None]] = []
        """The function that wakes each pump, by the pump's number."""

    def ring(self) -> None:
        """Wake a pump, unless the running one can do the work: it looks for more before it waits.

        This is called for each job, so it takes no lock.
        """
        at_work = self._at_work
        if not at_work:
            self.wakes[0]()
        elif len(at_work) < len(self.wakes) and len(self._outbox) >= self._demand.quarter:
            self._wake_another()

    def enter(self, pump: int) -> bool:
        """Begin a round of *pump*; return False if another pump is running, and there is not enough work for two."""
        with self._guard:
            if self._at_work and not self._is_enough_for_two():
                return False
            self._at_work.add(pump)
            return True

    def leave(self, pump: int) -> None:
        """End a round of *pump*. It must then look for work that came before this call, for which no pump was woken."""
        with self._guard:
            self._at_work.discard(pump)

    def _is_enough_for_two(self) -> bool:
        return len(self._outbox) >= self._demand.quarter or self._demand.presses()

    def _wake_another(self) -> None:
        for pump, wake in enumerate(self.wakes):
            if pump not in self._at_work:
                wake()
                return


SEARCH: Final = 20.0
"""Seconds for which we look for jobs of a claim whose answer was lost, from the first search that the server
answers: a slow server may commit the claim late.
"""
SOON: Final = 0.005
"""Seconds before such a search is tried again, if it has to wait for a claim of the other pump."""
REFUSALS: Final = 6
"""How often we try to write an outcome that the database refuses. After that the job's lease expires."""


class OrphanRecovery:
    """Remembers that the answer of a claim was lost, so that its jobs are searched for. Shared by the pumps.

    Args:
        lease: The length of a lease in seconds. After that time the reaper finds the jobs.
    """

    def __init__(self, lease: float) -> None:
        self._lease = lease
        self.spared: list[Claim] = []
        """Claims that no search may requeue, although their attempts are not in the list any more."""
        self._until = 0.0
        self._next = 0.0

    def raise_at(self, now: float) -> None:
        """Start searching. An outage may last longer than `SEARCH`, which counts only when it is over."""
        self._until, self._next = now + self._lease, 0.0

    def are_due(self, now: float) -> bool:
        """Return whether it is time for a search."""
        return self._next <= now < self._until

    def searched(self, now: float) -> None:
        """Plan the next search, after the server has answered one that began at the time *now*."""
        self._until, self._next = min(self._until, now + SEARCH), now + SEARCH / 4

    def force_stop(self) -> None:
        """Search again now, if searches are planned."""
        self._next = 0.0


class DispatcherGroup:
    """The state that the pumps of a worker share.

    Args:
        handlers: The handlers by topic.
        demand: Decides what to claim.
        desk: Records what happens to attempts.
        submit: Passes newly claimed attempts to the executor.
        lease: The length of a lease in seconds.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        demand: ClaimPlanner,
        tracker: AttemptTracker,
        submit: Callable[[Sequence[Attempt]], None],
        lease: float,
    ) -> None:
        self.handlers = handlers
        self.demand = demand
        self.tracker = tracker
        self.submit = submit
        self.lease = lease
        self.traffic = Traffic(tracker.outcomes, demand)
        self.doubts = OrphanRecovery(lease)

    def stop_claiming(self) -> None:
        """Claim nothing more, and wait a moment for the end of a claim that is running. Outcomes are still written."""
        self.demand.stop()
        self.doubts.force_stop()

    def abandon(self, attempts: Collection[Attempt]) -> None:
        """Forget attempts whose handlers still run. Their jobs stay claimed until their leases expire."""
        self.doubts.spared += [attempt.claim for attempt in attempts]
        self.tracker.remove(attempts)

    def is_finished(self) -> bool:
        """Return whether all outcomes are written, and no job is left from a claim whose answer is late or was lost."""
        # In this order: when a claim ends, its jobs are in the list already.
        is_answered = self.demand.is_answered()
        return is_answered and not len(self.tracker) and not self.doubts.are_due(time.monotonic())


class Dispatcher:
    """Exchanges outcomes for new jobs, usually with one statement in each round.

    Args:
        number: The number of the pump, from 0.
        port: Runs the statements.
        crew: The state that the pumps share.
    """

    def __init__(self, number: int, port: JobStore, crew: DispatcherGroup) -> None:
        self._number = number
        self._port = port
        self._handlers = crew.handlers
        self._demand = crew.demand
        self._tracker = crew.tracker
        self._outbox = crew.tracker.outcomes
        self._reporter = crew.tracker.reporter
        self._submit = crew.submit
        self._lease = crew.lease
        self._traffic = crew.traffic
        self._doubts = crew.doubts

    def run_once(self) -> float:
        """Write the outcomes that have collected, claim jobs, and return the seconds until the next round."""
        now = time.monotonic()
        if self._doubts.are_due(now):
            self._search(now)
        if not self._traffic.enter(self._number):
            return self._demand.poll_interval  # the other pump does all of it
        try:
            batch = self._outbox.take(now)
            # No claim begins while a search is due, since the search has to wait for running claims.
            request = None if self._doubts.are_due(now) else self._demand.take(now)
            if batch or request:
                self._exchange(batch, request, now)
        finally:
            self._traffic.leave(self._number)
        self._reporter.flush()
        return self._pause(time.monotonic())

    def _pause(self, now: float) -> float:
        outcomes = self._outbox.next_delay(now)
        pause = SOON if self._doubts.are_due(now) else self._demand.pause(now)
        return pause if outcomes is None else min(pause, outcomes)

    def _exchange(self, batch: list[Attempt], request: ClaimRequest | None, now: float) -> None:
        claims: Sequence[Claim] | None = None
        try:
            claims = self._exchanged(batch, request, now)
        finally:
            if request is not None:
                self._demand.done(request, claims, now, time.monotonic())

    def _exchanged(self, batch: list[Attempt], request: ClaimRequest | None, now: float) -> Sequence[Claim] | None:
        """Run the exchange and process its answer. Returns the claims, or ``None`` if there was no answer."""
        batch.sort(key=lock_order)
        batch.sort(key=_has_little_to_say)
        try:
            answer = self._port.settle_and_claim([settlement(attempt) for attempt in batch], request)
        except BatchRejected as spoiled:
            self._in_doubt(batch, request)  # maybe it has committed, and the driver can't read its answer
            self._spoiled(batch, spoiled, alone=request is None)
            return None
        except Exception:
            self._in_doubt(batch, request)
            self._outbox.put_back(batch)
            raise
        unwritten = {batch[place] for place in answer.unwritten}
        self._settled([attempt for attempt in batch if attempt not in unwritten] if unwritten else batch)
        try:
            # The lease counts from the statement. On a busy machine, connecting alone can take as long as a lease.
            self._hand_over(answer, (answer.sent_at or now) + self._lease)
        finally:
            if unwritten:
                self._look_after(list(unwritten))
        return answer.claims

    def _in_doubt(self, batch: Iterable[Attempt], request: ClaimRequest | None) -> None:
        """Remember that a statement may have committed although its answer was lost."""
        for attempt in batch:
            attempt.mark_unconfirmed(outcome_of(attempt))
        if request is not None:
            self._doubts.raise_at(time.monotonic())

    def _search(self, now: float) -> None:
        """Requeue jobs of a claim that has committed, but whose answer was lost.

        These are all jobs that are claimed by this worker, and not in its list of attempts. No other claim may run at
        the same time, since its jobs are not in the list yet.
        """
        if not self._demand.hold():
            return
        try:
            in_flight = [attempt.claim for attempt in self._tracker.all()]
            released = self._port.release(in_flight + self._doubts.spared)
        finally:
            self._demand.go_on()
        if released:
            self._reporter.released(released)
            self._demand.look_now()
        self._doubts.searched(now)

    def _settled(self, attempts: Sequence[Attempt]) -> None:
        self._tracker.remove(attempts)
        self._reporter.settled_all([(attempt.claim, outcome_of(attempt)) for attempt in attempts])

    def _hand_over(self, answer: DispatchResult, lease_end: float) -> None:
        """Pass newly claimed jobs to the executor, but for those whose payload can't be decoded: these have failed."""
        if not answer.claims:
            return
        attempts = [Attempt(claim, self._handlers[claim.topic], lease_end) for claim in answer.claims]
        self._tracker.add(attempts)
        self._reporter.claimed(answer.claims)
        if answer.decode_errors:
            attempts = [attempt for attempt in attempts if not self._is_broken(attempt, answer.decode_errors)]
        self._submit(attempts)

    def _is_broken(self, attempt: Attempt, broken: Mapping[Claim, Exception]) -> bool:
        """Return whether the payload of *attempt* can't be decoded, and settle the attempt as failed in that case."""
        claim = attempt.claim
        if claim not in broken:
            return False
        if attempt.conclude():
            attempt.outcome = retry.decide(claim.attempt, claim.requeues, attempt.handler.options, broken[claim])
            self._outbox.put(attempt)
        return True

    def _look_after(self, attempts: list[Attempt]) -> None:
        """Find out why outcomes were not written: the row is locked, it was written before, or the lease is lost."""
        try:
            fates = self._port.claim_statuses([attempt.claim for attempt in attempts])
        except Exception:
            self._outbox.put_back(attempts)
            raise
        held = []
        for attempt, fate in zip(attempts, fates, strict=True):
            if fate.held:
                held.append(attempt)
                continue
            written = attempt.unconfirmed.get(fate.state) if attempt.unconfirmed and fate.state else None
            if written is not None:
                self._tracker.mark_written(attempt, written)
            else:
                self._tracker.mark_lost(attempt)
        self._outbox.put_back(held, delay=LOCKED_RETRY_DELAY)

    def _spoiled(self, batch: list[Attempt], spoiled: BatchRejected, *, alone: bool) -> None:
        """Write each outcome of a batch by itself, since the database refuses one of them."""
        if len(batch) > 1 or not alone:
            for place, attempt in enumerate(batch):
                try:
                    self._exchange([attempt], None, time.monotonic())
                except Exception:
                    self._outbox.put_back(batch[place + 1 :])
                    raise
            return
        self._refused(batch[0], spoiled)

    def _refused(self, attempt: Attempt, spoiled: BatchRejected) -> None:
        """Replace an outcome that the database refuses by a simpler one; after `REFUSALS` tries, give it up."""
        attempt.rejections += 1
        claim = attempt.claim
        extra = {"event": LogEvent.OUTCOME_REFUSED.value, **claim_fields(claim)}
        if attempt.rejections > REFUSALS:
            self._tracker.remove([attempt])
            text = "the outcome of %s %s is refused again and again (%s): it is given up, and its lease runs out"
        else:
            attempt.outcome = plainer(attempt)
            self._outbox.put_back([attempt], delay=LOCKED_RETRY_DELAY * 2**attempt.rejections)
            text = "the outcome of %s %s can't be written as it is (%s): what can't be stored is left out"
        log.error(text, claim.topic, claim.id, spoiled, extra=extra)


def _has_little_to_say(attempt: Attempt) -> bool:
    """Return the sort key that puts outcomes with more than ``done`` first: see `exchange.settle`."""
    return attempt.outcome is SUCCESS


def settlement(attempt: Attempt) -> Settlement:
    """Return the outcome of *attempt* together with its claim."""
    return Settlement(attempt.claim, outcome_of(attempt))


def plainer(attempt: Attempt) -> Outcome:
    """Return a simpler outcome than the one that the database has refused: without the result, or else a failure."""
    outcome = outcome_of(attempt)
    if outcome.result is not None:
        return replace(outcome, result=None)
    claim = attempt.claim
    refused = RuntimeError("the database refused the outcome; the worker's log says why")
    return retry.failure(claim.attempt, claim.requeues, attempt.handler.options, refused)
