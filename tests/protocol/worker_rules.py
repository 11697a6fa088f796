"""Rules that drive two real workers step by step."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Sequence
from datetime import timedelta
from typing import Any, ClassVar, NamedTuple

from hypothesis import strategies as st
from hypothesis.stateful import rule

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.states import PRIORITIES, TERMINAL, Event, JobState
from sqlalchemy_brooq.worker.execution.attempt import Attempt
from tests.protocol.changes import Change, ChangeKind, Key, Row, Snapshot, key_of
from tests.protocol.clients import EntryPoint, obstructed
from tests.protocol.faults import Fault
from tests.protocol.harness import Harness, OpenTransaction
from tests.protocol.invariants import check_claim_order, check_returned_claims, running_order
from tests.protocol.store_rules import StoreRules
from tests.protocol.strategies import (
    ALL,
    EXPIRING_LEASES,
    FAULT,
    HANDLER_STEPS,
    IMMEDIATE_FAULTS,
    OBSTACLE,
    WORKER,
    WORKER_TOPICS,
    ClaimSource,
    HandlerStep,
    Obstacle,
    Shutdown,
)
from tests.protocol.workers import (
    LEASE,
    MAX_ATTEMPTS,
    PREFETCH,
    TOPICS,
    TRANSACTIONAL,
    UNSTORABLE,
    Action,
    SteppedWorker,
)


def expected_outcome(action: Action, claim: Claim) -> tuple[Event, bool]:
    """Return the event that *action* leads to, and whether the attempt is refunded."""
    match action:
        case Action.PRESERVE:
            return Event.FAILED, True
        case Action.CANCEL:
            return Event.CANCELED, False
        case Action.FAIL_JOB:
            return Event.DEAD, False
        case Action.RAISE_INTERRUPTION | Action.SNOOZE:
            return Event.REQUEUED, True
        case Action.RETURN | Action.CHAIN | Action.UNSTORABLE:
            return Event.DONE, False
    last = claim.attempt - claim.requeues >= MAX_ATTEMPTS
    return Event.DEAD if last else Event.FAILED, False


class Unclaimed(NamedTuple):
    """The ready *jobs* that a claim has not taken, and the *slots* that it has left free."""

    jobs: Collection[Row]
    slots: int


class QueueModel(StoreRules):
    """The complete state machine."""

    options: ClassVar[dict[str, dict[str, Any]]] = {}
    """Further handler options, by topic."""

    def __init__(self, harness: Harness) -> None:
        harness.clear()
        super().__init__(harness, [SteppedWorker(harness, topics, self.options) for topics in WORKER_TOPICS])

    @rule(index=WORKER, actions=HANDLER_STEPS, settles=st.booleans())
    def work(self, index: int, actions: list[HandlerStep], settles: bool) -> None:
        """Claim jobs, finish some handlers, and optionally settle their outcomes."""
        self.dispatch(index, hint=True)
        for action in actions:
            self.handle(index, *action)
        if settles:
            self.dispatch(index, hint=False)

    @rule(index=WORKER, actions=HANDLER_STEPS, leases=EXPIRING_LEASES, fault=FAULT, after=st.sampled_from([0, 0, 1]))
    def work_with_faults(
        self, index: int, actions: list[HandlerStep], leases: Iterable[int], fault: Fault | None, after: int
    ) -> None:
        """Finish handlers that may have lost their leases, then lose a response to the dispatcher."""
        if not self.workers[index].executor.running():
            self.dispatch(index, hint=True)
        self.reap(None, guarded=False, batch=3, leases=leases)
        for action in actions:
            self.handle(index, *action)
        self.dispatch(index, hint=True, fault=fault, after=after)

    def dispatch(self, index: int, *, hint: bool, fault: Fault | None = None, after: int = 0) -> None:
        """Run a dispatcher iteration, which settles outcomes and claims jobs, and more until the slots are full.

        A claim may leave slots free if it empties a backlog. The next ones must fill these slots without another hint.
        """
        rest = self.iterate(index, hint=hint, fault=fault, after=after)
        for _ in range(len(TOPICS) * len(PRIORITIES)):
            if rest is None:
                return
            rest = self.iterate(index, hint=False, rest=rest)
        raise AssertionError("a slot stays free although a job is ready")

    def iterate(
        self, index: int, *, hint: bool, fault: Fault | None = None, after: int = 0, rest: Unclaimed | None = None
    ) -> Unclaimed | None:
        """Run one dispatcher iteration, which has to continue with the *rest* of the previous one. Return its own."""
        worker, snapshot = self.workers[index], self.snapshot
        known, free, ready = worker.known(), worker.executor.capacity().room(PREFETCH), self.ready(worker.topics)
        decided = {key: attempt.outcome for key, attempt in known.items() if attempt.outcome}
        unstorable = {attempt for attempt in known.values() if attempt.outcome and attempt.outcome.result == UNSTORABLE}
        if hint:
            worker.real._planner.notify()
        worker.executor.submitted.clear()
        responded = worker.dispatch(fault, after)

        if worker.connections[0].open_transaction is not None and not responded:
            self.harness.open.append(
                OpenTransaction(worker.connections[0].open_transaction, worker.outcome, worker.name, holder=worker)
            )
        changes = self.observe_worker(worker, known)
        if not responded:
            return None
        self.check_settled(worker, snapshot, {known[key] for key in decided} - unstorable, changes[ChangeKind.END])
        # If a prefetched job is returned, the outcomes are written before the claim, which therefore sees them.
        settles_first = any(outcome.prefetched for outcome in decided.values())
        released = [
            change.new
            for change in changes[ChangeKind.END]
            if change.event is Event.REQUEUED and (settles_first or change.key not in known)
        ]
        released = [row for row in released if row.topic in worker.topics and row.available_at <= self.snapshot.now]
        taken = [change.old for change in changes[ChangeKind.CLAIM]]
        assert len(taken) <= free
        if rest is not None:  # jobs that have become ready meanwhile may be unknown to the worker
            rest = self.check_claims(taken, [*{row.id: row for row in (*rest.jobs, *taken)}.values()], rest.slots)
        elif taken or (hint and not unstorable):
            rest = self.check_claims(taken, [*ready, *released], free)
        claims = [attempt.claim for attempt in worker.executor.submitted]
        by_topic = sorted(claims, key=lambda claim: (-claim.priority, claim.topic))
        assert by_topic == sorted(sorted(claims, key=running_order), key=lambda claim: (-claim.priority, claim.topic))
        assert [claim.priority for claim in claims] == [claim.priority for claim in by_topic]
        check_returned_claims(sorted(claims, key=running_order), changes[ChangeKind.CLAIM], worker.name)
        self.claims += claims
        return rest

    @rule(topic=st.sampled_from(TOPICS), obstacle=OBSTACLE, fault=st.sampled_from([None, None, *IMMEDIATE_FAULTS]))
    def notify_idle_worker(self, topic: str, obstacle: Obstacle | None, fault: Fault | None) -> None:
        """An idle worker claims the first job of a notified topic without a search, and then fills its other slots."""
        self.shut_down(0, Shutdown.GRACEFUL)
        worker, waiting = self.workers[0], self.postpone_waiting_jobs()
        self.dispatch(0, hint=False)
        self.make_due(waiting)
        self.enqueue(EntryPoint.ADD, [(topic, None, 0, timedelta(0))], commit=True)
        ready = self.ready([topic])

        worker.real.check_for_jobs([topic])
        with obstructed(self.harness.engine, topic, obstacle):
            worker.dispatch(fault)
        taken = [change.old for change in self.observe_worker(worker, ())[ChangeKind.CLAIM]]
        check_claim_order(taken, ready, want=0 if obstacle or fault is Fault.BEFORE else 1)

        self.dispatch(0, hint=False)
        self.check_orphans(worker)
        assert not (self.ready(TOPICS) and worker.executor.capacity().room())

    def check_claims(self, taken: Collection[Row], ready: Collection[Row], free: int, /) -> Unclaimed | None:
        """Check the jobs that a claim has *taken*, and return what it has left to the next claim."""
        check_claim_order(taken, ready, len(taken))
        taken_ids = {row.id for row in taken}
        rest = Unclaimed([row for row in ready if row.id not in taken_ids], free - len(taken))
        return rest if rest.jobs and rest.slots > 0 else None

    def observe_worker(self, worker: SteppedWorker, known: Collection[Key]) -> dict[ChangeKind, list[Change]]:
        """Check and return a worker's changes, which may only be claims, outcomes and releases."""
        changes = self.observe()
        assert {kind for kind in ChangeKind if changes[kind]} <= {ChangeKind.CLAIM, ChangeKind.END}
        self.record(changes, worker.outcome, worker.name)
        tracked = worker.known()
        worker.dropped |= {change.key for change in changes[ChangeKind.CLAIM]} - tracked.keys()
        for change in changes[ChangeKind.END]:
            attempt = worker.attempts.get(change.key)
            assert change.key not in known or (attempt and attempt.outcome)  # a running job is never released
        self.check_reported_outcomes(worker)
        return changes

    def check_settled(
        self, worker: SteppedWorker, snapshot: Snapshot, attempts: Collection[Attempt], ends: Sequence[Change]
    ) -> None:
        """Writable outcomes are written, lost ones are dropped, and those of locked rows are kept."""
        written, known = {change.key for change in ends}, worker.known()
        for attempt in attempts:
            is_held, is_unlocked = snapshot.is_held(attempt.claim, worker.name), snapshot.is_unlocked(attempt.claim.id)
            assert (key_of(attempt) in written) == (is_held and is_unlocked)
            assert (key_of(attempt) in known) == (is_held and not is_unlocked)

    def handle(self, index: int, pick: int, action: Action, commit_fault: Fault | None) -> None:
        """Run a handler to completion. If it has transactional effects, this also settles the attempt."""
        worker = self.workers[index]
        running: list[Attempt] = worker.executor.running()
        if not running:
            return
        attempt = running[pick % len(running)]
        in_time = key_of(attempt) in worker.known()
        can_write = self.snapshot.is_held(attempt.claim, worker.name) and self.snapshot.is_unlocked(attempt.claim.id)
        if not self.snapshot.is_unlocked(attempt.claim.id):
            attempt.lease_end = 0.0  # otherwise it would wait for the row lock
        self.harness.commit_fault = commit_fault
        worker.chained_key = None if self.is_changing(TRANSACTIONAL, "chained") else "chained"
        worker.run(attempt, action)

        event, refund = expected_outcome(action, attempt.claim)
        has_effects = event is Event.DONE and (action is Action.CHAIN or attempt.claim.topic == TRANSACTIONAL)
        if has_effects and in_time:
            self.check_effects(worker, attempt, can_write)
        else:
            self.expect()
            assert (attempt.outcome is not None) == in_time
        if attempt.outcome and not has_effects:
            assert (attempt.outcome.event, attempt.outcome.refund) == (event, refund)

    def find_running(self, index: int, topic: str) -> Attempt | None:
        """Return a running attempt of *topic* that can write its job. Other handlers fail to make room for one."""
        worker = self.workers[index]
        for _ in range(4):
            self.dispatch(index, hint=True)
            for attempt in worker.executor.running():
                can_write = self.snapshot.is_held(attempt.claim, worker.name) and key_of(attempt) in worker.known()
                if attempt.claim.topic == topic and can_write and self.snapshot.is_unlocked(attempt.claim.id):
                    return attempt
            self.handle(index, 0, Action.FAIL_JOB, None)
        return None

    def check_effects(self, worker: SteppedWorker, attempt: Attempt, can_write: bool) -> None:
        """The effects and the outcome are committed together or not at all."""
        committed = can_write and self.harness.commit_fault is not Fault.BEFORE
        chained = worker.chains.get(key_of(attempt), {}).values() if committed else ()
        rows = self.snapshot.rows.values()
        taken = {(row.topic, row.idempotency_key) for row in rows if row.idempotency_key}
        created = {job.id for job in chained if (job.topic, job.idempotency_key) not in taken}
        changes = self.expect(ends={attempt.claim.id: Outcome(Event.DONE)} if committed else {}, insert=created)
        assert all(change.new.meta == {"chained_by": str(attempt.claim.id)} for change in changes[ChangeKind.INSERT])
        responded = committed and self.harness.commit_fault is None
        assert (key_of(attempt) in worker.known()) == (not responded)
        if not responded:  # recorded as a failure, which the fence rejects if the commit succeeded
            assert attempt.outcome
            action = Action.FAIL_JOB if attempt.fenced_out else Action.FAIL
            assert attempt.outcome.event is expected_outcome(action, attempt.claim)[0]
        if committed and not responded:
            worker.maybe_written[key_of(attempt)].add(JobState.DONE)
        self.check_reported_outcomes(worker)

    @rule(index=WORKER, leases=EXPIRING_LEASES, woken=st.booleans(), fault=st.sampled_from([None, *IMMEDIATE_FAULTS]))
    def heartbeat(self, index: int, leases: Iterable[int], woken: bool, fault: Fault | None) -> None:
        """Expire some leases, then run one heartbeat iteration."""
        if not self.workers[index].known():
            self.dispatch(index, hint=True)
        self.expire_leases(leases)
        worker, snapshot = self.workers[index], self.snapshot
        known = worker.known()
        due, lost = set(), set()
        for key, attempt in known.items():
            if not snapshot.is_held(attempt.claim, worker.name) or snapshot.rows[key[0]].locked_until < snapshot.now:
                lost.add(key)
            elif snapshot.is_unlocked(key[0]):
                due.add(key[0])
        if not woken:
            self.harness.heartbeat_elapsed += LEASE.total_seconds()
        with worker.connections[1].inject(fault):
            responded = worker.run_service("heartbeat")

        changes = self.observe()
        renewed = {change.id for change in changes[ChangeKind.RENEWAL]}
        assert renewed == (due if fault is not Fault.BEFORE else set()) or (woken and not renewed)
        assert not any(changes[kind] for kind in ChangeKind if kind is not ChangeKind.RENEWAL)
        if not responded:
            return
        for change in changes[ChangeKind.RENEWAL]:
            assert known[change.key].claim.lease.until == change.new.locked_until
        forgotten = known.keys() - worker.known().keys()
        assert forgotten == {key for key in lost if known[key].outcome is None}
        assert all(known[key].claim.interrupted for key in forgotten)
        self.check_reported_outcomes(worker)

    @rule(index=WORKER, end=st.sampled_from(Shutdown), actions=HANDLER_STEPS, fault=FAULT)
    def restart(self, index: int, end: Shutdown, actions: list[HandlerStep], fault: Fault | None) -> None:
        """Stop or kill a busy worker, and replace it."""
        self.dispatch(index, hint=True)
        for action in actions[1:]:
            self.handle(index, *action)
        self.dispatch(index, hint=True, fault=fault)
        self.shut_down(index, end)

    def shut_down(self, index: int, end: Shutdown) -> None:
        if end is not Shutdown.KILLED:
            self.commit_open_transactions()  # locked rows could not be settled
            self.stop(index, cooperative=end is Shutdown.GRACEFUL, exits=end is Shutdown.EXITS)
        self.replace(index)

    def commit_open_transactions(self) -> None:
        while self.harness.open:
            self.end_transaction(0, commit=True)

    def stop(self, index: int, *, cooperative: bool, exits: bool = False) -> None:
        """Stop a worker. All its jobs must be settled, except those whose handlers may keep running."""
        worker = self.workers[index]
        known, running = worker.known(), worker.executor.running()
        unresponsive = {key_of(attempt) for attempt in running if key_of(attempt) in known and not cooperative}
        worker.stop(cooperative=cooperative, exits=exits)
        changes = self.observe_worker(worker, unresponsive)
        for change in changes[ChangeKind.END]:
            if change.key in unresponsive:  # it keeps its place, and has used nothing up
                assert (change.new.state, change.new.available_at) == (JobState.PENDING, change.old.available_at)
                assert (change.new.attempts, change.new.requeues) == (change.old.attempts - 1, change.old.requeues)
        assert not changes[ChangeKind.CLAIM]
        assert worker.known().keys() <= unresponsive
        for key in known:
            assert self.snapshot.is_held(known[key].claim, worker.name) == (
                key in unresponsive and key not in self.final_states and not exits
            )
        self.check_orphans(worker, unresponsive)

    def replace(self, index: int) -> None:
        self.stopped_workers.append(self.workers[index])
        self.workers[index].close()
        self.workers[index] = SteppedWorker(self.harness, WORKER_TOPICS[index], self.options)

    def teardown(self) -> None:
        try:
            if sys.exception() is None:
                self.finish()
        finally:
            for worker in self.workers:
                worker.close()
            for client in self.store_clients:
                client.connection.close()

    def finish(self) -> None:
        """Once the faults stop, every job must reach a terminal state."""
        self.commit_open_transactions()
        self.advance_time([], [], advance_clock=True)
        for index, worker in enumerate(self.workers):
            self.dispatch(index, hint=False)
            self.check_orphans(worker)
            self.stop(index, cooperative=True)
        self.advance_time(ALL, ALL, advance_clock=True)
        self.reap(None, guarded=True, batch=1_000, leases=[])
        self.reap(0, guarded=True, batch=1_000, leases=[])  # cancels the expired jobs
        self.run_remaining_jobs()
        assert {row.state for row in self.snapshot.rows.values()} <= TERMINAL

    def run_remaining_jobs(self) -> None:
        while ready := len(self.ready(TOPICS)):
            self.settle_and_claim(0, ready, [], None)
            self.settle_and_claim(0, 0, [(ClaimSource.OWN, pick, "done") for pick in range(ready)], None)
