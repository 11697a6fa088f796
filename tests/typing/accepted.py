"""Application code that mypy, pyright and ty must accept. A test also registers all of these handlers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, assert_type

import msgspec
import pydantic
from alembic import op
from alembic.operations import Operations
from prometheus_client import CollectorRegistry
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from typing_extensions import TypedDict

import sqlalchemy_brooq as brooq


@dataclass(frozen=True)
class Order:
    number: int


class Address(TypedDict):
    street: str


class Parcel(msgspec.Struct):
    weight: int


class Invoice(pydantic.BaseModel):
    total: int


class CustomSession(Session):
    pass


class CustomAsyncSession(AsyncSession):
    pass


URL = "postgresql+psycopg://shop@localhost/shop"

queue = brooq.Queue(create_engine(URL), metrics_registry=CollectorRegistry())
async_queue = brooq.Queue(create_async_engine(URL), metrics_registry=CollectorRegistry())


@queue.handler("untyped")
def untyped(claim: brooq.Claim) -> int:
    return claim.attempt


@queue.handler("untyped.async", max_attempts=3, attempt_timeout="1m")
async def untyped_async(claim: brooq.Claim) -> str:
    return claim.topic


@queue.handler("default")
def default(claim: brooq.Claim, dry: bool = False) -> None: ...


@queue.handler("transactional", transactional=True)
def transactional(claim: brooq.Claim, session: Session) -> bool:
    return session.is_active


@queue.handler("transactional.own", transactional=True)
def own_session(claim: brooq.Claim, session: CustomSession) -> None: ...


@async_queue.handler("transactional", transactional=True)
async def async_transactional(claim: brooq.Claim, session: AsyncSession) -> bool:
    return session.is_active


@async_queue.handler("transactional.own", transactional=True)
async def async_own_session(claim: brooq.Claim, session: CustomAsyncSession) -> None: ...


def decorators_preserve_types() -> None:
    assert_type(untyped(claim()), int)
    assert_type(default(claim(), dry=True), None)
    assert_type(transactional(claim(), session=Session()), bool)


def untyped_callback() -> Callable[[brooq.Claim], Awaitable[str]]:
    return untyped_async


def transactional_callback() -> Callable[[brooq.Claim, AsyncSession], Awaitable[bool]]:
    return async_transactional


def other_callables(queue: brooq.Queue) -> None:
    class Callables:
        def __call__(self, claim: brooq.Claim) -> None: ...

        def method(self, claim: brooq.Claim) -> None: ...

    def with_url(url: str, claim: brooq.Claim) -> None: ...

    def optional_session(claim: brooq.Claim, session: Session | None = None) -> None: ...

    options: dict[str, Any] = {"max_attempts": 2}
    queue.handler("object")(Callables())
    queue.handler("method")(Callables().method)
    queue.handler("partial")(partial(with_url, "https://mail.example"))
    queue.register("registered", Callables().method, brooq.HandlerOptions(**options, on_invalid="dead"))
    for flag in (True, False):
        queue.handler(f"flag.{int(flag)}", transactional=flag)(optional_session)


def claim() -> brooq.Claim:
    raise NotImplementedError


def jobs() -> list[brooq.Job]:
    address: Address = {"street": "Rue de la Paix"}
    return [brooq.Job("t", payload) for payload in (Order(1), address, Parcel(1), Invoice(total=1), {"any": ["JSON"]})]


def settings() -> None:
    config = brooq.Config(lease="30s", reaper_period=None, workers=4)
    assert_type(config.lease, timedelta)
    assert_type(config.reaper_period, timedelta)
    assert_type(config.max_requeues, int | None)
    assert_type(brooq.HandlerOptions(backoff_max="1m", keep_result=True).backoff_max, timedelta | None)


def is_finished(job: brooq.Job) -> bool:
    assert_type(job.state, brooq.JobState)
    return job.state == "done" or job.state is brooq.JobState.DEAD


def revision(operations: Operations) -> None:
    brooq.migrations.upgrade(op, to="brooq0003", since="base" if op.get_context().as_sql else None)
    brooq.migrations.downgrade(op, to="base", since="brooq0003")
    brooq.migrations.upgrade(operations, to="brooq0003")


def shared_limit(queue: brooq.Queue, options: brooq.LimitKeywords) -> None:
    crm = brooq.Limit("crm", rate_limit="10/s", fifo=True)
    assert_type(brooq.Limit("other", **options).name, str)

    @queue.task(limit=crm, concurrency_key="{account}")
    def create_contact(account: str) -> None: ...

    @queue.handler("delete_contact", limit=crm)
    def delete_contact(claim: brooq.Claim) -> None: ...
