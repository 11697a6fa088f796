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
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import advance, drain
from tests.support.queues import MakeQueue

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

    session.add(Job("t"))
    assert outcomes(session, queue) == ["failed"] * 4 + ["done"]
    assert delays == [1] * 4
    assert is_last == [False, False] + [True, False] * 4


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


def test_job_of_the_previous_version_continues(session: Session, queue: brooq.Queue) -> None:
    @queue.handler("t", keep_result=True)
    def handle(claim: Claim) -> Any:
        receipt = claim.step("charge", charge)
        claim.sleep("nap", "1h")
        return [receipt.id, claim.receive("m", timeout="1h"), claim.step("ship", int, "3")]

    session.add(job := Job("t"))
    session.flush()
    for statement in (
        f"""INSERT INTO brooq_step VALUES (:id, 'charge', '{{"id": "{UUID(int=8)}", "total": "1"}}')""",
        """INSERT INTO brooq_step VALUES (:id, 'nap', '{"sleep": 3600.0}', now() - interval '2 hours')""",
        "INSERT INTO brooq_message VALUES (:id, 'm', '2', false, true)",
    ):
        session.execute(text(statement), {"id": job.id})
    drain(session, queue)
    assert job.result == [str(UUID(int=8)), 2, 3]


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
    assert session.scalar(text("SELECT value FROM brooq_step WHERE name = '10'")) == charge().model_dump(mode="json")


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
            returning(Receipt, {"id": "hunter2"}),
            {"id": "hunter2"},
            "correct the annotation or the value",
            marks=pytest.mark.extended,
        ),
    ],
    ids=["missing", "vague", "wrong"],
)
def test_json_form_comes_with_one_warning(
    session: Session, queue: brooq.Queue, caplog: pytest.LogCaptureFixture, function: Any, expected: Any, advice: str
) -> None:
    assert results_of(session, queue, [function] * 2) == [[expected] * 2] * 2

    assert advice in caplog.messages[0]
    assert "step '0'" in caplog.messages[0]
    assert "step '1'" not in caplog.text
    assert "hunter2" not in caplog.text
