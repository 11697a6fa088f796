"""Generated tasks of steps, sleeps, waits, ``gather`` and ``try``, with failures, crashes, shutdowns and replays.

The test keeps its own record of what the task has seen, and checks every attempt against it:

- Without a crash, no step that has succeeded is called twice. A result or a failure never changes within a job.
- A branch in which a step has finished is never left, unless the task caught an error while other steps were running.
- In a shutdown, no step starts, and no attempt is used.
- Without ``gather``, a replay repeats exactly the failures that the rules name.

The examples are the same in every run. Set ``BROOQ_MODEL_EXAMPLES=500`` to try that many random ones.
"""

from __future__ import annotations

import asyncio
import itertools
import os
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
from sqlalchemy_brooq import Claim, Job, StepFailed
from sqlalchemy_brooq.testing import advance, rolled_back, run_job
from sqlalchemy_brooq.testing.connection import before_execute
from sqlalchemy_brooq.testing.faults import activate
from sqlalchemy_brooq.testing.worker import InlineWorker
from tests.support.queues import MakeQueue

pytestmark = pytest.mark.extended

EXAMPLES: Final = os.environ.get("BROOQ_MODEL_EXAMPLES")
FAILED: Final = "failed"
"""The outcome of a step whose failure is final, or of a wait that has timed out."""
FAILURES: Final = (StepFailed, TimeoutError)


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
    """How the handler ends: ``continue``, ``raise``, ``wrap``, ``retry`` or ``other``."""
    cleanup: list[Operation]


@dataclass(eq=False)
class Gather:
    branches: list[list[Node]]
    return_exceptions: bool


Node = Operation | Try | Gather

operations = st.builds(Operation, st.sampled_from(["step", "step", "step", "step", "sleep", "wait", "fail"]))
endings = st.sampled_from(["continue", "continue", "raise", "raise", "wrap", "retry", "other"])
cleanups = st.lists(st.builds(Operation, st.just("step")), max_size=1)
errors = st.sampled_from([None, None, OSError, brooq.FailJob])


def blocks(depth: int, *, concurrent: bool) -> st.SearchStrategy[list[Node]]:
    if not depth:
        return st.lists(operations, min_size=1, max_size=2)
    inner = blocks(depth - 1, concurrent=concurrent)
    nodes: st.SearchStrategy[Node] = st.builds(Try, inner, inner, endings, cleanups) | operations
    if concurrent:
        nodes = st.builds(Gather, st.lists(inner, min_size=2, max_size=3), st.booleans()) | nodes
    return st.lists(nodes, min_size=1, max_size=3 - concurrent)


def walk(nodes: Sequence[Node]) -> Iterator[Operation]:
    for node in nodes:
        if isinstance(node, Try):
            yield from walk([*node.body, *node.handler, *node.cleanup])
        elif isinstance(node, Gather):
            yield from walk(list(itertools.chain(*node.branches)))
        else:
            yield node


@dataclass
class Run:
    """Interprets a program as a task, and checks each attempt against the earlier ones."""

    program: list[Node]
    errors: Iterator[type[Exception] | None]
    mode: str
    """``sync``, ``async``, or ``concurrent`` if the program may have a `Gather`."""
    original_id: UUID | None = None
    outcomes: dict[str, Any] = field(default_factory=dict)
    """What each step and wait has given the task."""
    succeeded: set[str] = field(default_factory=set)
    """The steps whose function has returned. A crash removes those that the task has not got back."""
    unhandled: set[str] = field(default_factory=set)
    """The failures that no finished step has followed."""
    repeatable: set[str] = field(default_factory=set)
    """With ``gather``, the failures that a replay may have forgotten."""
    repeated: set[str] = field(default_factory=set)
    """Without ``gather``, the failed steps that a replay has to call again."""
    sent: dict[str, int] = field(default_factory=dict)
    running: int = 0
    has_caught_concurrently: bool = False
    worker: InlineWorker | None = None
    calls_until_shutdown: int | None = None
    ended_with: BaseException | None = None
    violations: list[str] = field(default_factory=list)
    numbers: Iterator[int] = field(default_factory=itertools.count)

    async def attempt(self, claim: Claim) -> None:
        self.ended_with = None
        self.require(claim.original_id == self.original_id, "the original id has changed")
        try:
            await self.run_block(claim, self.program)
        except Exception as error:
            self.ended_with = error
            raise

    async def run_block(self, claim: Claim, nodes: Sequence[Node]) -> None:
        for node in nodes:
            if isinstance(node, Try):
                await self.run_try(claim, node)
            elif isinstance(node, Gather):
                await self.run_gather(claim, node)
            else:
                await self.run_operation(claim, node)

    async def run_gather(self, claim: Claim, node: Gather) -> None:
        branches = (self.run_block(claim, branch) for branch in node.branches)
        for result in await asyncio.gather(*branches, return_exceptions=node.return_exceptions):
            if result is not None:
                raise result

    async def run_try(self, claim: Claim, node: Try) -> None:
        try:
            await self.run_block(claim, node.body)
        except FAILURES as error:
            self.has_caught_concurrently |= self.running > 0
            await self.run_block(claim, node.handler)
            match node.ending:
                case "raise":
                    raise
                case "wrap":
                    raise RuntimeError from error
                case "retry":
                    raise brooq.RetryLater  # noqa: B904
                case "other":
                    raise RuntimeError from None
        else:
            has_finished_step = any(each.kind == "step" and each.name in self.outcomes for each in walk(node.handler))
            self.require(not has_finished_step or self.has_caught_concurrently, f"a branch of {node} was left")
        finally:
            await self.run_block(claim, node.cleanup)

    async def run_operation(self, claim: Claim, operation: Operation) -> None:
        if operation.kind == "fail":
            if next(self.errors, None):
                raise OSError
            return
        self.running += 1
        try:
            value = await self.call_claim(claim, operation)
        except FAILURES as error:
            self.require(f"'{operation.name}'" in str(error), f"{operation.name} has raised {error}")
            self.require(operation.name not in self.sent, f"{operation.name} has missed its message")
            self.finish(operation, FAILED)
            raise
        finally:
            self.running -= 1
        self.finish(operation, value)

    async def call_claim(self, claim: Claim, operation: Operation) -> Any:
        name, is_sync = operation.name, self.mode == "sync"
        if operation.kind == "step":
            return claim.step(name, self.call, name) if is_sync else await claim.astep(name, self.acall, name)
        if operation.kind == "sleep":
            return claim.sleep(name, "1h") if is_sync else await claim.asleep(name, "1h")
        value = claim.receive(name, timeout="1h") if is_sync else await claim.areceive(name, timeout="1h")
        self.require(value == self.sent.get(name), f"{name} has received {value}")
        return value

    def call(self, name: str) -> int:
        self.start(name)
        return self.end(name)

    async def acall(self, name: str) -> int:
        self.start(name)
        await asyncio.sleep(0.001 * (next(self.numbers) % 3))
        return self.end(name)

    def start(self, name: str) -> None:
        assert self.worker is not None
        self.repeated.discard(name)
        self.require(not self.worker.tracker.is_stopping, f"{name} has started in a shutdown")
        self.require(name not in self.succeeded, f"{name} has run again after it succeeded")
        self.require(name not in self.outcomes or name in self.repeatable, f"{name} has run again after it failed")
        if self.calls_until_shutdown is not None:
            self.calls_until_shutdown -= 1
            self.worker.tracker.is_stopping = self.calls_until_shutdown < 0

    def end(self, name: str) -> int:
        if error := next(self.errors, None):
            raise error
        self.succeeded.add(name)
        return next(self.numbers)

    def finish(self, operation: Operation, outcome: Any) -> None:
        name = operation.name
        self.require(name not in self.repeated, f"the replay has not called {name} again")
        if name in self.repeatable:
            self.repeatable.remove(name)
            del self.outcomes[name]
        if name not in self.outcomes:
            if operation.kind == "step":
                self.unhandled.clear()
            if outcome == FAILED:
                self.unhandled.add(name)
        self.require(self.outcomes.setdefault(name, outcome) == outcome, f"{name} has changed to {outcome}")

    def note_replay(self, *, was_dead: bool) -> None:
        error = self.ended_with
        while error is not None and not isinstance(error, FAILURES):
            error = error.__cause__ if error.__suppress_context__ else error.__context__
        is_ended_by_step = was_dead and error is not None
        if is_ended_by_step and self.mode == "concurrent":
            self.repeatable = {name for name, outcome in self.outcomes.items() if outcome == FAILED}
        elif is_ended_by_step:
            for name in self.unhandled:
                del self.outcomes[name]
            self.repeated |= {name for name in self.unhandled if name.startswith("step")}
            self.unhandled.clear()

    def require(self, condition: bool, violation: str) -> None:
        if not condition:  # an exception would only fail the attempt
            self.violations.append(violation)


def run_sync(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never waits."""
    with pytest.raises(StopIteration):
        coroutine.send(None)


@contextmanager
def crash_before(run: Run, index: int | None) -> Iterator[None]:
    """Crash the worker before the statement number *index* of its attempt, if it gets there."""
    counter = itertools.count()

    def apply(worker: InlineWorker, _attempt: object) -> Any:
        def on_statement(_connection: object, sql: str, _statement: object) -> None:
            if "SAVEPOINT" not in sql and next(counter) == index:
                worker.shared.crash()

        run.worker = worker
        return before_execute(worker.engine, on_statement)

    with activate("crash_before", None, apply):
        yield


def play(session: Session, queue: brooq.Queue, run: Run, data: st.DataObject) -> None:
    waits = [operation.name for operation in walk(run.program) if operation.kind == "wait"]
    job = Job("sync" if run.mode == "sync" else "async")
    session.add(job)
    first_id = run.original_id = job.id
    for _ in range(10):
        if waits and data.draw(st.integers(0, 3), label="send") == 3:
            name, value = data.draw(st.sampled_from(waits)), next(run.numbers)
            if brooq.send(session, first_id, name, value):
                is_decided = name in run.sent or (name in run.outcomes and name not in run.repeatable)
                run.require(not is_decided, f"{name} was decided, but got a message")
                run.sent[name] = value
        incident, index = data.draw(st.sampled_from(["", "", "crash", "shutdown"])), data.draw(st.integers(0, 5))
        run.calls_until_shutdown = index // 2 if incident == "shutdown" else None
        with crash_before(run, index if incident == "crash" else None):
            attempt = run_job(session, queue, job)
        assert run.violations == []
        assert "Shutdown" not in str(attempt.error)
        if attempt.outcome == "done":
            return
        if attempt.outcome == "crashed":
            run.succeeded &= run.outcomes.keys() - run.repeatable
        advance(session, "2h")
        if attempt.outcome == "dead" or data.draw(st.integers(0, 5), label="cancel") == 5:
            brooq.cancel(session, job.id)
            run.note_replay(was_dead=attempt.outcome == "dead")
            job = session.get_one(Job, brooq.replay(session, job.id).id)


@pytest.mark.parametrize("mode", ["sync", "async", "concurrent"])
def test_attempts_agree(engine: Engine, make_queue: MakeQueue, mode: str) -> None:
    queue, runs = make_queue(engine, max_attempts=2), list[Run]()
    queue.register("sync", lambda claim: run_sync(runs[-1].attempt(claim)))

    @queue.handler("async")
    async def handle(claim: Claim) -> None:
        await runs[-1].attempt(claim)

    @given(blocks(2, concurrent=mode == "concurrent"), st.lists(errors, min_size=10, max_size=30), st.data())
    @settings(max_examples=int(EXAMPLES or 20), derandomize=not EXAMPLES, suppress_health_check=list(HealthCheck))
    def check(program: list[Node], failures: list[type[Exception] | None], data: st.DataObject) -> None:
        for number, operation in enumerate(walk(program)):
            operation.name = f"{operation.kind}{number}"
        runs.append(Run(program, iter(failures), mode))
        with rolled_back(queue) as session:
            play(session, queue, runs[-1], data)

    check()
