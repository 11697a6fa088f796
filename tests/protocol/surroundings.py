"""What happens around the workers: producers hand jobs in, operators change them, strangers hold rows, and time
passes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any
from uuid import UUID

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule
from sqlalchemy import text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.states import CLAIMABLE, TERMINAL, JobState
from sqlalchemy_brooq.worker.dispatcher import ORPHAN_SEARCH_WINDOW
from tests.protocol.choices import (
    COMMIT,
    LEASES,
    PICK,
    PICKS,
    SPEC,
    SPECS,
)
from tests.protocol.moves import Kind, Row
from tests.protocol.outsiders import CANCELED, Door, Operation, Spec, Stranger, called_off, handed_in, held_by
from tests.protocol.promises import Witness


class Surroundings(Witness):
    """All that a worker has no part in."""

    def pick(self, picks: Iterable[int], states: Collection[JobState] = frozenset(JobState)) -> list[Row]:
        """Return jobs in one of *states* that nobody has locked; the first ones are those that are held."""
        rows = [row for row in self.scene.rows.values() if row.state in states and self.scene.is_free(row.id)]
        rows.sort(key=lambda row: (row.state != JobState.PROCESSING, row.id))
        return list({n % len(rows): rows[n % len(rows)] for n in picks}.values()) if rows else []

    # -- producers

    @initialize(specs=st.lists(SPEC, min_size=4, max_size=10))
    def begin(self, specs: list[Spec]) -> None:
        self.enqueue(Door.ADD, specs, commit=True)

    @rule(entry_point=st.sampled_from(Door), specs=SPECS, commit=COMMIT)
    def enqueue(self, entry_point: Door, specs: list[Spec], commit: bool) -> None:
        specs = [self.unlocked(spec) for spec in specs]
        taken = {(row.topic, row.idempotency_key): row.id for row in self.scene.rows.values()}
        with Session(self.stage.engine) as session:
            answers = handed_in(entry_point, session, specs)
            session.commit() if commit else session.rollback()

        created = {}
        for spec, answer in zip(specs, answers, strict=True):
            topic, key, *_ = spec
            there = taken.get((topic, key)) if key else None
            assert answer.created == (there is None)
            assert there is None or answer.id == there
            if key:
                taken[topic, key] = answer.id
            if answer.created:
                created[answer.id] = spec
        moves = self.expect(insert=created if commit else ())
        for move in moves[Kind.INSERT]:
            topic, key, priority, delay = created[move.id]
            assert (move.new.topic, move.new.idempotency_key, move.new.priority) == (topic, key, priority)
            assert move.new.available_at == move.at + delay

    def unlocked(self, spec: Spec) -> Spec:
        """Return *spec* without its key if somebody is changing the row that has it: that is waited for."""
        topic, key, priority, delay = spec
        return topic, None if self.is_changing(topic, key) else key, priority, delay

    def is_changing(self, topic: str, key: str | None) -> bool:
        rows = self.scene.rows
        return any((rows[id_].topic, rows[id_].idempotency_key) == (topic, key) for id_ in self.scene.locked)

    @rule(operation=st.sampled_from(Operation), over=st.booleans(), pick=PICK, commit=COMMIT)
    def operate(self, operation: Operation, over: bool, pick: int, commit: bool) -> None:
        for row in self.pick([pick], TERMINAL if over else frozenset(JobState) - TERMINAL):
            with Session(self.stage.engine) as session:
                expected = self.operated(operation, session, row)
                session.commit() if commit else session.rollback()
            self.expect(**expected if commit else {})

    def operated(self, operation: Operation, session: Session, row: Row) -> dict[str, Any]:
        """Do something to a job, and return the moves to expect."""
        match operation:
            case Operation.DELETE:
                delete = text("DELETE FROM job WHERE id = :id AND state IN ('done','dead','canceled') RETURNING id")
                return {"delete": session.scalars(delete, {"id": row.id}).all()}
            case Operation.REPLAY:
                return {"insert": self.replayed(session, row)}
        canceled = called_off(operation, session, row.id)
        assert canceled == (row.state not in TERMINAL)
        return {"ends": {row.id: CANCELED} if canceled else {}}

    def replayed(self, session: Session, row: Row) -> list[UUID]:
        key = f"replay:{row.id}"
        if self.is_changing(row.topic, key):
            return []
        if row.state not in TERMINAL:
            with pytest.raises(brooq.InvalidJob):
                brooq.replay(session, row.id)
            return []
        there = [one.id for one in self.scene.rows.values() if (one.topic, one.idempotency_key) == (row.topic, key)]
        answer = brooq.replay(session, row.id)
        assert answer.created == (not there)
        assert answer.created or [answer.id] == there
        return [answer.id] if answer.created else []

    # -- strangers, and time

    @rule(stranger=st.sampled_from(Stranger), picks=st.lists(PICK, min_size=1, max_size=3), leases=LEASES)
    @precondition(lambda self: len(self.stage.open) < 3)
    def hold(self, stranger: Stranger, picks: list[int], leases: Iterable[int]) -> None:
        """Begin a transaction that locks rows, some of whose leases have run out, and leave it open."""
        self.run_out(leases)
        rows = self.pick(picks, frozenset(JobState) if stranger is Stranger.LOCK else frozenset(JobState) - TERMINAL)
        connection = self.stage.engine.connect()
        connection.begin()
        self.stage.open.append(held_by(stranger, connection, rows))
        self.expect()

    @rule(pick=PICK, commit=COMMIT)
    @precondition(lambda self: self.stage.open)
    def end_transaction(self, pick: int, commit: bool) -> None:
        pending = self.stage.open.pop(pick % len(self.stage.open))
        pending.end(commit=commit)
        moves = self.look()
        assert commit or not any(moves.values())
        assert {move.id for move in moves[Kind.REAP]} == (pending.reaps if commit else set())
        self.account(moves, pending.ends, pending.claimer)
        if pending.holder is not None:
            pending.holder.dropped |= {move.key for move in moves[Kind.CLAIM]}

    @rule(leases=LEASES, scheduled=PICKS, a_while=st.booleans())
    def time_passes(self, leases: Iterable[int], scheduled: Iterable[int], a_while: bool) -> None:
        """Let leases run out, let jobs fall due, and let the workers' own clocks go on."""
        self.run_out(leases)
        due = "UPDATE job SET available_at = now() WHERE id = ANY(%s) AND available_at > now()"
        self.stage.edit(due, [row.id for row in self.pick(scheduled, CLAIMABLE)])
        self.stage.ahead += ORPHAN_SEARCH_WINDOW / 4 if a_while else 0.0
        self.expect()

    def run_out(self, leases: Iterable[int]) -> None:
        past = "UPDATE job SET locked_until = now() - interval '1 s' WHERE id = ANY(%s)"
        self.stage.edit(past, [row.id for row in self.pick(leases, {JobState.PROCESSING})])
        self.expect()
