"""Selecting topics, entering lifespans and leaving schedules alone in the test helpers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from typing import Any

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, testing

pytestmark = pytest.mark.extended


CLIENT: ContextVar[Any] = ContextVar("client", default=None)
REGION: ContextVar[str] = ContextVar("region", default="none")


def test_drain_selects_topics(engine: Engine, session: Session, caplog: pytest.LogCaptureFixture) -> None:
    queue = brooq.Queue(engine)

    @queue.task("mail.send", pool="mail")
    def send() -> None:
        brooq.current_claim().chain(Job("report"))

    queue.register("mail.bulk", lambda claim: None, pool="mail", global_concurrency=1)
    queue.register("report", lambda claim: None)

    def run(**selection: Any) -> list[str]:
        with session.begin_nested() as savepoint:
            session.add_all([send.job(), Job("mail.bulk"), Job("unknown")])
            topics = sorted(record.topic for record in testing.drain(session, queue, **selection))
            savepoint.rollback()
        return topics

    assert run(topics=[send]) == run(topics=send) == run(topics="mail.send") == ["mail.send"]
    assert run(topics=[send, "report"]) == ["mail.send", "report"]
    assert run(topics=["mail.*"]) == ["mail.bulk", "mail.send"]
    assert run(topics=[]) == []
    assert "no handler" not in caplog.text
    with pytest.raises(brooq.RegistrationError, match="did you mean report"):
        run(topics=["reprot"])


def add_lifespans(queue: brooq.Queue) -> list[str]:
    events = []

    @queue.lifespan
    async def client() -> AsyncIterator[None]:
        task, token = asyncio.current_task(), CLIENT.set(asyncio.get_running_loop())
        events.append("open")
        yield
        CLIENT.reset(token)
        events.append("close" if asyncio.current_task() is task else "closed in another task")

    @queue.lifespan
    def region() -> Iterator[None]:
        REGION.set("eu" if CLIENT.get() else "no client")
        yield

    @queue.task
    async def fetch() -> None:
        events.append(f"{CLIENT.get() is asyncio.get_running_loop()} {REGION.get()}")

    queue.register("plain", lambda claim: events.append(REGION.get()))
    return events


EXPECTED = ["False none", "none", "open", "True eu", "eu", "close", "open", "True eu", "close"]


def test_lifespans_are_entered_on_request(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)
    events = add_lifespans(queue)

    testing.run_job(session, queue, Job("fetch"))
    session.add(Job("plain"))
    testing.drain(session, queue)
    session.add_all([Job("fetch", priority=1), Job("plain")])
    testing.drain(session, queue, lifespan=True)
    testing.run_job(session, queue, Job("fetch"), lifespan=True)

    assert (events, REGION.get()) == (EXPECTED, "none")


def test_async_forms(database_url: URL) -> None:
    queue = brooq.Queue(create_async_engine(database_url.set(drivername="postgresql+asyncpg")))
    events = add_lifespans(queue)
    queue.register("tick", lambda claim: events.append("tick"), every="1h")

    async def main() -> None:
        async with testing.arolled_back(queue) as session:
            await testing.arun_job(session, queue, Job("fetch"))
            session.add_all([Job("fetch", priority=1), Job("plain")])
            await testing.adrain(session, queue, topics=["plain"])
            session.add(Job("plain", delay="1h"))
            await testing.aadvance(session, "2h", schedules=False)
            await testing.adrain(session, queue, lifespan=True)
            await testing.arun_job(session, queue, Job("fetch"), lifespan=True)

    asyncio.run(main())

    assert events == EXPECTED
