"""The state machine with Celery tasks, whose start mark decides whether an attempt may call the task."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from enum import Enum
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.celery import Celery
from sqlalchemy_brooq.states import Event
from sqlalchemy_brooq.worker.execution.attempt import Attempt
from tests.protocol.changes import ChangeKind
from tests.protocol.clients import Operation
from tests.protocol.faults import Fault
from tests.protocol.harness import Harness
from tests.protocol.strategies import IMMEDIATE_FAULTS, PICK, WORKER, Shutdown
from tests.protocol.task_rules import Incident, TaskRules
from tests.protocol.workers import GUARDED, REGULAR

ACKS_LATE: Final = {REGULAR: False, GUARDED: True}
"""The option of each task, whose name is its topic."""
_body: Final[ContextVar[Callable[[Any], None]]] = ContextVar("body")
"""What the task does in the current attempt."""


class Ending(Enum):
    """What the task does, and the event that this leads to."""

    RETURN = Event.DONE
    RAISE = Event.DEAD
    RETRY = Event.FAILED


class Plan(NamedTuple):
    """What happens in one attempt."""

    ending: Ending = Ending.RETRY
    before: Incident | Fault | None = None
    """Happens between the claim and the start mark, or to the statement that writes the mark."""
    during: Incident | None = None
    is_killed: bool = False
    """Whether the worker dies before it has written the outcome."""


PLAN = st.builds(
    Plan,
    st.sampled_from([Ending.RETRY, *Ending]),
    st.none() | st.sampled_from([*Incident, *IMMEDIATE_FAULTS]),
    st.none() | st.sampled_from(Incident),
    st.booleans(),
)


class CeleryModel(TaskRules):
    def __init__(self, harness: Harness) -> None:
        super().__init__(harness)
        self.app = Celery("model", queue=brooq.Queue(harness.engine), set_as_current=False)
        for name, acks_late in ACKS_LATE.items():
            self.app.task(call_body, name=name, acks_late=acks_late, bind=True, max_retries=None, shared=False)
        #: The jobs whose task has started since its latest retry.
        self.started: set[UUID] = set()
        self.retries: Counter[UUID] = Counter()

    @initialize(incident=st.sampled_from([Incident.REAPED, Incident.TAKEN_OVER, Incident.DEPLOYED]))
    def use_every_feature(self, incident: Incident) -> None:
        """Hypothesis disables most rules in each example, so a few examples could miss a feature."""
        for name in ACKS_LATE:
            self.call_task(name)
            plans = [Plan(before=incident), Plan(before=Fault.AFTER), Plan(is_killed=True), Plan(during=incident)]
            self.run_attempts(0, 0, [*plans, Plan(Ending.RAISE)], replays=True)
            self.run_attempts(1, 0, [Plan()], replays=False)

    @rule(name=st.sampled_from([REGULAR, *ACKS_LATE]))
    def call_task(self, name: str) -> None:
        with Session(self.harness.engine) as session, session.begin(), self.app.in_transaction(session):
            self.app.tasks[name].delay()
        assert [change.new.topic for change in self.observe()[ChangeKind.INSERT]] == [name]

    @rule(index=WORKER, pick=PICK, plans=st.lists(PLAN, min_size=1, max_size=3), replays=st.booleans())
    def run_attempts(self, index: int, pick: int, plans: list[Plan], replays: bool) -> None:
        """Run some attempts of one job, and optionally replay it. The copy has neither started nor retried."""
        ids = sorted(row.id for row in self.snapshot.rows.values() if "celery_task" in (row.payload or {}))
        if not ids:
            return
        job_id = ids[-1 - pick % len(ids)]
        for plan in plans:
            self.run_job(job_id, plan, index)
        if replays and self.snapshot.is_unlocked(job_id):
            self.apply(Operation.REPLAY, self.snapshot.rows[job_id], commit=True)

    def run_job(self, job_id: UUID, plan: Plan, index: int) -> None:
        """A task is called if and only if its attempt holds the job, and it has not started or has ``acks_late``."""
        if (attempt := self.start(index, job_id)) is None:
            return
        worker, calls = self.workers[index], list[int]()
        interfere = partial(self.interfere, index, job_id, run_job=partial(self.run_job, job_id, Plan()))
        may_start = job_id not in self.started or ACKS_LATE[attempt.claim.topic]
        must_start = may_start and not isinstance(plan.before, Incident)
        expected_calls = [self.retries[job_id]] if must_start else []
        failures: list[AssertionError] = []

        def body(task: Any) -> None:
            calls.append(task.request.retries)
            self.started.add(job_id)
            # The other worker runs in this thread, where Celery 5.3 would take its attempt for a direct call.
            request = task.request_stack.pop()
            try:
                self.expect(mark=[job_id])
                if plan.during:
                    interfere(plan.during)
            except AssertionError as failure:  # Celery would only report it
                failures.append(failure)
            finally:
                task.request_stack.push(request)
            end_task(task, plan.ending)

        def handler(claim: brooq.Claim, _: None) -> None:
            if isinstance(plan.before, Incident):
                interfere(plan.before)
            _body.set(body)
            with worker.shared_connection.inject(plan.before if isinstance(plan.before, Fault) else None):
                self.app._handle(claim)

        worker.run_script(attempt, handler)
        assert not failures
        assert calls == expected_calls
        self.check_outcome(attempt, plan.ending if may_start else None)
        if plan.is_killed:
            self.shut_down(index, Shutdown.KILLED)
        else:
            self.dispatch(index, hint=False)

    def check_outcome(self, attempt: Attempt, ending: Ending | None) -> None:
        """Only the holder writes to the job. A retry is the same job, and may start again whatever happens next."""
        job_id = attempt.claim.id
        if not self.holds(attempt):
            self.expect()
            return
        self.expect(mark=[] if ending is Ending.RETURN else [job_id])
        assert attempt.outcome
        if ending is None:
            assert (attempt.outcome.event, str(attempt.outcome.error).split(":")[0]) == (Event.DEAD, "WorkerLostError")
            return
        assert attempt.outcome.event is ending.value
        if ending is Ending.RETRY:
            self.started.remove(job_id)
            self.retries[job_id] += 1


def call_body(task: Any) -> None:
    _body.get()(task)


def end_task(task: Any, ending: Ending) -> None:
    if ending is Ending.RETRY:
        raise task.retry(countdown=3600)
    if ending is Ending.RAISE:
        raise ValueError("simulated failure")
