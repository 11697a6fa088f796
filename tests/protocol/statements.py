"""The engine's statements, one at a time: those of two workers that are nothing else, of reapers, and of retention."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from uuid import UUID

from hypothesis import strategies as st
from hypothesis.stateful import rule

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import TERMINAL, JobState, Outcome
from sqlalchemy_brooq.worker.store import ClaimStatus, Settlement
from tests.protocol.choices import (
    CHOICES,
    LEASES,
    OUTCOMES,
    PICKS,
    RARE_FAULT,
    RELEASED,
    SETTLES,
    WORKER,
    Which,
)
from tests.protocol.moves import Kind, Row, Scene
from tests.protocol.promises import check_answer, check_choice
from tests.protocol.stage import Pending, Stage
from tests.protocol.surroundings import Surroundings
from tests.protocol.wires import AnswerLost, Fault, Wire
from tests.protocol.workers import (
    GUARD,
    RETENTION,
    TOPICS,
    Bare,
    Pilot,
)


class Statements(Surroundings):
    """Two workers without threads, handlers or a memory; reapers and retention."""

    def __init__(self, stage: Stage, pilots: Sequence[Pilot]) -> None:
        super().__init__(stage, pilots)
        self.bares = [Bare(stage, f"bare{n}") for n in range(2)]
        self.claims: list[Claim] = []
        """All that anybody was told of."""

    @rule(worker=WORKER, want=st.integers(0, 4), settles=SETTLES, fault=RARE_FAULT)
    def exchange(self, worker: int, want: int, settles: list[tuple[Which, int, str]], fault: Fault | None) -> None:
        """Settle any claims that anybody ever had, with any outcomes, as one of two workers; and claim."""
        bare = self.bares[worker]
        settlements = [Settlement(claim, OUTCOMES[name]) for claim, name in self.chosen(bare, settles)]
        ends = {
            claim.id: outcome
            for claim, outcome in settlements
            if self.scene.lives(claim, bare.name) and self.scene.is_free(claim.id)
        }
        scene, ready = self.scene, self.ready(TOPICS)
        if not (want or settlements):
            return
        request = bare.turns.request(want) if want else None
        with bare.wire.losing(fault):
            try:
                answer = bare.store.settle_and_claim(settlements, request)
            except AnswerLost:
                self.answer_lost(bare.wire, fault, ends, bare.name)
                return
        claims = list(answer.claims)
        if request is not None:
            bare.turns.record(request, claims)
        moves = self.expect(ends=ends, claimer=bare.name)
        check_choice([move.old for move in moves[Kind.CLAIM]], ready, want)
        check_answer(claims, moves[Kind.CLAIM], bare.name)
        self.claims += claims
        unwritten = [settlements[place].claim for place in answer.unwritten]
        assert {claim.id for claim, _ in settlements if claim not in unwritten} == ends.keys()
        assert bare.store.claim_statuses(unwritten) == [
            fate(claim, scene, self.scene, bare.name) for claim in unwritten
        ]

    def chosen(self, bare: Bare, choices: Iterable[tuple[Which, int, Any]]) -> list[tuple[Claim, Any]]:
        """Return different claims, each with what was chosen for it, in the order in which rows are locked."""
        alive = [claim for claim in self.claims if self.scene.lives(claim, bare.name)]
        jobs = {claim.id for claim in alive}
        stale = [claim for claim in self.claims if claim.id in jobs and claim not in alive]
        others = [claim for claim in self.claims if self.scene.lives(claim, claim.lease.worker) and claim not in alive]
        from_which = {Which.ALIVE: alive, Which.STALE: stale, Which.OTHERS: others, Which.ANY: self.claims}
        found: dict[Claim, Any] = {}
        for which, pick, choice in choices:
            if claims := from_which[which]:
                found[claims[-1 - pick % len(claims)]] = choice  # the younger ones first
        return sorted(found.items(), key=lambda pair: (pair[0].id, pair[0].claimed_at))

    def answer_lost(self, wire: Wire, fault: Fault | None, ends: Mapping[UUID, Outcome], claimer: str) -> None:
        """Check what a statement did whose answer its worker didn't get."""
        if wire.late is not None:
            self.stage.open.append(Pending(wire.late, lambda move: ends.get(move.id), claimer))
        moves = self.expect(ends=ends if fault is Fault.AFTER else {}, claimer=claimer)
        assert fault is Fault.AFTER or not moves[Kind.CLAIM]

    @rule(worker=WORKER, choices=CHOICES, leases=LEASES, releases=st.booleans())
    def keep(self, worker: int, choices: list[tuple[Which, int, None]], leases: Iterable[int], releases: bool) -> None:
        """Renew some leases, after others have run out, and perhaps give back what the worker holds beside them."""
        self.run_out(leases)
        claims = [claim for claim, _ in self.chosen(self.bares[worker], choices)]
        self.renew(self.bares[worker], claims)
        if releases:
            self.release(self.bares[worker], claims)

    def renew(self, bare: Bare, claims: list[Claim]) -> None:
        scene = self.scene
        held = [scene.lives(claim, bare.name) and scene.rows[claim.id].locked_until >= scene.now for claim in claims]
        due = [is_held and scene.is_free(claim.id) for claim, is_held in zip(claims, held, strict=True)]

        answer = bare.beat.renew(claims)

        assert bare.beat.still_held(claims) == held
        moves = self.expect(renewal={claim.id for claim, is_due in zip(claims, due, strict=True) if is_due})
        until = {move.id: move.new.locked_until for move in moves[Kind.RENEWAL]}
        assert answer == [until[claim.id] if is_due else None for claim, is_due in zip(claims, due, strict=True)]

    def release(self, bare: Bare, known: list[Claim]) -> None:
        keys = {(claim.id, claim.claimed_at) for claim in known}
        ends = {
            row.id: RELEASED
            for row in self.scene.rows.values()
            if row.state == JobState.PROCESSING
            and row.locked_until >= self.scene.now
            and row.locked_by == bare.name
            and (row.id, row.claimed_at) not in keys
            and self.scene.is_free(row.id)
        }
        assert {job.id for job in bare.store.release(known)} == ends.keys()
        self.expect(ends=ends)

    # -- reapers

    @rule(who=st.sampled_from([0, 1, None]), guarded=st.booleans(), batch=st.integers(1, 5), leases=LEASES)
    def reap(self, who: int | None, guarded: bool, batch: int, leases: Iterable[int]) -> None:
        """Let leases run out, and the reaper of a whole worker make a round, or one by itself."""
        self.run_out(leases)
        if who is not None:
            pilot, expired = self.pilots[who], self.expired()
            assert pilot.round("reaper")
            self.check_reaped(None, expired, pilot.guards)
            return
        expired, guards = self.expired()[:batch], GUARD if guarded else {}
        jobs = self.bares[0].store.reap(guards, batch)
        self.check_reaped({job.id: job.state for job in jobs}, expired, guards)

    def expired(self) -> list[Row]:
        rows = [
            row
            for row in self.scene.rows.values()
            if row.state == JobState.PROCESSING and row.locked_until < self.scene.now and self.scene.is_free(row.id)
        ]
        return sorted(rows, key=lambda row: (row.locked_until, row.id))

    def check_reaped(
        self, answer: Mapping[UUID, str] | None, expired: Sequence[Row], guards: Mapping[str, int]
    ) -> None:
        moves = self.expect(reaps=[row.id for row in expired])
        dead = {row.id for row in expired if row.topic in guards and row.requeues >= guards[row.topic]}
        found = {move.id: move.new.state for move in moves[Kind.REAP]}
        assert {id_ for id_, state in found.items() if state == JobState.DEAD} == dead
        assert answer is None or answer == found

    # -- retention

    @rule(worker=WORKER, picks=PICKS)
    def retain(self, worker: int, picks: list[int]) -> None:
        """Let jobs grow old, and the retention of a whole worker make a round: it deletes the terminal ones."""
        old = "UPDATE job SET updated_at = now() - %s - interval '1 s' WHERE id = ANY(%s)"
        self.stage.edit(old, RETENTION, [row.id for row in self.pick(picks)])
        self.expect()
        rows = self.scene.rows.values()
        due = {row.id for row in rows if row.state in TERMINAL and row.updated_at < self.scene.now - RETENTION}
        assert self.pilots[worker].round("retention")
        self.expect(delete=due - self.scene.locked)


def fate(claim: Claim, before: Scene, after: Scene, worker: str) -> ClaimStatus:
    """Return what a worker is to be told of an outcome that was not written."""
    row = after.rows.get(claim.id)
    same = row is not None and row.claimed_at == claim.claimed_at
    return ClaimStatus(before.lives(claim, worker), JobState(row.state) if row and same else None)
