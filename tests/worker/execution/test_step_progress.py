"""Progress renews the attempts, and steps return what their functions' annotations say."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Any, Self, TypeVar
from uuid import UUID

import pydantic
import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session
from typing_extensions import TypedDict

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import advance, drain, run_job
from tests.support.queues import MakeQueue
from tests.support.steps import Service, finish, replay

T = TypeVar("T")
ID = UUID(int=7)


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine, max_attempts=2)


def outcomes(session: Session, queue: brooq.Queue) -> list[str]:
    """Run the jobs through their retries and sleeps."""
    found: list[str] = []
    while records := drain(session, queue):
        found += [record.outcome for record in records]
        advance(session, "1d")
    return found


def fail_once(failed: set[int], number: int) -> None:
    if number not in failed:
        failed.add(number)
        raise OSError


def test_job_survives_a_failure_in_each_step(session: Session, queue: brooq.Queue) -> None:
    failed: set[int] = set()
    is_last, delays = [], []

    def backoff(attempt: int, _error: BaseException) -> str:
        delays.append(attempt)
        return "1s"

    @queue.handler("t", backoff=backoff)
    def handle(claim: Claim) -> None:
        is_last.append(claim.is_last_attempt)
        try:
            for number in range(4):
                claim.step(str(number), fail_once, failed, number)
        finally:
            is_last.append(claim.is_last_attempt)

    session.add(job := Job("t"))
    assert outcomes(session, queue) == ["failed"] * 4 + ["done"]
    assert (job.attempts, delays) == (1, [1] * 4)
    assert is_last == [False, False] + [True, False] * 4


@pytest.mark.extended
@pytest.mark.parametrize(
    ("max_attempts", "expected"),
    [pytest.param(1, ["dead"], marks=pytest.mark.extended), (3, ["failed", "failed", "dead"])],
)
def test_step_that_always_fails_makes_the_job_dead(
    session: Session, queue: brooq.Queue, max_attempts: int, expected: list[str]
) -> None:
    @queue.handler("t", max_attempts=max_attempts)
    def handle(claim: Claim) -> None:
        claim.step("a", int)
        claim.receive("m", timeout=0)
        claim.step("b", int, "not a number")

    session.add(job := Job("t"))
    brooq.send(session, job.id, "m")
    assert outcomes(session, queue) == expected


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "state"),
    [
        ("message", "done"),
        pytest.param("sleep", "dead", marks=pytest.mark.extended),
        pytest.param("timeout", "dead", marks=pytest.mark.extended),
        pytest.param("error", "dead", marks=pytest.mark.extended),
    ],
)
def test_only_results_and_messages_are_progress(session: Session, queue: brooq.Queue, kind: str, state: str) -> None:
    failed: set[int] = set()

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        for number in range(3):
            with suppress(TimeoutError, ValueError):
                if kind in ("message", "timeout"):
                    claim.receive(f"{kind} {number}", timeout=0)
                elif kind == "error":
                    claim.step(f"error {number}", int, "x")
            if kind in ("sleep", "error"):
                claim.sleep(str(number), "1s")
            fail_once(failed, number)

    session.add(job := Job("t"))
    for number in range(3):
        brooq.send(session, job.id, f"message {number}")
    assert outcomes(session, queue)[-1] == state


def test_each_step_takes_one_statement(session: Session, queue: brooq.Queue) -> None:
    statements: list[str] = []

    @queue.handler("t", retry_on=OSError, keep_result=True)
    def handle(claim: Claim) -> int:
        statements.clear()
        claim.step("first", int)
        with suppress(brooq.StepFailed):
            claim.step("failing", int, "x")
        claim.step("after a failure", int)
        return sum("SAVEPOINT" not in statement for statement in statements)

    def record(statement: str, **_: object) -> None:
        statements.append(statement)

    event.listen(Engine, "before_cursor_execute", record, named=True)
    try:
        run_job(session, queue, job := Job("t"))
    finally:
        event.remove(Engine, "before_cursor_execute", record)

    assert job.result == 1 + 3  # the first step also reads the stored ones


# -- the types of results


class Receipt(pydantic.BaseModel):
    id: UUID
    total: Decimal
    note: str = ""

    @classmethod
    def fetch(cls) -> Self:
        return cls(**dict(charge()))


class Renamed(pydantic.BaseModel):
    name: str = pydantic.Field(serialization_alias="Name")


@dataclass
class Blob:
    data: bytes


class Count(TypedDict):
    id: int


class Basket(TypedDict):
    receipt: Receipt


def charge() -> Receipt:
    return Receipt(id=ID, total=Decimal("9.90"))


def returning(annotation: Any, value: Any) -> Callable[[], Any]:
    def function() -> Any:
        return value

    function.__annotations__["return"] = annotation
    return function


class Gateway:
    def __call__(self) -> Receipt:
        return charge()

    async def acharge(self) -> Receipt:
        return charge()

    def start(self) -> Awaitable[Receipt]:
        return self.acharge()


def results_of(session: Session, queue: brooq.Queue, functions: list[Callable[[], Any]]) -> list[list[Any]]:
    """Return what the steps of *functions* have returned in each of two attempts."""
    results = []

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        results.append([await claim.astep(str(number), function) for number, function in enumerate(functions)])
        await claim.asleep("nap", "1s")

    session.add(Job("t"))
    assert outcomes(session, queue) == ["requeued", "done"]
    return results


def test_step_returns_its_annotation(session: Session, queue: brooq.Queue, caplog: pytest.LogCaptureFixture) -> None:
    values: list[tuple[Any, Any]] = [
        (list[Receipt] | None, [charge()]),
        (tuple[int, UUID], (1, ID)),
        (dict[int, datetime], {1: datetime.now(UTC)}),
        (set[str], {"a"}),
        (bytes, b"\xff"),
        (Blob, Blob(b"abcd")),
        (Renamed, Renamed(name="a")),
        (None, None),
        (T, [1]),
        ("Undefined", {"a": 1}),
    ]
    gateway = Gateway()
    receipts: list[Any] = [
        charge,
        partial(charge),
        gateway,
        gateway.acharge,
        gateway.start,
        Receipt.fetch,
        partial(Receipt, **dict(charge())),
    ]

    results = results_of(session, queue, [*(returning(*each) for each in values), *receipts])

    assert results == [[value for _, value in values] + [charge()] * len(receipts)] * 2
    assert not caplog.records
    assert session.scalar(text("SELECT data FROM brooq_step WHERE name = '10'")) == charge().model_dump(mode="json")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("function", "expected", "advice"),
    [
        (lambda: ID, str(ID), "returns a str instead of its function's UUID; give the function a return annotation"),
        pytest.param(
            returning(dict, {"id": ID}),
            {"id": str(ID)},
            "make the function's return annotation name the exact types",
            marks=pytest.mark.extended,
        ),
        pytest.param(
            returning(Count, {"id": "hunter2"}),
            {"id": "hunter2"},
            "correct the annotation or the value",
            marks=pytest.mark.extended,
        ),
        pytest.param(
            returning(dict[str, Receipt], {"a": None}),
            {"a": None},
            "correct the annotation",
            marks=pytest.mark.extended,
        ),
    ],
    ids=["missing", "vague", "wrong", "none for a model"],
)
def test_json_form_comes_with_one_warning(
    session: Session, queue: brooq.Queue, caplog: pytest.LogCaptureFixture, function: Any, expected: Any, advice: str
) -> None:
    assert results_of(session, queue, [function] * 2) == [[expected] * 2] * 2

    assert advice in caplog.messages[0]
    assert "step '0'" in caplog.messages[0]
    assert "step '1'" not in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.extended
def test_stored_result_that_no_longer_fits_stops_the_job(session: Session, queue: brooq.Queue) -> None:
    service, function = Service(), returning(Receipt, charge())

    @queue.handler("t", keep_result=True)
    def handle(claim: Claim) -> Any:
        try:
            receipt = claim.step("charge", function)
            claim.sleep("nap", "1h")
            return claim.step("ship", getattr, receipt, "total")
        except Exception:
            return service.step("refund")

    run_job(session, queue, job := Job("t"))
    advance(session, "1d")
    function = returning(Blob, None)
    assert finish(session, queue, job) == ["dead"]
    assert "step 'charge' does not fit" in str(job.last_error)

    function = returning(Receipt, None)
    assert finish(session, queue, copy := replay(session, job)) == ["done"]
    assert (copy.result, service.calls) == ("9.90", {})


@pytest.mark.extended
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Receipt, {"id": "hunter2"}),
        (list[Blob] | None, [{"id": "hunter2"}]),
        (dict[str, tuple[int, Receipt]], {"a": [1, {}]}),
        (Basket, {"receipt": {}}),
    ],
)
def test_new_result_that_would_arrive_as_a_dict_is_stored(
    session: Session, queue: brooq.Queue, annotation: Any, value: Any
) -> None:
    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        await claim.astep("a", returning(annotation, value))

    assert finish(session, queue, job := Job("t")) == ["dead"]
    assert "hunter2" not in str(job.errors)
    assert session.scalar(text("SELECT data FROM brooq_step")) == value
