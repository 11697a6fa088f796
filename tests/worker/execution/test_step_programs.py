"""Generated tasks of steps, sleeps, waits and ``try`` blocks, with failures, crashes and replays anywhere.

The test keeps its own record of how each step and wait has ended, by the rules in the guide. Every attempt has to agree
with that record, so no finished step runs again and no branch is left.
"""

from __future__ import annotations

import itertools
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import advance, rolled_back, run_job
from sqlalchemy_brooq.testing.connection import before_execute
from sqlalchemy_brooq.testing.faults import activate
from sqlalchemy_brooq.testing.worker import InlineWorker
from tests.support.queues import MakeQueue

pytestmark = pytest.mark.extended


FAILED: Final = "failed"
"""The outcome of a step that has raised, or of a wait that has timed out."""


@dataclass(eq=False)
class Operation:
    kind: str
    """``step``, ``sleep`` or ``wait``; or ``fail``, which is code outside of steps that may raise."""
    name: str = ""


@dataclass(eq=False)
class Try:
    body: list[Node]
    handler: list[Node]
    ending: str
    """How the handler ends: ``continue``, ``return``, ``raise``, ``wrap``, ``retry`` or ``other``."""
    cleanup: list[Operation]


Node = Operation | Try

operations = st.builds(Operation, st.sampled_from(["step", "step", "step", "sleep", "wait", "fail"]))
endings = st.sampled_from(["continue", "continue", "return", "raise", "wrap", "retry", "other"])
cleanups = st.lists(st.builds(Operation, st.just("step")), max_size=1)


def blocks(depth: int) -> st.SearchStrategy[list[Node]]:
    if not depth:
        return st.lists(operations, min_size=1, max_size=2)
    inner = blocks(depth - 1)
    return st.lists(st.builds(Try, inner, inner, endings, cleanups) | operations, min_size=1, max_size=3)


def walk(nodes: Sequence[Node]) -> Iterator[Operation]:
    for node in nodes:
        yield from walk([*node.body, *node.handler, *node.cleanup]) if isinstance(node, Try) else [node]


class StepFailed(Exception):
    def __init__(self, name: str) -> None:
        super().__init__(f"{name} has failed")
        self.name = name


class Returned(BaseException):
    """Stands for a ``return`` statement."""


@dataclass
class Run:
    """Interprets a program as a task, and checks each attempt against the earlier ones."""

    program: list[Node]
    failures: Iterator[bool]
    is_async: bool
    original_id: UUID | None = None
    outcomes: dict[str, Any] = field(default_factory=dict)
    """The outcomes that no later attempt may contradict."""
    sent: dict[str, int] = field(default_factory=dict)
    unconfirmed: set[str] = field(default_factory=set)
    """The steps that have failed in this attempt, after which the task has not gone on yet."""
    violations: list[str] = field(default_factory=list)
    numbers: Iterator[int] = field(default_factory=itertools.count)
    ended_with: BaseException | None = None

    async def attempt(self, claim: Claim) -> None:
        self.unconfirmed.clear()
        self.ended_with = None
        self.require(claim.original_id == self.original_id, "the original id has changed")
        try:
            await self.run_block(claim, self.program)
        except Returned:
            pass
        except Exception as error:
            self.ended_with = error
            raise

    async def run_block(self, claim: Claim, nodes: Sequence[Node]) -> None:
        for node in nodes:
            await (self.run_try(claim, node) if isinstance(node, Try) else self.run_operation(claim, node))

    async def run_try(self, claim: Claim, node: Try) -> None:
        try:
            await self.run_block(claim, node.body)
        except (StepFailed, TimeoutError) as error:
            await self.run_block(claim, node.handler)
            match node.ending:
                case "raise":
                    raise
                case "wrap":
                    raise RuntimeError from error
                case "retry":
                    raise brooq.RetryLater  # noqa: B904
                case "other":
                    raise RuntimeError  # noqa: B904
                case "return":
                    raise Returned  # noqa: B904
        finally:
            await self.run_block(claim, node.cleanup)

    async def run_operation(self, claim: Claim, operation: Operation) -> None:
        name = operation.name
        if operation.kind == "fail":
            if next(self.failures, False):
                raise OSError
            return
        try:
            if operation.kind == "step":
                value = await claim.astep(name, self.call, name) if self.is_async else claim.step(name, self.call, name)
            elif operation.kind == "wait":
                value = await claim.areceive(name, timeout="1h") if self.is_async else claim.receive(name, timeout="1h")
                self.require(value == self.sent.get(name), f"{name} has received {value}")
            else:
                await claim.asleep(name, "1h") if self.is_async else claim.sleep(name, "1h")
                value = None
        except StepFailed as error:
            self.require(error.name == name, f"{name} has raised the error of {error.name}")
            self.require(self.outcomes.get(name, FAILED) == FAILED, f"{name} has failed after it had a result")
            self.go_on()
            self.unconfirmed.add(name)
            raise
        except TimeoutError:
            self.require(name not in self.sent, f"{name} has missed its message")
            self.finish(name, FAILED)
            raise
        self.finish(name, value)

    def call(self, name: str) -> int:
        self.require(name not in self.outcomes, f"{name} has run again after {self.outcomes.get(name)}")
        self.go_on()
        if next(self.failures, False):
            raise StepFailed(name)
        return next(self.numbers)

    def finish(self, name: str, outcome: Any) -> None:
        self.go_on()
        self.require(self.outcomes.setdefault(name, outcome) == outcome, f"{name} has changed to {outcome}")

    def go_on(self) -> None:
        self.outcomes |= dict.fromkeys(self.unconfirmed, FAILED)
        self.unconfirmed.clear()

    def forget_unhandled(self) -> None:
        error = self.ended_with
        if isinstance(error, brooq.RetryLater):
            error = error.__context__
            while error is not None and not isinstance(error, StepFailed):
                error = error.__context__
        elif isinstance(error, RuntimeError):
            error = error.__cause__
        if isinstance(error, StepFailed):
            self.outcomes.pop(error.name, None)

    def restart_wait(self) -> None:
        """Forget the timeout that has made the job dead, if there is one."""
        error = self.ended_with
        if isinstance(error, RuntimeError):
            error = error.__cause__
        if isinstance(error, TimeoutError):
            (name,) = (name for name in self.outcomes if f"'{name}'" in str(error))
            del self.outcomes[name]

    def require(self, condition: bool, violation: str) -> None:
        if not condition:  # an exception would only fail the attempt
            self.violations.append(violation)


def run_sync(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never waits."""
    with pytest.raises(StopIteration):
        coroutine.send(None)


@contextmanager
def crash_before(index: int | None) -> Iterator[None]:
    """Crash the worker before the statement number *index* of its attempt, if it gets there."""
    counter = itertools.count()

    def apply(worker: InlineWorker, _attempt: object) -> Any:
        def on_statement(_connection: object, sql: str, _statement: object) -> None:
            if "SAVEPOINT" not in sql and next(counter) == index:
                worker.shared.crash()

        return before_execute(worker.engine, on_statement)

    with activate("crash_before", None, apply):
        yield


def play(session: Session, queue: brooq.Queue, run: Run, data: st.DataObject) -> None:
    waits = [operation.name for operation in walk(run.program) if operation.kind == "wait"]
    job = Job("async" if run.is_async else "sync")
    session.add(job)
    first_id = run.original_id = job.id
    for _ in range(data.draw(st.integers(3, 12), label="attempts")):
        sends: bool = data.draw(st.booleans(), label="send")
        if waits and sends:
            name, value = data.draw(st.sampled_from(waits)), next(run.numbers)
            if brooq.send(session, first_id, name, value):
                run.require(name not in run.sent and name not in run.outcomes, f"{name} was decided, but got a message")
                run.sent[name] = value
        with crash_before(data.draw(st.none() | st.integers(0, 8), label="crash")):
            outcome = run_job(session, queue, job).outcome
        run.forget_unhandled()
        if outcome == "requeued":
            run.go_on()
        assert run.violations == []
        if outcome == "done":
            return
        advance(session, "2h")
        if outcome == "dead" or data.draw(st.integers(0, 3), label="cancel") == 3:
            brooq.cancel(session, job.id)
            if outcome == "dead":
                run.restart_wait()
            job = session.get_one(Job, brooq.replay(session, job.id).id)


def test_attempts_agree(engine: Engine, make_queue: MakeQueue) -> None:
    queue, runs = make_queue(engine, max_attempts=2), list[Run]()
    queue.register("sync", lambda claim: run_sync(runs[-1].attempt(claim)))

    @queue.handler("async")
    async def handle(claim: Claim) -> None:
        await runs[-1].attempt(claim)

    @given(blocks(2), st.lists(st.booleans(), min_size=10, max_size=30), st.booleans(), st.data())
    @settings(max_examples=60, suppress_health_check=list(HealthCheck))
    def check(program: list[Node], failures: list[bool], is_async: bool, data: st.DataObject) -> None:
        for number, operation in enumerate(walk(program)):
            operation.name = f"{operation.kind}{number}"
        runs.append(Run(program, iter(failures), is_async))
        with rolled_back(queue) as session:
            play(session, queue, runs[-1], data)

    check()
