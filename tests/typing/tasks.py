"""The static types of tasks. Both mypy and pyright report an ignore comment that is not needed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Concatenate, NotRequired, ParamSpec, TypedDict, TypeVar, Unpack, assert_type
from uuid import UUID

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import assert_enqueued

P = ParamSpec("P")
R = TypeVar("R")

queue = brooq.Queue()


@queue.task
def send(order_id: UUID, resend: bool = False) -> str:
    return ""


@queue.task(max_attempts=3, priority=1, idempotency_key="{url}")
async def fetch(url: str) -> int:
    return 0


@queue.task("ledger.post", transactional=True)
def post(session: Session, amount: int) -> None: ...


@queue.task(transactional=True)
async def apost(db: AsyncSession, *, amount: int) -> int:
    return amount


async def accepted(order_id: UUID, session: Session, async_session: AsyncSession) -> None:
    assert_type(send(order_id), str)
    assert_type(await fetch("a"), int)
    assert_type(post(session, 1), None)
    assert_type(await apost(async_session, amount=1), int)
    assert_type(send.using(delay="5m").using(depends_on=[post.job(1)]).job(order_id, resend=True), brooq.Job)
    assert_enqueued(session, post)
    queue.task(on_failure=send.using(on_failure="topic"))
    brooq.Job("t", on_failure=post)


def rejected(order_id: UUID, session: Session) -> None:
    send.job("1")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    send.job()  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]
    send.job(order_id, again=True)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]
    fetch.using(priority=1).job(1)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    fetch.using(priority="high")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    post.job(session)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    post(1, 1)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    queue.task(max_retries=3)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue]


class Request: ...


class Mail(TypedDict):
    to: str
    copies: NotRequired[int]


def with_request(function: Callable[Concatenate[Request, P], R]) -> Callable[P, R]:
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        return function(Request(), *args, **kwargs)

    return wrapper


def welcome_key(user_id: UUID) -> str | None:
    return f"welcome:{user_id}"


def is_temporary(error: BaseException) -> bool:
    return isinstance(error, OSError)


@queue.task(injected="request", idempotency_key=welcome_key, retry_on=is_temporary, attempt_timeout="never")
@with_request
def welcome(request: Request, user_id: UUID) -> int:
    raise brooq.RetryLater


@queue.task(injected=["request"], transactional=True)
@with_request
def charge(request: Request, session: Session, amount: int) -> None: ...


@queue.task
async def mail(**kwargs: Unpack[Mail]) -> None: ...


def injected_and_unpacked(user_id: UUID, session: Session) -> None:
    assert_type(welcome(user_id), int)
    assert_type(charge(session, 1), None)
    session.add_all([welcome.job(user_id), charge.job(1), mail.job(to="a"), queue.tasks["mail"].job(to="a", copies=2)])

    welcome.job(Request())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    welcome.job()  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]
    charge.job("1")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    mail.job(to=1)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    mail.job(copies=1)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]
    welcome.using(idempotency_key=welcome_key)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    queue.tasks["mail"] = mail  # type: ignore[index]  # pyright: ignore[reportIndexIssue]
