"""A worker converts payloads to the arguments of tasks, and reports those that do not match."""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated, Any, NamedTuple

import pydantic
import pytest
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import HandlerOptions, Job, PayloadMismatch
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.recording import committed_jobs
from tests.support.sync_async import MakeHarness, QueueHarness, write_effect
from tests.support.waiting import eventually, job_row

pytestmark = pytest.mark.extended


SECRET = "4111-1111-1111-1111"  # noqa: S105


@dataclass
class Line:
    price: float


@dataclass
class Order:
    number: int
    items: list[Line]


PAYLOAD = {"order": {"number": 5, "items": [{"price": 1.5}]}}
INVALID_PAYLOAD = {"order": {"number": 5, "items": [{"price": 1}, {"price": 2}, {"price": SECRET}]}}
LAST_ERROR = "PayloadMismatch: order.items[2].price: Input should be a valid number"


class Recorder:
    """Records the payloads that handlers receive."""

    def __init__(self) -> None:
        self.payloads: list[Any] = []

    def __call__(self, payload: Any) -> None:
        self.payloads.append(payload)


@pytest.fixture
def recorder() -> Recorder:
    return Recorder()


def non_transactional(harness: QueueHarness, recorder: Recorder, **options: Any) -> None:
    if harness.kind == "sync":

        def handle(order: Order) -> None:
            recorder(order)

        harness.queue.task("t", **options)(handle)
    else:

        async def ahandle(order: Order) -> None:
            await asyncio.sleep(0)
            recorder(order)

        harness.queue.task("t", **options)(ahandle)


def transactional(harness: QueueHarness, recorder: Recorder, **options: Any) -> None:
    if harness.kind == "sync":

        def handle(session: Session, order: Order) -> None:
            write_effect(session, order.number)
            recorder(order)

        harness.queue.task("t", transactional=True, **options)(handle)
    else:

        async def ahandle(session: AsyncSession, order: Order) -> None:
            await session.run_sync(write_effect, order.number)
            recorder(order)

        harness.queue.task("t", transactional=True, **options)(ahandle)


Kind = Callable[..., None]


@pytest.fixture(autouse=True)
def _no_deployment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every job as too old to wait for a newer worker."""
    monkeypatch.setattr("sqlalchemy_brooq.worker.execution.retry.DEPLOYMENT_WINDOW", timedelta(0))


@pytest.mark.parametrize(
    ("make_harness", "kind"), [("sync", transactional), ("async", non_transactional)], indirect=["make_harness"]
)
def test_invalid_payload_fails_and_names_field(
    make_harness: MakeHarness, recorder: Recorder, kind: Kind, caplog: pytest.LogCaptureFixture
) -> None:
    harness = make_harness()
    kind(harness, recorder, max_attempts=2)
    (job_id,) = harness.add(Job("t", INVALID_PAYLOAD))
    with caplog.at_level(logging.DEBUG):
        harness.start()
        found = harness.wait_for_state(job_id, "dead")

    assert (found["attempts"], found["last_error"]) == (2, LAST_ERROR)
    assert recorder.payloads == harness.notes() == []
    assert SECRET not in caplog.text
    assert harness.outcomes("t") == {"failed": 1, "dead": 1}


def test_handler_can_raise_invalid_payload(engine: Engine, make_queue: MakeQueue) -> None:
    retried, dead, canceled = add_jobs(engine, Job("retried"), Job("dead"), Job("canceled"))
    queue = make_queue(engine, max_attempts=2, backoff_base="1ms")

    def handle(claim: brooq.Claim) -> None:
        raise PayloadMismatch("total: negative")

    def cancel(claim: brooq.Claim) -> None:
        raise PayloadMismatch("total: negative") from brooq.CancelJob()

    queue.register("retried", handle)
    queue.register("dead", handle, HandlerOptions(on_invalid="dead"))
    queue.register("canceled", cancel, HandlerOptions(on_invalid="dead"))
    queue.start()
    eventually(all_settled(engine))

    found = [job_row(engine, job_id) for job_id in (retried, dead, canceled)]
    assert [(row["state"], row["attempts"]) for row in found] == [("dead", 2), ("dead", 1), ("canceled", 1)]
    assert {row["last_error"] for row in found} == {"PayloadMismatch: total: negative"}


# -- kinds of callables


class Shop:
    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder

    def method(self, order: Annotated[Order, "of the shop"]) -> None:
        self.recorder(order)

    def __call__(self, order: Order | Line) -> None:
        self.recorder(order)


def logged(function: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(function)
    def call(**arguments: Any) -> None:
        function(**arguments)

    return call


def with_prefix(recorder: Recorder, order: Order) -> None:
    recorder(order)


CALLABLES: dict[str, Callable[[Recorder], Callable[..., None]]] = {
    "method": lambda recorder: Shop(recorder).method,
    "object": Shop,
    "partial": lambda recorder: functools.partial(with_prefix, recorder),
    "wrapped": lambda recorder: logged(Shop(recorder).method),
}


@pytest.mark.parametrize("make", CALLABLES.values(), ids=CALLABLES)
def test_annotations_of_any_callable_are_resolved(
    engine: Engine, make_queue: MakeQueue, recorder: Recorder, make: Callable[[Recorder], Callable[..., None]]
) -> None:
    add_jobs(engine, Job("t", PAYLOAD))
    queue = make_queue(engine)
    queue.task("t")(make(recorder))
    queue.start()

    eventually(all_settled(engine))
    assert recorder.payloads == [Order(5, [Line(1.5)])]


class Point(NamedTuple):
    x: int
    y: int


class Shape(pydantic.BaseModel):
    size: tuple[int, int] = (0, 0)
    points: list[Point] = []
    labels: dict[int, tuple[str, str] | int] = {}


def test_tuple_of_wrong_length_is_invalid_payload(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.task("t", on_invalid="dead")
    def handle(shape: Shape) -> None: ...

    payloads: list[object] = [{"size": [1]}, {"size": [1, 2, 3]}, {"points": [[1]]}, {"labels": {"1": []}}, []]
    for payload in payloads:
        queue.enqueue(Job("t", {"shape": payload}))
    with queue:
        eventually(all_settled(engine))

    outcomes = {(row.state, row.attempts, row.last_error.split(":")[0]) for row in committed_jobs(engine)}
    assert outcomes == {("dead", 1, "PayloadMismatch")}
