"""Rules for everything except workers: producers, operators, other transactions and time."""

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
from sqlalchemy_brooq.worker.services.dispatcher import ORPHAN_SEARCH_WINDOW
from tests.protocol.changes import ChangeKind, Row
from tests.protocol.clients import CANCELED, Blocker, EntryPoint, Operation, Spec, cancel_job, enqueue_jobs, lock_rows
from tests.protocol.invariants import Invariants
from tests.protocol.strategies import ALL, COMMIT, EXPIRING_LEASES, PICK, PICKS, SPEC, SPECS


class ClientRules(Invariants):
    def pick(self, picks: Iterable[int], states: Collection[JobState] = frozenset(JobState)) -> list[Row]:
        """Choose among the unlocked jobs in *states*. Low indexes select running jobs."""
        rows = [row for row in self.snapshot.rows.values() if row.state in states and self.snapshot.is_unlocked(row.id)]
        rows.sort(key=lambda row: (row.state != JobState.PROCESSING, row.id))
        return list({n % len(rows): rows[n % len(rows)] for n in picks}.values()) if rows else []

    @initialize(specs=st.lists(SPEC, min_size=4, max_size=10))
    def enqueue_initial_jobs(self, specs: list[Spec]) -> None:
        self.enqueue(EntryPoint.ADD, specs, commit=True)

    @rule(entry_point=st.sampled_from(EntryPoint), specs=SPECS, commit=COMMIT)
    def enqueue(self, entry_point: EntryPoint, specs: list[Spec], commit: bool) -> None:
        specs = [self.without_locked_key(spec) for spec in specs]
        taken = {(row.topic, row.idempotency_key): row.id for row in self.snapshot.rows.values()}
        with Session(self.harness.engine) as session:
            results = enqueue_jobs(entry_point, session, specs)
            session.commit() if commit else session.rollback()

        created = {}
        for spec, result in zip(specs, results, strict=True):
            topic, key, *_ = spec
            existing = taken.get((topic, key)) if key else None
            assert result.created == (existing is None)
            assert existing is None or result.id == existing
            if key:
                taken[topic, key] = result.id
            if result.created:
                created[result.id] = spec
        changes = self.expect(insert=created if commit else ())
        for change in changes[ChangeKind.INSERT]:
            topic, key, priority, delay = created[change.id]
            assert (change.new.topic, change.new.idempotency_key, change.new.priority) == (topic, key, priority)
            assert change.new.available_at == (change.statement_at + delay if delay else change.at)

    def without_locked_key(self, spec: Spec) -> Spec:
        """Remove the idempotency key if its row is locked, because the insert would block."""
        topic, key, priority, delay = spec
        return topic, None if self.is_changing(topic, key) else key, priority, delay

    def is_changing(self, topic: str, key: str | None) -> bool:
        rows = self.snapshot.rows
        return any((rows[id_].topic, rows[id_].idempotency_key) == (topic, key) for id_ in self.snapshot.locked)

    @rule(operation=st.sampled_from(Operation), finished=st.booleans(), pick=PICK, commit=COMMIT)
    def operate(self, operation: Operation, finished: bool, pick: int, commit: bool) -> None:
        for row in self.pick([pick], TERMINAL if finished else frozenset(JobState) - TERMINAL):
            self.apply(operation, row, commit=commit)

    def apply(self, operation: Operation, row: Row, *, commit: bool) -> None:
        with Session(self.harness.engine) as session:
            expected = self.apply_operation(operation, session, row)
            session.commit() if commit else session.rollback()
        self.expect(**expected if commit else {})

    def apply_operation(self, operation: Operation, session: Session, row: Row) -> dict[str, Any]:
        """Apply *operation* to a job, and return the arguments for `expect`."""
        match operation:
            case Operation.DELETE:
                delete = text("DELETE FROM job WHERE id = :id AND state IN ('done','dead','canceled') RETURNING id")
                return {"delete": session.scalars(delete, {"id": row.id}).all()}
            case Operation.REPLAY | Operation.RESTART:
                return {"insert": self.replay_job(session, row, restart=operation is Operation.RESTART)}
        canceled = cancel_job(operation, session, row.id)
        assert canceled == (row.state not in TERMINAL)
        return {"ends": {row.id: CANCELED} if canceled else {}}

    def replay_job(self, session: Session, row: Row, *, restart: bool) -> list[UUID]:
        """A job is copied unless it has a copy, or an unfinished job holds its unique key."""
        key = f"replay:{row.id}"
        others = [other for other in self.snapshot.rows.values() if other.topic == row.topic and other.id != row.id]
        same_key = [other for other in others if row.unique_key and other.unique_key == row.unique_key]
        if self.is_changing(row.topic, key) or any(other.id in self.snapshot.locked for other in same_key):
            return []
        if row.state not in TERMINAL or "payload_cleared" in (row.meta or {}):
            with pytest.raises(brooq.InvalidJob):
                brooq.replay(session, row.id)
            return []
        copies = [other.id for other in others if other.idempotency_key == key]
        existing = copies or [other.id for other in same_key if other.state not in TERMINAL]
        result = brooq.replay(session, row.id, restart=restart)
        assert result.created == (not existing)
        assert result.created or [result.id] == existing
        return [result.id] if result.created else []

    @rule(blocker=st.sampled_from(Blocker), picks=st.lists(PICK, min_size=1, max_size=3), leases=EXPIRING_LEASES)
    @precondition(lambda self: len(self.harness.open) < 3)
    def hold(self, blocker: Blocker, picks: list[int], leases: Iterable[int]) -> None:
        """Expire some leases, then lock rows in a transaction that stays open."""
        self.expire_leases(leases)
        rows = self.pick(picks, frozenset(JobState) if blocker is Blocker.LOCK else frozenset(JobState) - TERMINAL)
        connection = self.harness.engine.connect()
        connection.begin()
        self.harness.open.append(lock_rows(blocker, connection, rows))
        self.expect()

    @rule(pick=PICK, commit=COMMIT)
    @precondition(lambda self: self.harness.open)
    def end_transaction(self, pick: int, commit: bool) -> None:
        pending = self.harness.open.pop(pick % len(self.harness.open))
        pending.end(commit=commit)
        changes = self.observe()
        assert commit or not any(changes.values())
        assert {change.id for change in changes[ChangeKind.REAP]} == (pending.reaps if commit else set())
        self.record(changes, pending.ends, pending.claimer)
        if pending.holder is not None:
            pending.holder.dropped |= {change.key for change in changes[ChangeKind.CLAIM]}

    @rule(leases=EXPIRING_LEASES, scheduled=PICKS, advance_clock=st.booleans())
    def advance_time(self, leases: Iterable[int], scheduled: Iterable[int], advance_clock: bool) -> None:
        """Expire leases, make scheduled jobs due, and optionally advance the workers' clocks."""
        self.expire_leases(leases)
        self.make_due([row.id for row in self.pick(scheduled, CLAIMABLE)])
        self.harness.elapsed += ORPHAN_SEARCH_WINDOW / 4 if advance_clock else 0.0

    def make_due(self, ids: list[UUID]) -> None:
        self.harness.edit("UPDATE job SET available_at = now() WHERE id = ANY(%s) AND available_at > now()", ids)
        self.expect()

    def postpone_waiting_jobs(self) -> list[UUID]:
        """Delay the unlocked jobs that wait for a worker, and return their IDs."""
        ids = [row.id for row in self.pick(ALL, CLAIMABLE)]
        self.harness.edit("UPDATE job SET available_at = now() + interval '1 hour' WHERE id = ANY(%s)", ids)
        self.expect()
        return ids

    @rule(pick=PICK)
    def expire_job(self, pick: int) -> None:
        """Expire a waiting or running job. Only this rule sets ``expires_at``."""
        rows = self.pick([pick], frozenset(JobState) - TERMINAL)
        self.harness.edit("UPDATE job SET expires_at = now() WHERE id = ANY(%s)", [row.id for row in rows])
        self.expect()

    def expire_leases(self, leases: Iterable[int]) -> None:
        expire = "UPDATE job SET locked_until = now() - interval '1 s' WHERE id = ANY(%s)"
        self.harness.edit(expire, [row.id for row in self.pick(leases, {JobState.PROCESSING})])
        self.expect()
