"""``**kwargs: Unpack[SomeTypedDict]``."""

from __future__ import annotations

import functools
import typing
from datetime import date
from typing import TYPE_CHECKING, Annotated, Any, Generic, NotRequired, Required, TypeVar, Unpack
from uuid import UUID

import pytest
import typing_extensions
from pydantic import Field
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import run_job

if TYPE_CHECKING:
    from flask import Request

T = TypeVar("T")
ID, DAY = UUID(int=7), date(2030, 5, 17)


class Recipient(typing.TypedDict):
    user_id: UUID
    day: NotRequired[date]


class Mail(Recipient, total=False):
    subject: Required[str]
    copies: int


class Extended(typing_extensions.TypedDict, Generic[T], total=False):
    user_id: typing_extensions.ReadOnly[Required[T]]
    subject: Annotated[Required[str], Field(min_length=1)]
    day: date
    copies: int
    others: list[T]


class Unresolved(typing.TypedDict):
    request: Request


Reserved = typing.TypedDict("Reserved", {"from": date, "reply-to": str})


def task_with(annotation: Any, queue: brooq.Queue, received: list[Any] | None = None, **options: Any) -> Any:
    async def send(tenant: int = 1, **kwargs: Any) -> None:
        assert received is not None
        received.append(kwargs)

    @functools.wraps(send)
    async def wrapper(*args: Any, **kwargs: Any) -> None:
        await send(*args, **kwargs)

    send.__annotations__["kwargs"] = wrapper.__annotations__["kwargs"] = annotation
    return queue.task(**options)(wrapper)


@pytest.mark.parametrize(
    "annotation", ["Unpack[Mail]", pytest.param("typing_extensions.Unpack[Extended[UUID]]", marks=pytest.mark.extended)]
)
def test_keys_are_checked_and_converted(engine: Engine, session: Session, annotation: str) -> None:
    queue, received = brooq.Queue(engine), list[Any]()
    task = task_with(annotation, queue, received, idempotency_key="{tenant}:{subject}")

    run_job(session, queue, job := task.job(user_id=ID, subject="Hi", day=DAY))

    assert (job.payload, job.idempotency_key) == ({"user_id": str(ID), "subject": "Hi", "day": "2030-05-17"}, "1:Hi")
    assert received == [{"user_id": ID, "subject": "Hi", "day": DAY}]
    assert task.job(2, user_id=ID, subject="Hi").payload == {"tenant": 2, "user_id": str(ID), "subject": "Hi"}
    with pytest.raises(TypeError, match="missing the argument 'subject'"):
        task.job(user_id=ID)
    with pytest.raises(TypeError, match="'subjct', did you mean subject"):
        task.job(user_id=ID, subjct="Hi")
    with pytest.raises(brooq.PayloadError, match="copies"):
        task.job(user_id=ID, subject="Hi", copies="5")
    record = run_job(session, queue, brooq.Job(task, {"subject": "Hi", "cc": 1}))
    assert record.error == "PayloadMismatch: user_id: missing argument; cc: unknown argument"


def test_type_arguments_and_constraints_apply() -> None:
    task = task_with("Unpack[Extended[UUID]]", brooq.Queue())

    assert task.job(user_id=ID, subject="Hi", others=[ID.hex]).payload["others"] == [str(ID)]
    with pytest.raises(brooq.PayloadError, match="at least 1 character"):
        task.job(user_id=ID, subject="")


def test_keys_need_not_be_identifiers() -> None:
    job = task_with(Unpack[Reserved], brooq.Queue()).job(**{"from": DAY, "reply-to": "a"})

    assert job.payload == {"from": "2030-05-17", "reply-to": "a"}


def test_key_function_needs_defaults_for_optional_keys() -> None:
    task = task_with("Unpack[Recipient]", brooq.Queue(), idempotency_key=lambda day=None, **_: day and f"{day:%Y}")

    assert [task.job(user_id=ID, **more).idempotency_key for more in ({}, {"day": DAY})] == [None, "2030"]
    with pytest.raises(brooq.ConfigError, match=r"'day'.*a default"):
        task_with("Unpack[Recipient]", brooq.Queue(), idempotency_key=lambda day, **_: str(day))


@pytest.mark.parametrize(
    ("annotation", "options", "message"),
    [
        ("Unpack[Unresolved]", {}, "'Unresolved'.*'Request'.*TYPE_CHECKING"),
        ("Unpack[tuple[int]]", {}, "needs a TypedDict"),
        ("Unpack[typing.TypedDict('Clash', {'tenant': int})]", {}, "'tenant' is both"),
        ("Unpack[Recipient]", {"every": "1h"}, "give user_id a default"),
    ],
)
def test_mistakes(annotation: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(brooq.RegistrationError, match=message):
        task_with(annotation, brooq.Queue(), **options)


def test_dict_that_stands_in_for_a_typed_dict() -> None:
    assert task_with("Unpack[dict]", brooq.Queue()).job(7, anything=ID).payload["anything"] == str(ID)


def test_error_names_the_task() -> None:
    task = task_with("Unpack[Recipient]", brooq.Queue())

    with pytest.raises(brooq.PayloadError, match=rf"user_id.*\(task {task.topic}\)"):
        task.job(7, user_id="x")
