"""The arguments of a task reach the worker unchanged, or are rejected by ``job()``."""

from __future__ import annotations

import functools
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import ANY
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel, Field, SecretStr
from sqlalchemy import Engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import assert_enqueued, run_job
from tests.support.task_values import PRIVATE, Color, task_for


@dataclass
class Attachment:
    content: bytes
    sent_at: datetime | None = None
    size: int = field(init=False, default=0)


class Customer(BaseModel):
    full_name: str = Field(alias="fullName")
    since: date


class Point(msgspec.Struct):
    x: int


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"

    id: Mapped[int] = mapped_column(primary_key=True)


ROUND_TRIPS: list[tuple[Any, Any]] = [
    (int, 10**30),
    (float, 1e17),
    (str, 'é"\\😀'),
    (bytes, b"\xff\x00"),
    (UUID, UUID(int=7)),
    (UUID | None, None),
    (datetime, datetime(2030, 5, 17, 8, 0, 0, 5, UTC)),
    (date, date(2030, 5, 17)),
    (timedelta, timedelta(days=400, microseconds=1)),
    (Decimal, Decimal("0.10000000000000000000001")),
    (Color, Color.RED),
    (Path, Path("a/b")),
    (int | str, "5"),
    (tuple[int, UUID], (1, UUID(int=7))),
    (set[int], {1, 2}),
    (dict[int, Decimal], {1: Decimal("1.5")}),
    (dict[UUID, Color], {UUID(int=7): Color.RED}),
    (dict[Path, int], {Path("a"): 1}),
    (list[Attachment], [Attachment(b"abcd", datetime(2030, 5, 17, tzinfo=UTC))]),
    (Customer, Customer(fullName="Ada", since=date(2030, 5, 17))),
    (Point, Point(1)),
    (None, {"a": [1, None, 1.5]}),
]


def test_values_survive_round_trip(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)
    for annotation, value in ROUND_TRIPS:
        received: list[Any] = []
        task = task_for(annotation, queue, received.append)

        run_job(session, queue, task.job(value))

        assert [(type(each), each) for each in received] == [(type(value), value)]
        assert_enqueued(session, task, {"value": value})
        assert_enqueued(session, task, {"value": ANY})


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (int, PRIVATE, "value: Input should be a valid integer"),
        (int, "5", "valid integer"),
        (int, True, "valid integer"),
        (str, UUID(int=1), "valid string"),
        (UUID, PRIVATE, "UUID"),
        (dict[str, int], {PRIVATE: PRIVATE}, "valid integer"),
        (Attachment, Attachment(b"", PRIVATE), "value.sent_at"),  # type: ignore[arg-type]
        (Point, Point(PRIVATE), "value.x"),  # type: ignore[arg-type]
        (float, float("nan"), "not JSON"),
        (str, f"{PRIVATE}\0", "NUL"),
        (None, PRIVATE.encode(), "not JSON"),
        (dict[str, Any], {"tags": {PRIVATE}}, "not JSON"),
        (SecretStr, SecretStr(PRIVATE), "asterisks"),
        (int, User(1), "primary key"),
        (None, {"users": [User(1)]}, "primary key"),
    ],
    ids=lambda _: "case",
)
def test_invalid_value_is_rejected_without_being_quoted(annotation: Any, value: Any, message: str) -> None:
    with pytest.raises(brooq.PayloadError, match=message) as caught:
        task_for(annotation, brooq.Queue()).job(value)

    assert PRIVATE not in "".join(traceback.format_exception(caught.value))


def test_orm_annotation_is_rejected() -> None:
    with pytest.raises(brooq.RegistrationError, match="primary key"):
        task_for(User | None, brooq.Queue())


def test_missing_and_unknown_arguments() -> None:
    task = task_for(int, brooq.Queue())

    with pytest.raises(TypeError, match=r"function\.job\(\): missing .* 'value'"):
        task.job()
    with pytest.raises(TypeError, match="unexpected keyword argument 'valeu'"):
        task.job(valeu=1)
    with pytest.raises(TypeError, match="too many"):
        task.job(1, 2)


def test_option_of_the_job_is_refused_with_the_call_that_sets_it() -> None:
    queue = brooq.Queue()

    @queue.task
    def mail(to: str, priority: str = "bulk") -> None: ...

    @queue.task
    def anything(to: str, **others: str) -> None: ...

    with pytest.raises(TypeError, match=r"'delay'.*mail\.using\(delay=\.\.\., unique_key=\.\.\.\)\.job\("):
        mail.job("ada", priority="first", delay="5m", unique_key="ada")  # type: ignore[call-arg]
    assert mail.job("ada", priority="first").payload == {"to": "ada", "priority": "first"}
    assert anything.job("ada", delay="5m").payload == {"to": "ada", "delay": "5m"}


def test_all_kinds_of_parameters(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)

    def decorator(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return ["wrapped", *function(*args, **kwargs)]

        return wrapper

    @queue.task
    @decorator
    def mixed(topic: int, payload: int = 2, /, self: int = 3, *, priority: int, delay: int = 5, **rest: date) -> Any:
        return [topic, payload, self, priority, delay, rest["claim"].year]

    job = mixed.job(1, self=30, priority=40, claim=date(2030, 5, 17))
    run_job(session, queue, job)

    assert (job.payload, job.priority) == ({"topic": 1, "self": 30, "priority": 40, "claim": "2030-05-17"}, 0)
    assert job.result == ["wrapped", 1, 2, 30, 40, 5, 2030] == mixed(1, self=30, priority=40, claim=date(2030, 5, 17))


@pytest.mark.parametrize(
    ("on_invalid", "outcome"), [("retry", "failed"), pytest.param("dead", "dead", marks=pytest.mark.extended)]
)
def test_mismatch_in_worker_follows_on_invalid(engine: Engine, session: Session, on_invalid: Any, outcome: str) -> None:
    queue = brooq.Queue(engine)

    @queue.task(on_invalid=on_invalid, retry_on=OSError)
    def ship(order: int) -> None: ...

    for payload, error in [
        ({"order": PRIVATE}, "order: Input should be a valid integer"),
        ({"order": True}, "order: Input should be a valid integer"),
        ({"order": 1, "express": PRIVATE}, "express: unknown argument"),
        ({"ada@post.example": 1}, "order: missing argument; payload: unknown argument"),
        ([PRIVATE], "payload: must be an object of arguments, got list"),
    ]:
        record = run_job(session, queue, brooq.Job("ship", payload))
        assert (record.outcome, record.error) == (outcome, f"PayloadMismatch: {error}")
