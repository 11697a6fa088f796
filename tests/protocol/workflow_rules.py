"""The state machine with unique keys, batches, messages, retries, failure hooks and returned prefetched jobs."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final
from unittest.mock import patch
from uuid import UUID

from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule
from sqlalchemy import Column, Integer, MetaData, Table, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.models.outcomes import JOB_EXPIRED, NEXT_BATCH, SUCCESS
from sqlalchemy_brooq.states import CLAIMABLE, TERMINAL, Event, JobState, Progress
from sqlalchemy_brooq.worker.execution.attempt import Attempt
from tests.protocol.changes import Change, ChangeKind, Row, key_of, needs_hook
from tests.protocol.clients import EntryPoint, Operation, enqueue_objects
from tests.protocol.faults import Fault
from tests.protocol.harness import Harness, OpenTransaction
from tests.protocol.strategies import (
    ALL,
    COMMIT,
    IMMEDIATE_FAULTS,
    PICK,
    RELEASED,
    SENDER,
    WORKER,
    Obstacle,
    Sender,
    Shutdown,
)
from tests.protocol.worker_rules import QueueModel
from tests.protocol.workers import REGULAR, TOPICS, TRANSACTIONAL, Action, SteppedWorker

ITEM: Final = Table("item", MetaData(), Column("id", Integer, primary_key=True))
ITEM_COUNT, BATCH_SIZE = 5, 2
MESSAGE: Final = "approval"
TIMED_OUT: Final = "timed out"
"""Stands for the value of a message whose wait has timed out."""
EXPIRED: Final = replace(JOB_EXPIRED, refund=False)

UNIQUE_SPECS = st.lists(st.tuples(st.sampled_from(TOPICS), st.sampled_from(["u1", "u2"])), min_size=1, max_size=4)
ENTRY_POINT = st.sampled_from([each for each in EntryPoint if each is not EntryPoint.SQL])
IMMEDIATE_FAULT = st.sampled_from([None, None, *IMMEDIATE_FAULTS])
BATCH_STEPS = st.lists(st.tuples(st.sampled_from([False, False, True]), IMMEDIATE_FAULT), min_size=1, max_size=4)
"""For each batch, whether it loses its lease, and the fault that hits its commit."""


class WorkflowModel(QueueModel):
    def __init__(self, harness: Harness) -> None:
        super().__init__(harness)
        #: How many items each job has passed, including those of the job that it replays.
        self.cursors: Counter[UUID] = Counter()
        self.visits: Counter[tuple[UUID, int]] = Counter()
        #: The committed message of each job.
        self.messages: dict[UUID, str] = {}
        self.senders: dict[UUID, OpenTransaction] = {}
        #: The failed job of each hook.
        self.hooks: dict[UUID, UUID] = {}

    def add(self, jobs: Sequence[brooq.Job]) -> None:
        with self.harness.engine.begin() as connection:
            brooq.enqueue_many(connection, jobs)
        self.expect(insert=[job.id for job in jobs])

    def start(self, index: int, topic: str) -> Attempt | None:
        if not self.ready([topic]):
            self.add([brooq.Job(topic, priority=2, on_failure=REGULAR)])
        return self.find_running(index, topic)

    @initialize(specs=UNIQUE_SPECS, steps=BATCH_STEPS, position=st.integers(0, 2), sender=SENDER)
    def use_every_feature(
        self, specs: list[tuple[str, str]], steps: list[tuple[bool, Fault | None]], position: int, sender: Sender
    ) -> None:
        """Hypothesis disables most rules in each example, so a few examples could miss a feature."""
        for expire in (False, True):
            self.enqueue_unique(EntryPoint.ADD, specs, commit=True, expire=expire)
        self.run_batches(steps, replays=True)
        self.run_batches([(False, None)], replays=False)
        self.run_retention(0, list(ALL))
        self.add([delayed := brooq.Job(REGULAR, delay="1h")])
        self.send(delayed.id, Sender.COMMITS)  # which must not end its delay
        self.wait_for_message(1, position, sender, times_out=False)
        self.retry_all()
        self.return_prefetched(1)
        self.restart(1, Shutdown.EXITS, [], None)
        for obstacle in (None, Obstacle.OVERRIDE):
            self.notify_idle_worker(REGULAR, obstacle, None)

    # Unique keys

    @rule(entry_point=ENTRY_POINT, specs=UNIQUE_SPECS, commit=COMMIT, expire=st.booleans())
    def enqueue_unique(self, entry_point: EntryPoint, specs: list[tuple[str, str]], commit: bool, expire: bool) -> None:
        """A job is dropped if and only if one with its key is running, or is waiting and has not expired."""
        ids = [row.id for row in self.pick(ALL, frozenset(JobState) - TERMINAL) if expire and row.unique_key == "u1"]
        self.harness.edit("UPDATE job SET expires_at = now() WHERE id = ANY(%s)", ids)
        self.expect()
        rows = self.snapshot.rows.values()
        locked = {(row.topic, row.unique_key) for row in rows if not self.snapshot.is_unlocked(row.id)}
        specs = [spec for spec in specs if spec not in locked]  # the insert could block
        holders = [row for row in rows if (row.topic, row.unique_key) in specs and row.state not in TERMINAL]
        expired = {row.id: EXPIRED for row in holders if row.expires_at and row.state in CLAIMABLE}
        taken = {(row.topic, row.unique_key): row.id for row in holders if row.id not in expired}
        jobs = [brooq.Job(topic, {"key": key}, unique_key=key, on_failure=REGULAR) for topic, key in specs]
        with Session(self.harness.engine) as session:
            results = enqueue_objects(entry_point, session, jobs)
            session.commit() if commit else session.rollback()

        for spec, result in zip(specs, results, strict=True):
            assert result.created == (spec not in taken)
            assert result.id == taken.setdefault(spec, result.id)
        created = [result.id for result in results if result.created]
        self.expect(insert=created if commit else (), ends=expired if commit else {})

    @invariant()
    def check_unique_keys(self) -> None:
        unfinished = [row for row in self.snapshot.rows.values() if row.state not in TERMINAL]
        assert set(Counter((row.topic, row.unique_key) for row in unfinished if row.unique_key).values()) <= {1}

    # Batches

    @rule(steps=BATCH_STEPS, replays=st.booleans())
    def run_batches(self, steps: list[tuple[bool, Fault | None]], replays: bool) -> None:
        """Run some batches, and optionally cancel and replay the last job."""
        job_id = None
        for loses_lease, fault in steps:
            if (attempt := self.start(0, TRANSACTIONAL)) is None:
                break
            job_id = attempt.claim.id
            if loses_lease:
                self.harness.edit("UPDATE job SET locked_until = now() - interval '1 s' WHERE id = %s", job_id)
                self.expect()
                self.reap(None, guarded=False, batch=1_000, leases=[])
            self.run_batch(self.workers[0], attempt, fault)
        if replays and job_id and self.snapshot.is_unlocked(job_id):
            self.apply(Operation.CANCEL, self.snapshot.rows[job_id], commit=True)
            self.apply(Operation.REPLAY, self.snapshot.rows[job_id], commit=True)

    def run_batch(self, worker: SteppedWorker, attempt: Attempt, fault: Fault | None) -> None:
        """The writes of a batch, its cursor and its outcome commit together or not at all."""
        job_id = attempt.claim.id
        commits = self.snapshot.is_held(attempt.claim, worker.name) and fault is not Fault.BEFORE
        self.harness.commit_fault = fault
        worker.run_script(attempt, visit_items)
        ends = {}
        if commits:
            items = range(1, ITEM_COUNT + 1)[self.cursors[job_id] :][:BATCH_SIZE]
            self.visits.update((job_id, item) for item in items)
            self.cursors[job_id] += len(items)
            outcome = NEXT_BATCH if self.cursors[job_id] < ITEM_COUNT else SUCCESS
            ends[job_id] = replace(outcome, progress=Progress(self.cursors[job_id], None, None))
            if fault is not None:
                worker.maybe_written[key_of(attempt)].add(outcome.state)
        self.expect(ends=ends)
        self.check_reported_outcomes(worker)

    def replay_job(self, session: Session, row: Row, *, restart: bool) -> list[UUID]:
        if row.id in self.hooks:  # its replay would be blocked, and the model has no dependencies
            return []
        if row.id in self.messages or self.is_being_sent(row.id):  # the messages of replays are in step_rules
            return []
        copies = super().replay_job(session, row, restart=restart)
        if row.state != JobState.DONE and not restart:
            self.cursors.update(dict.fromkeys(copies, self.cursors[row.id]))
        return copies

    @invariant()
    def check_visits(self) -> None:
        assert Counter(self.harness.query("SELECT * FROM visit")) == self.visits

    # Messages

    @rule(index=WORKER, position=st.integers(0, 2), sender=SENDER, times_out=st.booleans())
    def wait_for_message(self, index: int, position: int, sender: Sender, times_out: bool) -> None:
        """Send a message before a job asks for it, before its outcome is written, or afterwards."""
        if (attempt := self.start(index, REGULAR)) is None:
            return
        steps = [
            partial(self.receive, self.workers[index], attempt, times_out),
            partial(self.resolve, 1 - index),
            partial(self.dispatch, index, hint=False),
            partial(self.resolve, 1 - index),
        ]
        steps.insert((0, 1, 3)[position], partial(self.send, attempt.claim.id, sender))
        for step in steps:
            step()

    @rule(pick=PICK, sender=SENDER)
    def send_to_any_job(self, pick: int, sender: Sender) -> None:
        if rows := sorted(self.snapshot.rows.values(), key=lambda row: (not row.receiving, row.id)):
            self.send(rows[pick % len(rows)].id, sender)

    def is_being_sent(self, job_id: UUID) -> bool:
        return self.senders.get(job_id) in self.harness.open

    def send(self, job_id: UUID, sender: Sender) -> None:
        """The first message for an unfinished job is stored, even if the job is locked."""
        replays = [row for row in self.snapshot.rows.values() if "replays" in (row.meta or {})]
        if self.is_being_sent(job_id) or any(job_id in (row.id, UUID(row.meta["replays"])) for row in replays):
            return  # the messages of replays are in step_rules
        value, connection = self.snapshot.now.isoformat(), self.harness.engine.connect()
        connection.begin()
        transaction = self.senders[job_id] = OpenTransaction(connection)
        self.harness.open.append(transaction)
        is_stored = brooq.send(connection, job_id, MESSAGE, value)
        assert is_stored == (job_id not in self.messages and self.snapshot.rows[job_id].state not in TERMINAL)
        if is_stored:
            transaction.on_commit = partial(self.messages.update, {job_id: value})
        if sender is not Sender.STAYS_OPEN or not is_stored or len(self.harness.open) > 3:
            self.end_transaction(-1, commit=sender is not Sender.ROLLS_BACK)

    def receive(self, worker: SteppedWorker, attempt: Attempt, times_out: bool) -> None:
        """A handler gets the stored message. Otherwise it is suspended, unless its wait times out first."""
        job_id, received = attempt.claim.id, []
        deadline = "now()" if times_out else "now() + interval '1 hour'"
        self.harness.edit(f"UPDATE brooq_wait SET expires_at = {deadline} WHERE job_id = %s", job_id)

        def handler(claim: Claim, _: None) -> None:
            with suppress(TimeoutError):
                received.append(claim.receive(MESSAGE, timeout="0s" if times_out else "1h"))
                return
            received.append(TIMED_OUT)

        row = self.snapshot.rows[job_id]
        was_received = self.harness.query(f"SELECT name FROM brooq_step WHERE job_id = '{job_id}'")
        worker.run_script(attempt, handler)
        if times_out and not self.is_being_sent(job_id):
            self.messages.setdefault(job_id, TIMED_OUT)
        assert attempt.outcome
        if job_id in self.messages:
            assert (received, attempt.outcome.event) == ([self.messages[job_id]], Event.DONE)
        else:
            assert (received, attempt.outcome.receiving, attempt.outcome.refund) == ([], (MESSAGE,), True)
        is_progress = received not in ([], [TIMED_OUT]) and not was_received
        self.expect(progress=[job_id] if is_progress and (row.attempts, row.requeues) != (1, 0) else [])

    @rule()
    def retry_all(self) -> None:
        """A retry makes the delayed jobs ready, except those that wait for a message."""
        rows = [row for row in self.snapshot.rows.values() if self.snapshot.is_unlocked(row.id)]
        waiting = [row for row in rows if row.state in CLAIMABLE and not row.receiving]
        started_at = self.snapshot.now
        bulk.retry_jobs(self.harness.engine.begin, bulk.IdList(row.id for row in rows), counts=bulk.BulkResult())
        changes = self.observe()
        retried = {change.id for change in changes.pop(ChangeKind.WAKE)}
        assert not any(changes.values())
        assert retried <= {row.id for row in waiting if row.available_at > started_at}
        assert retried >= {row.id for row in waiting if row.available_at > self.snapshot.now}

    # The resolver and failure hooks

    @initialize(topics=st.lists(st.sampled_from(TOPICS), min_size=3, max_size=6))
    def enqueue_jobs_with_hooks(self, topics: list[str]) -> None:
        self.add([brooq.Job(topic, {"n": n}, priority=n % 3, on_failure=REGULAR) for n, topic in enumerate(topics)])

    @rule(index=WORKER, fault=IMMEDIATE_FAULT, after=st.integers(0, 3))
    def resolve(self, index: int, fault: Fault | None = None, after: int = 0) -> None:
        """Run a resolver. It wakes exactly the jobs whose message has arrived, and enqueues the hooks that are due."""
        rows = [row for row in self.snapshot.rows.values() if self.snapshot.is_unlocked(row.id)]
        suspended = [row for row in rows if row.receiving and row.state == JobState.PENDING]
        arrived = {row.id: row.available_at for row in suspended if row.id in self.messages}
        failed = {row.id for row in rows if needs_hook(row)}
        with self.workers[index].shared_connection.inject(fault, after):
            self.workers[index].run_service("resolver")

        changes = self.observe()
        assert {kind for kind in ChangeKind if changes[kind]} <= {ChangeKind.WAKE, ChangeKind.HOOK, ChangeKind.INSERT}
        woken = {change.id for change in changes[ChangeKind.WAKE]}
        hooked = {change.id for change in changes[ChangeKind.HOOK]}
        assert woken <= arrived.keys()
        assert hooked <= failed
        if fault is None:
            assert woken >= {job_id for job_id, due_at in arrived.items() if due_at > self.snapshot.now}
            assert hooked == failed
        self.check_hooks(changes[ChangeKind.HOOK], changes[ChangeKind.INSERT])

    def check_hooks(self, assignments: Sequence[Change], inserts: Sequence[Change]) -> None:
        """Each hook commits with its assignment, and has the failed job as its only parent."""
        failed = {change.new.hook_id: change.new for change in assignments}
        assert {change.id for change in inserts} == failed.keys()
        edges = self.harness.query("SELECT job_id, parent_id FROM brooq_dependency") if inserts else []
        for change in inserts:
            hook, job = change.new, failed[change.id]
            assert (hook.topic, hook.payload, hook.priority) == (job.on_failure, job.payload, job.priority)
            assert not any((hook.on_failure, hook.unique_key, hook.expires_at, hook.waits_for))
            assert [parent for child, parent in edges if child == hook.id] == [job.id]
            self.hooks[hook.id] = job.id

    def check_deleted(self, due: set[UUID]) -> None:
        """Retention keeps a failed job until its hook is done, and a replay as long as its original."""
        rows = self.snapshot.rows
        changes = self.observe()
        deleted = {change.id for change in changes.pop(ChangeKind.DELETE)}
        assert not any(changes.values())
        assert deleted <= due
        for job_id in due:
            row = rows[job_id]
            hook = rows.get(row.hook_id)
            if needs_hook(row) or (hook and hook.state != JobState.DONE and hook.id not in deleted):
                assert job_id not in deleted
            elif not hook and "replays" not in (row.meta or {}):
                assert job_id in deleted

    # Prefetch

    @rule(index=WORKER)
    def return_prefetched(self, index: int) -> None:
        """A job that has waited too long for a slot is returned as it was, and does not start in this worker."""
        worker = self.workers[index]
        self.dispatch(index, hint=True)
        running = worker.executor.running()
        waiting = [attempt for attempt in worker.known().values() if not attempt.outcome and attempt not in running]
        with patch.object(worker.executor.prefetch, "max_wait", 0.0):
            worker.executor.release_delayed(math.inf)
        for attempt in waiting:
            assert attempt.outcome
            assert replace(attempt.outcome, prefetched=False) == RELEASED
        self.dispatch(index, hint=False)
        self.handle(index, 0, Action.RETURN, None)
        assert set(waiting).isdisjoint(worker.executor.running())

    def run_remaining_jobs(self) -> None:
        """Every job that has failed gets its hook."""
        self.resolve(0)
        super().run_remaining_jobs()
        assert not any(map(needs_hook, self.snapshot.rows.values()))


def visit_items(claim: Claim, session: Any) -> None:
    for item in claim.next_batch(session, select(ITEM), size=BATCH_SIZE):
        session.execute(text("INSERT INTO visit VALUES (:job_id, :item)"), {"job_id": claim.id, "item": item.id})
