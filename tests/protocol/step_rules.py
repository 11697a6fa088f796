"""The state machine with a task of steps and a wait, whose job is replayed and receives messages.

`tests.worker.execution.test_step_programs` varies the task instead, and has one worker and one transaction.
"""

from __future__ import annotations

import itertools
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple
from uuid import UUID

from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.models.outcomes import JOB_EXPIRED
from sqlalchemy_brooq.states import TERMINAL, Event, JobState
from sqlalchemy_brooq.worker.execution.attempt import Attempt
from tests.protocol.changes import Change, ChangeKind, Row, original_of
from tests.protocol.clients import CANCELED, Operation
from tests.protocol.faults import Fault
from tests.protocol.harness import Harness, OpenTransaction
from tests.protocol.strategies import ALL, IMMEDIATE_FAULTS, PICK, SENDER, WORKER, Sender
from tests.protocol.task_rules import Incident, TaskRules
from tests.protocol.workers import MAX_ATTEMPTS, REGULAR, RETENTION

STEPS: Final = ("reserve", "charge", "invoice", "ship")
MESSAGE: Final = "approval"
_numbers: Final = itertools.count(1)


class Unavailable(Exception):
    pass


class Plan(NamedTuple):
    """What happens in one attempt."""

    failing: frozenset[str] = frozenset()
    trouble: Incident | Fault | None = None
    """Happens in the first step that is called, before its result is stored."""
    times_out: bool = False


PLAN = st.builds(
    Plan,
    st.frozensets(st.sampled_from(STEPS), max_size=2),
    st.sampled_from([None, None, None, *Incident, *IMMEDIATE_FAULTS]),
    st.booleans(),
)


@dataclass(eq=False)
class Line:
    """What a job shares with the replays that continue it."""

    jobs: list[UUID]
    stored: dict[tuple[str, str], int | None] = field(default_factory=dict)
    """The values that ``brooq_step`` must have for the last job, by kind and name; ``None`` for an error."""
    message: int | None = None
    has_timed_out: bool = False
    unhandled: set[tuple[str, str]] = field(default_factory=set)
    """The failures in `stored` that no step has followed."""
    sender: OpenTransaction | None = None
    has_run: bool = False
    """Whether the last job has run the task."""


class StepsModel(TaskRules):
    def __init__(self, harness: Harness) -> None:
        super().__init__(harness)
        self.lines: dict[UUID, Line] = {}
        self.copies: dict[UUID, UUID] = {}
        self.restarted: set[UUID] = set()

    @initialize(incident=st.sampled_from(Incident), fault=st.sampled_from(IMMEDIATE_FAULTS))
    def use_every_feature(self, incident: Incident, fault: Fault) -> None:
        """Hypothesis disables most rules in each example, so a few examples could miss a feature."""
        self.enqueue_job(has_key=True)
        fails_early, times_out = Plan(frozenset({"reserve"})), Plan(times_out=True)
        self.run_attempts(0, 0, [fails_early, *[Plan(frozenset({"charge", "invoice"}), fault)] * MAX_ATTEMPTS])
        self.run_attempts(0, 0, [Plan(frozenset({"invoice"}))] * MAX_ATTEMPTS)
        self.replay_line(0, restart=False, sender=None)  # the step is repeated
        self.run_attempts(0, 0, [Plan(trouble=incident), times_out])
        self.replay_line(0, restart=False, sender=None)  # the wait starts again
        self.replay_line(0, restart=False, sender=Sender.STAYS_OPEN)
        self.run_attempts(1, 0, [times_out])  # but not while the sender may commit
        self.run_retention(0)
        self.replay_line(0, restart=True, sender=None)
        self.replay_line(0, restart=False, sender=Sender.COMMITS)
        self.run_attempts(1, 0, [fails_early])
        self.run_retention(0)
        self.run_attempts(0, 0, [times_out])

    @rule(has_key=st.booleans())
    def enqueue_job(self, has_key: bool) -> None:
        self.commit_open_transactions()  # an open replay may hold the key
        with self.harness.engine.begin() as connection:
            result = brooq.enqueue(connection, brooq.Job(REGULAR, unique_key="order" if has_key else None))
        changes = self.observe()  # an expired holder of the key is canceled
        self.record(changes, lambda _: replace(JOB_EXPIRED, refund=False), None)
        if result.created:
            self.lines[result.id] = Line([result.id])

    def latest_copy(self, job_id: UUID) -> UUID:
        while job_id in self.copies:
            job_id = self.copies[job_id]
        return job_id

    def pick_job(self, pick: int) -> UUID:
        """Choose a job that has no replay. There always is one, because these are never deleted."""
        ids = [job_id for job_id in self.lines if job_id not in self.copies]
        return ids[-1 - pick % len(ids)]

    # Steps

    @rule(index=WORKER, pick=PICK, plans=st.lists(PLAN, min_size=1, max_size=3))
    def run_attempts(self, index: int, pick: int, plans: list[Plan]) -> None:
        for plan in plans:
            self.run_job(self.pick_job(pick), plan, index)

    def run_job(self, job_id: UUID, plan: Plan, index: int) -> None:
        if attempt := self.start(index, job_id):
            Run(self, index, attempt, plan).execute()
            self.dispatch(index, hint=False)

    @invariant()
    def check_stored_steps(self) -> None:
        """A job has the results and failures of its line, and nothing from an attempt that had lost it."""
        rows = self.harness.query("SELECT job_id, kind, name, data FROM brooq_step")
        for line in set(self.lines.values()):
            found = {(kind, name): value for job_id, kind, name, value in rows if job_id == line.jobs[-1]}
            values = {key: None if key[0] == "failure" else value for key, value in found.items()}
            assert values == line.stored or line.jobs[-1] in self.deleted

    # Replays

    @rule(pick=PICK, restart=st.sampled_from([False, False, True]), sender=st.none() | SENDER)
    def replay_line(self, pick: int, restart: bool, sender: Sender | None) -> None:
        """Cancel and replay a job in one transaction. A message and the resolver may come before its commit."""
        row = self.snapshot.rows[self.pick_job(pick)]
        if not self.snapshot.is_unlocked(row.id):
            return
        connection = self.harness.engine.connect()
        connection.begin()
        transaction = OpenTransaction(connection, lambda change: CANCELED if change.id == row.id else None)
        self.harness.open.append(transaction)
        with Session(connection) as session:
            if brooq.cancel(connection, row.id):
                row = row._replace(state=JobState.CANCELED)
            self.replay_job(session, row, restart=restart)
        if sender is not None:
            self.send(row.id, sender)
            self.resolve(0)
        self.end_transaction(self.harness.open.index(transaction), commit=True)

    def replay_job(self, session: Session, row: Row, *, restart: bool) -> list[UUID]:
        copies = super().replay_job(session, row, restart=restart)
        if restart or row.state == JobState.DONE:
            self.restarted.update(copies)
        return copies

    def apply(self, operation: Operation, row: Row, *, commit: bool) -> None:
        if operation is not Operation.DELETE or row.id not in self.lines:  # plain SQL could break a line apart
            super().apply(operation, row, commit=commit)

    def observe(self) -> dict[ChangeKind, list[Change]]:
        changes = super().observe()
        for change in changes[ChangeKind.INSERT]:
            if (original_id := original_of(change.new)) in self.lines:
                self.add_copy(self.snapshot.rows[original_id], change.new)
        return changes

    def add_copy(self, original: Row, copy: Row) -> None:
        assert copy.unique_key == original.unique_key
        self.copies[original.id] = copy.id
        line = self.lines[copy.id] = Line([]) if copy.id in self.restarted else self.lines[original.id]
        line.jobs.append(copy.id)
        line.has_run = False
        if original.state == JobState.DEAD and original.last_error.startswith(("TimeoutError", "StepFailed")):
            line.has_timed_out = False
            while line.unhandled:
                del line.stored[line.unhandled.pop()]

    @rule(index=WORKER)
    def run_retention(self, index: int) -> None:
        """Delete the replayed jobs. That is long after the replay, so senders have ended and the last copy has run."""
        self.commit_open_transactions()
        self.resolve(index)
        ids = [job_id for job_id in self.copies if self.lines[self.latest_copy(job_id)].has_run]
        self.harness.edit("UPDATE job SET updated_at = now() - %s WHERE id = ANY(%s)", 2 * RETENTION, ids)
        self.expect()
        while due := self.snapshot.rows.keys() & ids:  # a pass may delete only the first job of a line
            assert self.workers[index].run_service("retention")
            self.check_deleted(due)

    # Messages

    @rule(pick=PICK, sender=SENDER)
    def send_to_any_job(self, pick: int, sender: Sender) -> None:
        """Send to a job that exists, or that an existing job continues."""
        ids = [job_id for job_id, line in self.lines.items() if line.jobs[-1] not in self.deleted]
        self.send(ids[pick % len(ids)], sender)

    def send(self, job_id: UUID, sender: Sender) -> None:
        """A message goes to the latest copy, and is stored if that is unfinished and its wait is not decided."""
        latest = self.snapshot.rows[self.latest_copy(job_id)]
        line, value = self.lines[latest.id], next(_numbers)
        if line.sender in self.harness.open:
            return  # it would wait for that transaction
        connection = self.harness.engine.connect()
        connection.begin()
        line.sender = OpenTransaction(connection)
        self.harness.open.append(line.sender)
        is_stored = brooq.send(connection, job_id, MESSAGE, value)
        assert is_stored == (latest.state not in TERMINAL and line.message is None and not line.has_timed_out)
        if is_stored:
            line.sender.on_commit = partial(setattr, line, "message", value)
        if sender is not Sender.STAYS_OPEN or not is_stored:
            self.end_transaction(-1, commit=sender is not Sender.ROLLS_BACK)

    @rule(index=WORKER)
    def resolve(self, index: int) -> None:
        """After a pass of the resolver, no job still waits for a message that was sent to it or to a predecessor."""
        assert self.workers[index].run_service("resolver")
        changes = self.observe()
        woken = {change.id for change in changes.pop(ChangeKind.WAKE)}
        assert not any(changes.values())
        arrived = {job_id for job_id, line in self.lines.items() if line.message}
        assert woken <= arrived
        for row in self.pick(ALL, {JobState.PENDING}):
            assert not (row.id in arrived and row.receiving and row.available_at > self.snapshot.now)


class Run:
    """One attempt at the task, which checks each of its steps against the job's `Line`."""

    def __init__(self, model: StepsModel, index: int, attempt: Attempt, plan: Plan) -> None:
        self.model, self.index, self.attempt, self.plan = model, index, attempt, plan
        self.worker = model.workers[index]
        self.job_id = attempt.claim.id
        self.line = model.lines[self.job_id]
        self.trouble = plan.trouble
        self.faults = ExitStack()
        self.has_progressed = False
        self.expected = Event.DONE

    def execute(self) -> None:
        self.worker.run_script(self.attempt, self.task)
        self.model.expect()
        if self.model.holds(self.attempt):
            assert self.attempt.outcome
            assert self.attempt.outcome.event is self.expected
        self.model.check_stored_steps()

    def task(self, claim: brooq.Claim, _: None) -> None:
        assert claim.original_id == self.line.jobs[0]
        self.line.has_run = True
        self.step("reserve")
        try:
            self.step("charge")
        except brooq.StepFailed:
            self.expected = Event.DONE
        self.step("invoice")
        self.receive()
        self.step("ship")

    def step(self, name: str) -> None:
        """The function is called unless the step has a stored outcome, and only the job's holder stores a result."""
        claim, stored, value = self.attempt.claim, self.line.stored, next(_numbers)
        is_new = ("result", name) not in stored and ("failure", name) not in stored
        attempts = 1 if self.has_progressed else claim.attempt - claim.requeues
        assert claim.is_last_attempt == (attempts >= MAX_ATTEMPTS)
        if is_new and name in self.plan.failing:
            self.expected = Event.FAILED
        try:
            with self.faults:
                result = claim.step(name, self.call, name, value, is_new=is_new)
        except brooq.StepFailed:
            assert (name in self.plan.failing and attempts >= MAX_ATTEMPTS) if is_new else ("failure", name) in stored
            self.expected = Event.DEAD
            self.check_result("failure", name, None, None)
            raise
        assert self.model.holds(self.attempt)
        self.check_result("result", name, result, value)

    def call(self, name: str, value: int, *, is_new: bool) -> int:
        assert is_new
        if name in self.plan.failing:
            raise Unavailable
        trouble, self.trouble = self.trouble, None
        if isinstance(trouble, Incident):
            self.model.interfere(self.index, self.job_id, trouble, partial(self.model.run_job, self.job_id, Plan()))
        else:
            self.faults.enter_context(self.worker.shared_connection.inject(trouble))
        return value

    def check_result(self, kind: str, name: str, result: int | None, new_value: int | None) -> None:
        """A stored value never changes. A new one is progress, which renews the attempts."""
        row, is_new = self.model.snapshot.rows[self.job_id], (kind, name) not in self.line.stored
        assert result == self.line.stored.setdefault((kind, name), new_value)
        self.has_progressed |= is_new
        if is_new and kind != "message":
            self.line.unhandled = {(kind, name)} if kind == "failure" else set()
        self.model.expect(progress=[row.id] if is_new and (row.attempts, row.requeues) != (1, 0) else [])

    def receive(self) -> None:
        """The task gets the message of its line. Without one, it times out unless a sender may still commit."""
        line, times_out = self.line, self.plan.times_out
        deadline = "now()" if times_out else "now() + interval '1 hour'"
        self.model.harness.edit(f"UPDATE brooq_wait SET expires_at = {deadline} WHERE job_id = %s", self.job_id)
        if line.message is None:
            line.has_timed_out |= times_out and line.sender not in self.model.harness.open
            self.expected = Event.DEAD if line.has_timed_out else Event.REQUEUED
        result = self.attempt.claim.receive(MESSAGE, timeout="0s" if times_out else "1h")
        assert line.message is not None
        self.check_result("message", MESSAGE, result, line.message)
