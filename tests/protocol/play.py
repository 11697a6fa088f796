"""The whole play: two workers as the product builds them, among all that the other modules let happen."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Sequence

from hypothesis import strategies as st
from hypothesis.stateful import rule

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import TERMINAL, Event, JobState, Outcome
from sqlalchemy_brooq.worker.attempt import Attempt
from tests.protocol.choices import (
    ACTS,
    ALL,
    CLEAR,
    FAULT,
    LEASES,
    SERVED,
    WORKER,
    Acting,
    End,
    Which,
)
from tests.protocol.moves import Key, Kind, Move, Scene, key_of
from tests.protocol.promises import check_answer, check_choice
from tests.protocol.stage import Pending, Stage
from tests.protocol.statements import Statements
from tests.protocol.wires import Fault
from tests.protocol.workers import (
    LEASE,
    MAX_ATTEMPTS,
    TOPICS,
    TRANSACTIONAL,
    UNSTORABLE,
    Act,
    Pilot,
)


def verdict(act: Act, claim: Claim) -> tuple[Event, bool]:
    """Return what becomes of an attempt whose handler acts so, and whether its charge is given back."""
    match act:
        case Act.PRESERVE:
            return Event.FAILED, True
        case Act.CANCEL:
            return Event.CANCELED, False
        case Act.OBEY:
            return Event.REQUEUED, True
        case Act.RETURN | Act.CHAIN | Act.UNSTORABLE:
            return Event.DONE, False
    last = claim.attempt - claim.requeues >= MAX_ATTEMPTS
    return Event.DEAD if last else Event.FAILED, False


class Protocol(Statements):
    """Two whole workers, two that are nothing but their statements, producers, strangers, and time."""

    def __init__(self, stage: Stage) -> None:
        stage.clear()
        super().__init__(stage, [Pilot(stage, topics) for topics in SERVED])

    @rule(worker=WORKER, acts=ACTS, settles=st.booleans())
    def work(self, worker: int, acts: list[Acting], settles: bool) -> None:
        """Let a whole worker claim, let some of its handlers end, and let it settle, or not yet."""
        self.pump(worker, hint=True)
        for act in acts:
            self.handle(worker, *act)
        if settles:
            self.pump(worker, hint=False)

    @rule(worker=WORKER, acts=ACTS, leases=LEASES, fault=FAULT, after=st.sampled_from([0, 0, 1]))
    def work_in_trouble(
        self, worker: int, acts: list[Acting], leases: Iterable[int], fault: Fault | None, after: int
    ) -> None:
        """Let handlers end that may have lost their leases, and the pump lose the answer to its next statement or
        so.
        """
        if not self.pilots[worker].executor.running():
            self.pump(worker, hint=True)
        self.reap(None, guarded=False, batch=3, leases=leases)
        for act in acts:
            self.handle(worker, *act)
        self.pump(worker, hint=True, fault=fault, after=after)

    def pump(self, worker: int, *, hint: bool, fault: Fault | None = None, after: int = 0) -> None:
        """Let a pump settle what its handlers have left, and claim for its free slots."""
        pilot, scene = self.pilots[worker], self.scene
        known, free, ready = pilot.known(), pilot.executor.free(), self.ready(pilot.topics)
        decided = {key: attempt.outcome for key, attempt in known.items() if attempt.outcome}
        spoiled = {attempt for attempt in known.values() if attempt.outcome and attempt.outcome.result == UNSTORABLE}
        if hint:
            pilot.worker._dispatchers.planner.hint()
        pilot.executor.handed.clear()
        answered = pilot.pump(fault, after)

        if pilot.wires[0].late is not None and not answered:
            self.stage.open.append(Pending(pilot.wires[0].late, pilot.outcome, pilot.name, holder=pilot))
        moves = self.worker_moves(pilot, known)
        if not answered:
            return
        self.check_settled(pilot, scene, {known[key] for key in decided} - spoiled, moves[Kind.END])
        back = [move.new for move in moves[Kind.END] if move.event is Event.REQUEUED and move.key not in known]
        back = [row for row in back if row.topic in pilot.topics]
        if moves[Kind.CLAIM] or (hint and not spoiled):
            check_choice([move.old for move in moves[Kind.CLAIM]], [*ready, *back], free)
        claims = [attempt.claim for attempt in pilot.executor.handed]
        check_answer(claims, moves[Kind.CLAIM], pilot.name)
        self.claims += claims

    def worker_moves(self, pilot: Pilot, known: Collection[Key]) -> dict[Kind, list[Move]]:
        """Look at what a whole worker did: what it claimed, decided, or gave back because it had not heard of it."""
        moves = self.look()
        assert not any(moves[kind] for kind in (Kind.INSERT, Kind.DELETE, Kind.RENEWAL, Kind.REAP))
        self.account(moves, pilot.outcome, pilot.name)
        heard = pilot.known()
        pilot.dropped |= {move.key for move in moves[Kind.CLAIM]} - heard.keys()
        for move in moves[Kind.END]:
            attempt = pilot.attempts.get(move.key)
            assert move.key not in known or (attempt and attempt.outcome)  # nothing is taken from a handler that runs
        self.check_ledger(pilot)
        return moves

    def check_settled(self, pilot: Pilot, scene: Scene, attempts: Collection[Attempt], ends: Sequence[Move]) -> None:
        """What could be written was, what was lost is forgotten, and what somebody else has locked is kept."""
        written, known = {move.key for move in ends}, pilot.known()
        for attempt in attempts:
            lives, is_free = scene.lives(attempt.claim, pilot.name), scene.is_free(attempt.claim.id)
            assert (key_of(attempt) in written) == (lives and is_free)
            assert (key_of(attempt) in known) == (lives and not is_free)

    def handle(self, worker: int, pick: int, act: Act, commits: Fault | None) -> None:
        """Let a handler run to its end; where it has effects, that settles the attempt as well."""
        pilot = self.pilots[worker]
        running: list[Attempt] = pilot.executor.running()
        if not running:
            return
        attempt = running[pick % len(running)]
        in_time = key_of(attempt) in pilot.known()
        can_write = self.scene.lives(attempt.claim, pilot.name) and self.scene.is_free(attempt.claim.id)
        if not self.scene.is_free(attempt.claim.id):
            attempt.lease_end = 0.0  # or it would wait for whoever has locked the row
        self.stage.commits = commits
        pilot.chained_key = None if self.is_changing(TRANSACTIONAL, "chained") else "chained"
        pilot.run(attempt, act)

        event, refund = verdict(act, attempt.claim)
        has_effects = event is Event.DONE and (act is Act.CHAIN or attempt.claim.topic == TRANSACTIONAL)
        if has_effects and in_time:
            self.check_effects(pilot, attempt, can_write)
        else:
            self.expect()
            assert (attempt.outcome is not None) == in_time
        if attempt.outcome and not has_effects:
            assert (attempt.outcome.event, attempt.outcome.refund) == (event, refund)

    def check_effects(self, pilot: Pilot, attempt: Attempt, can_write: bool) -> None:
        """The effects and the outcome were committed together, or neither."""
        committed = can_write and self.stage.commits is not Fault.BEFORE
        chained = pilot.chains.get(key_of(attempt), {}).values() if committed else ()
        rows = self.scene.rows.values()
        taken = {(row.topic, row.idempotency_key) for row in rows if row.idempotency_key}
        created = {job.id for job in chained if (job.topic, job.idempotency_key) not in taken}
        moves = self.expect(ends={attempt.claim.id: Outcome(Event.DONE)} if committed else {}, insert=created)
        assert all(move.new.meta == {"chained_by": str(attempt.claim.id)} for move in moves[Kind.INSERT])
        answered = committed and self.stage.commits is None
        assert (key_of(attempt) in pilot.known()) == (not answered)
        if not answered:  # that is a failure; where the claim is lost, or the commit did succeed, it will be refused
            assert attempt.outcome
            assert attempt.outcome.event is verdict(Act.FAIL, attempt.claim)[0]
        if committed and not answered:
            pilot.tried[key_of(attempt)].add(JobState.DONE)
        self.check_ledger(pilot)

    @rule(worker=WORKER, leases=LEASES, woken=st.booleans(), fault=st.sampled_from([None, *CLEAR]))
    def beat(self, worker: int, leases: Iterable[int], woken: bool, fault: Fault | None) -> None:
        """Let the heartbeat of a whole worker make a round, after some leases have run out."""
        if not self.pilots[worker].known():
            self.pump(worker, hint=True)
        self.run_out(leases)
        pilot, scene = self.pilots[worker], self.scene
        known = pilot.known()
        due, lost = set(), set()
        for key, attempt in known.items():
            if not scene.lives(attempt.claim, pilot.name) or scene.rows[key[0]].locked_until < scene.now:
                lost.add(key)
            elif scene.is_free(key[0]):
                due.add(key[0])
        if not woken:
            self.stage.beats += LEASE.total_seconds()
        with pilot.wires[1].losing(fault):
            answered = pilot.round("heartbeat")

        moves = self.look()
        renewed = {move.id for move in moves[Kind.RENEWAL]}
        assert renewed == (due if fault is not Fault.BEFORE else set()) or (woken and not renewed)
        assert not any(moves[kind] for kind in Kind if kind is not Kind.RENEWAL)
        if not answered:
            return
        for move in moves[Kind.RENEWAL]:
            assert known[move.key].claim.lease.until == move.new.locked_until
        forgotten = known.keys() - pilot.known().keys()
        assert forgotten == {key for key in lost if known[key].outcome is None}
        assert all(known[key].claim.interrupted for key in forgotten)
        self.check_ledger(pilot)

    @rule(worker=WORKER, end=st.sampled_from(End), acts=ACTS, fault=FAULT)
    def leave(self, worker: int, end: End, acts: list[Acting], fault: Fault | None) -> None:
        """End a worker in the middle of its work, and start another one in its place."""
        self.pump(worker, hint=True)
        for act in acts[1:]:
            self.handle(worker, *act)
        self.pump(worker, hint=True, fault=fault)
        if end is not End.KILLED:
            while self.stage.open:  # what somebody else has locked could not be settled
                self.end_transaction(0, commit=True)
            self.stop(worker, obeyed=end is End.STOPPED)
        self.replace(worker)

    def stop(self, worker: int, *, obeyed: bool) -> None:
        """Shut a worker down: what it knew of is settled, but for handlers that ignore it, which keep their leases."""
        pilot = self.pilots[worker]
        known, running = pilot.known(), pilot.executor.running()
        deaf = {key_of(attempt) for attempt in running if key_of(attempt) in known and not obeyed}
        pilot.stop(obeyed=obeyed)
        moves = self.worker_moves(pilot, deaf)
        assert not moves[Kind.CLAIM]
        assert pilot.known().keys() <= deaf
        for key in known:
            assert self.scene.lives(known[key].claim, pilot.name) == (key in deaf and key not in self.endings)
        self.check_orphans(pilot, deaf)

    def replace(self, worker: int) -> None:
        self.past.append(self.pilots[worker])
        self.pilots[worker].close()
        self.pilots[worker] = Pilot(self.stage, SERVED[worker])

    # -- the end

    def teardown(self) -> None:
        try:
            if sys.exception() is None:
                self.finish()
        finally:
            for pilot in self.pilots:
                pilot.close()
            for bare in self.bares:
                bare.wire.close()

    def finish(self) -> None:
        """Once nobody disturbs it any more, every job comes to its end."""
        while self.stage.open:
            self.end_transaction(0, commit=True)
        self.time_passes([], [], a_while=True)
        for worker, pilot in enumerate(self.pilots):
            self.pump(worker, hint=False)
            self.check_orphans(pilot)
            self.stop(worker, obeyed=True)
        self.time_passes(ALL, ALL, a_while=True)
        self.reap(None, guarded=True, batch=1_000, leases=[])
        while ready := len(self.ready(TOPICS)):
            self.exchange(0, ready, [], None)
            self.exchange(0, 0, [(Which.ALIVE, pick, "done") for pick in range(ready)], None)
        assert {row.state for row in self.scene.rows.values()} <= TERMINAL
