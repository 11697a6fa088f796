"""The invariants for each change, each row, the result of each claim and each worker's bookkeeping."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from hypothesis.stateful import RuleBasedStateMachine, invariant

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.states import CLAIMABLE, TERMINAL, TRANSITIONS, Event, JobState
from sqlalchemy_brooq.worker.services.dispatcher import ORPHAN_SEARCH_WINDOW
from tests.protocol.changes import Change, ChangeKind, Key, Row
from tests.protocol.harness import Harness
from tests.protocol.workers import LEASE, MAX_REQUEUES, SteppedWorker

MUTABLE_COLUMNS: Final[Mapping[Event, frozenset[str]]] = {
    Event.CLAIMED: frozenset({"attempts", "claimed_at", "locked_by", "locked_until", "receiving"}),
    Event.DONE: frozenset({"result", "payload", "meta", "progress"}),
    Event.FAILED: frozenset({"attempts", "available_at", "locked_by", "locked_until", "last_error", "errors"}),
    Event.DEAD: frozenset({"attempts", "last_error", "errors", "meta"}),
    Event.CANCELED: frozenset({"last_error"}),
    Event.REQUEUED: frozenset(
        {"attempts", "requeues", "available_at", "locked_by", "locked_until", "progress", "receiving"}
    ),
}
"""The columns that each event may change, in addition to ``state`` and ``updated_at``."""


@dataclass
class JobCounters:
    claims: int = 0
    refunds: int = 0
    reaps: int = 0


def check_change(change: Change) -> None:
    """A change is a valid transition and modifies only the allowed columns."""
    old, new = change.old, change.new
    if change.kind is ChangeKind.DELETE:
        assert old.state in TERMINAL
        return
    if change.kind is ChangeKind.INSERT:
        assert (new.state, new.attempts, new.requeues) == (JobState.PENDING, 0, 0)
        assert not any((new.claimed_at, new.locked_by, new.locked_until, new.last_error, new.result))
        return
    if change.kind is ChangeKind.HOOK:
        assert (change.changed(), old.hook_id) == ({"hook_id"}, None)
        assert old.on_failure
        assert old.state != JobState.DONE
        return
    if change.kind is ChangeKind.PROGRESS:
        assert change.changed() <= {"attempts", "requeues", "updated_at"}
        assert (new.attempts, new.requeues) == (1, 0)
        return
    if change.kind is ChangeKind.WAKE:
        assert change.changed() <= {"available_at", "receiving", "updated_at"}
        assert change.at <= new.available_at <= change.statement_at < old.available_at
        return
    assert new.updated_at in (change.at, change.statement_at)
    if change.kind is ChangeKind.RENEWAL:
        assert change.changed() <= {"locked_until", "updated_at"}
        assert old.state == JobState.PROCESSING
        assert old.locked_until >= change.at  # an expired lease is never renewed
        assert new.locked_until == change.at + LEASE
        return
    sources, _ = TRANSITIONS[change.event]
    assert old.state in sources
    assert change.changed() <= MUTABLE_COLUMNS[change.event] | {"state", "updated_at"}
    if change.event in (Event.FAILED, Event.DEAD):  # exactly one entry per failure, even if a response is lost
        *earlier, entry = new.errors
        attempt = new.attempts if change.event is Event.DEAD else old.attempts  # see check_outcome()
        assert earlier == (old.errors or [])[-9:]
        assert (entry["attempt"], entry["worker"], entry["error"]) == (attempt, old.locked_by, new.last_error)


def check_claim(change: Change) -> None:
    old, new = change.old, change.new
    assert new.attempts == old.attempts + 1
    assert old.available_at <= change.at <= new.claimed_at
    assert old.expires_at is None or change.at < old.expires_at
    assert old.claimed_at is None or old.claimed_at < new.claimed_at
    assert new.locked_until == change.at + LEASE


def check_outcome(change: Change, outcome: Outcome) -> None:
    """A change writes exactly *outcome*."""
    old, new = change.old, change.new
    assert new.state == outcome.state
    if outcome.next_batch:
        assert (new.attempts, new.requeues, new.available_at) == (0, 0, change.statement_at)
    else:
        assert new.attempts == max((outcome.attempt or old.attempts) - outcome.refund, 0)
        assert new.requeues == old.requeues
        assert new.available_at == (old.available_at if outcome.delay is None else change.at + outcome.delay)
    if old.state == JobState.PROCESSING:
        assert tuple(new.receiving or ()) == outcome.receiving
    assert new.progress == (outcome.progress._asdict() if outcome.progress else old.progress)
    flags = {
        "payload_cleared": outcome.clear_payload,
        "result_dropped": outcome.result_dropped,
        "ended_by_step": outcome.ended_by_step,
    }
    added = {name: True for name, is_set in flags.items() if is_set}
    assert new.payload == ({} if outcome.clear_payload else old.payload)
    assert new.meta == ((old.meta or {}) | added if added else old.meta)
    assert new.last_error == (outcome.error or old.last_error)
    assert new.result == ({"n": 1} if outcome.result else old.result)


def check_reap(change: Change) -> None:
    """An expired lease counts as a requeue, or makes the job dead if that would exceed ``max_requeues``."""
    old, new = change.old, change.new
    assert old.locked_until < change.at
    assert new.attempts == old.attempts
    if new.state == JobState.DEAD:
        assert new.requeues == old.requeues >= MAX_REQUEUES[old.topic]  # other reapers may exceed the limit
        assert new.last_error == f"lease expired {old.requeues + 1} times"
    else:
        assert new.requeues == old.requeues + 1
        earliest = max(change.at, old.available_at)  # a Celery task may have stored the time of its retry
        assert earliest <= new.available_at <= max(earliest, change.at + timedelta(hours=1 if old.requeues else 0))


def check_row(row: Row) -> None:
    """A row's columns are consistent with its state."""
    lease = (row.locked_by, row.locked_until, row.claimed_at)
    assert 0 <= row.requeues <= row.attempts
    match row.state:
        case JobState.PROCESSING:
            assert None not in lease
            assert row.attempts >= 1
        case JobState.PENDING:
            assert lease[:2] == (None, None)
        case JobState.FAILED:
            assert lease[:2] == (None, None)
            assert row.claimed_at
            assert row.last_error
        case JobState.DONE:
            assert None not in lease  # kept as a trace
            assert row.attempts >= 1
        case JobState.DEAD:
            assert row.last_error


def check_claim_order(taken: Collection[Row], ready: Collection[Row], want: int) -> None:
    """A claim takes as many jobs as it can: highest priority first, then oldest first within a topic."""
    assert len(taken) == min(want, len(ready))
    left = [row for row in ready if row.id not in {other.id for other in taken}]
    if taken and left:
        assert min(row.priority for row in taken) >= max(row.priority for row in left)
    for row in left:
        same = [other for other in taken if (other.topic, other.priority) == (row.topic, row.priority)]
        assert all((other.available_at, other.id) < (row.available_at, row.id) for other in same)


def running_order(row: Any) -> tuple[int, datetime, UUID]:
    return -row.priority, row.available_at, row.id


def check_returned_claims(claims: Sequence[Claim], changes: Sequence[Change], worker_name: str) -> None:
    """The worker receives every job that it claimed, in execution order."""
    rows = {change.id: change.new for change in changes}
    assert [claim.id for claim in claims] == [row.id for row in sorted(rows.values(), key=running_order)]
    for claim in claims:
        row = rows[claim.id]
        assert claim.attempt == row.attempts
        assert claim.lease == (worker_name, row.locked_until) == (row.locked_by, row.locked_until)
        for name in ("topic", "payload", "requeues", "priority", "created_at", "available_at", "claimed_at"):
            assert getattr(claim, name) == getattr(row, name)


class Invariants(RuleBasedStateMachine):
    """Observes all changes and checks the invariants. Subclasses add the rules."""

    def __init__(self, harness: Harness, workers: Sequence[SteppedWorker]) -> None:
        super().__init__()
        self.harness = harness
        self.snapshot, _ = harness.observe()
        self.workers = [*workers]
        self.stopped_workers: list[SteppedWorker] = []
        self.counters: defaultdict[UUID, JobCounters] = defaultdict(JobCounters)
        #: The state in which each finished attempt left its job.
        self.final_states: dict[Key, JobState] = {}
        self.deleted: set[UUID] = set()

    def observe(self) -> dict[ChangeKind, list[Change]]:
        """Refresh the snapshot, and check and return the new changes."""
        self.snapshot, changes = self.harness.observe()
        by_kind: dict[ChangeKind, list[Change]] = {kind: [] for kind in ChangeKind}
        for change in changes:
            if change.kind is not ChangeKind.MARK:  # which is defined by the columns that it changes
                check_change(change)
            by_kind[change.kind].append(change)
        self.deleted |= {change.id for change in by_kind[ChangeKind.DELETE]}
        return by_kind

    def expect(
        self,
        *,
        ends: Mapping[UUID, Outcome] | None = None,
        claimer: str | None = None,
        reaps: Collection[UUID] = (),
        **others: Collection[UUID],
    ) -> dict[ChangeKind, list[Change]]:
        """Assert that exactly these changes occurred. The caller checks the number of claims."""
        changes = self.observe()
        assert {change.id for change in changes[ChangeKind.END]} == set(ends or {})
        assert {change.id for change in changes[ChangeKind.REAP]} == set(reaps)
        for kind in set(ChangeKind) - {ChangeKind.CLAIM, ChangeKind.END, ChangeKind.REAP}:
            assert {change.id for change in changes[kind]} == set(others.get(kind.name.lower(), ()))
        self.record(changes, lambda change: (ends or {})[change.id], claimer)
        return changes

    def record(
        self,
        changes: Mapping[ChangeKind, Sequence[Change]],
        outcome: Callable[[Change], Outcome | None],
        claimer: str | None,
    ) -> None:
        """Check claims, outcomes and reaps, and update the counters."""
        for change in changes[ChangeKind.CLAIM]:
            check_claim(change)
            assert change.new.locked_by == claimer
            self.counters[change.id].claims += 1
        for change in changes[ChangeKind.PROGRESS]:
            self.counters[change.id] = JobCounters(claims=1)
        for change in changes[ChangeKind.REAP]:
            check_reap(change)
            self.counters[change.id].reaps += change.new.state != JobState.DEAD
            self.record_end(change)
        for change in changes[ChangeKind.END]:
            written = outcome(change)
            assert written is not None
            check_outcome(change, written)
            self.counters[change.id].refunds += written.refund
            if written.attempt:
                self.counters[change.id].claims += written.attempt - change.old.attempts
            if written.next_batch:
                del self.counters[change.id]
            self.record_end(change)

    def record_end(self, change: Change) -> None:
        if change.old.state == JobState.PROCESSING:
            assert change.key not in self.final_states  # the outcome is written once
            self.final_states[change.key] = JobState(change.new.state)

    def ready(self, topics: Collection[str]) -> list[Row]:
        """Return the claimable jobs of *topics*."""
        return [
            row
            for row in self.snapshot.rows.values()
            if row.state in CLAIMABLE
            and row.topic in topics
            and not row.expires_at
            and row.available_at <= self.snapshot.now
            and self.snapshot.is_unlocked(row.id)
        ]

    def check_reported_outcomes(self, worker: SteppedWorker) -> None:
        """Outcomes reported as settled were written, and those reported as lost were not."""
        for claim, outcome in worker.reporter.entries[worker.counted :]:
            key = (claim.id, claim.claimed_at)
            row = self.snapshot.rows.get(claim.id)
            state = row.state if row is not None and row.claimed_at == claim.claimed_at else None
            if outcome is None:
                assert state not in worker.maybe_written[key]
                is_held = row is not None and state == JobState.PROCESSING and row.locked_until >= self.snapshot.now
                assert not is_held or key in worker.dropped
            elif self.final_states[key] != outcome.state:
                # The job was requeued and then reached the same state, which the row cannot distinguish.
                assert self.final_states[key] is JobState.PENDING
                assert state == outcome.state
                assert state in worker.maybe_written[key] | worker.uncertain[key]
        worker.counted = len(worker.reporter.entries)

    def check_orphans(self, worker: SteppedWorker, unresponsive: Collection[Key] = ()) -> None:
        """Jobs from a lost claim response were released, unless their lease has expired."""
        if not worker.lost_at or self.harness.clock() >= worker.lost_at + ORPHAN_SEARCH_WINDOW:
            return
        rows = [row for row in self.snapshot.rows.values() if (row.state, row.locked_by) == ("processing", worker.name)]
        alive = {(row.id, row.claimed_at) for row in rows if row.locked_until >= self.snapshot.now}
        assert alive <= worker.known().keys() | set(unresponsive)

    @invariant()
    def check_all(self) -> None:
        self.check_rows()
        self.check_effects_match_outcomes()
        self.check_held_jobs_are_tracked()
        self.check_attempts_reported_once()

    def check_rows(self) -> None:
        keys = Counter((row.topic, row.idempotency_key) for row in self.snapshot.rows.values() if row.idempotency_key)
        assert not [key for key, count in keys.items() if count > 1]
        for id_, row in self.snapshot.rows.items():
            check_row(row)
            counters = self.counters[id_]
            assert (row.attempts, row.requeues) == (counters.claims - counters.refunds, counters.reaps)

    def check_effects_match_outcomes(self) -> None:
        """Transactional effects and chained jobs exist if and only if their attempt is done."""
        workers = [*self.workers, *self.stopped_workers]
        attempted = {key for worker in workers for key in worker.effects}
        done = {key for key in attempted if self.final_states.get(key) is JobState.DONE}
        assert Counter(self.snapshot.probes) == Counter(done)
        existing = self.snapshot.rows.keys() | self.deleted
        for worker in workers:
            for key, chained in worker.chains.items():
                is_done = self.final_states.get(key) is JobState.DONE
                assert [id_ in existing for id_ in chained] == [
                    is_done and bool(job.created) for job in chained.values()
                ]

    def check_held_jobs_are_tracked(self) -> None:
        for worker in self.workers:
            known = worker.known().keys() | worker.dropped
            for row in self.snapshot.rows.values():
                holds = row.state == JobState.PROCESSING and row.locked_by == worker.name
                assert not holds or row.locked_until < self.snapshot.now or (row.id, row.claimed_at) in known

    def check_attempts_reported_once(self) -> None:
        for worker in self.workers:
            keys = Counter((claim.id, claim.claimed_at) for claim, _ in worker.reporter.entries)
            assert set(keys.values()) <= {1}
