"""The warning for a session that is closed with uncommitted jobs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from uuid import uuid4

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import rolled_back
from tests.support.host import managed_session
from tests.support.testing_app import run_in_loop

Warnings = Callable[[], int]


@pytest.fixture
def topic() -> str:
    """A topic of which this process has not warned yet."""
    return uuid4().hex


@pytest.fixture
def warnings(caplog: pytest.LogCaptureFixture, topic: str) -> Warnings:
    return lambda: caplog.text.count(f"a job of topic {topic} was discarded")


@pytest.mark.parametrize(
    "how",
    [
        "added",
        "flushed",
        pytest.param("savepoint", marks=pytest.mark.extended),
        pytest.param("enqueue", marks=pytest.mark.extended),
        pytest.param("enqueue_many", marks=pytest.mark.extended),
    ],
)
def test_closing_warns_once(engine: Engine, topic: str, warnings: Warnings, how: str) -> None:
    for _ in range(2):
        with Session(engine) as session:
            session.add(Job("earlier"))
            session.rollback()
            session.commit()
            if how == "enqueue":
                brooq.enqueue(session, Job(topic))
            elif how == "enqueue_many":
                brooq.enqueue_many(session, [Job(topic)])
            else:
                session.add(Job(topic))
            if how == "flushed":
                session.flush()
            elif how == "savepoint":
                session.begin_nested().rollback()
        assert warnings() == 1


@pytest.mark.parametrize("is_flushed", [pytest.param(False, marks=pytest.mark.extended), True])
def test_intended_discards_are_silent(engine: Engine, topic: str, warnings: Warnings, *, is_flushed: bool) -> None:
    def add(session: Session) -> None:
        session.add(Job(topic))
        if is_flushed:
            session.flush()

    with Session(engine) as session:
        add(session)
        session.commit()
        add(session)
        session.rollback()
        savepoint = session.begin_nested()
        add(session)
        savepoint.rollback()
        session.add(job := Job(topic))
        session.expunge(job)
    with suppress(KeyError), Session(engine) as session:
        add(session)
        raise KeyError
    with rolled_back(brooq.Queue(engine)) as session:
        add(session)

    assert warnings() == 0


def test_zope_abort_is_silent(engine: Engine, topic: str, warnings: Warnings) -> None:
    with managed_session(engine) as session:
        session.add(Job(topic))
        session.flush()
        session.info["manager"].abort()
        session.info["manager"].begin()

    assert not warnings()


def test_jobs_that_survive_the_session_are_silent(engine: Engine, topic: str, warnings: Warnings) -> None:
    with engine.begin() as connection, Session(connection) as session:
        brooq.enqueue(session, Job(topic, idempotency_key="k"))
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        brooq.enqueue(session, Job(topic))
        brooq.enqueue_many(session, [Job(topic)])
    with Session(engine) as session:
        assert not brooq.enqueue(session, Job(topic, idempotency_key="k")).created

    assert warnings() == 0


@pytest.mark.extended
def test_async_session(async_url: URL, topic: str, warnings: Warnings) -> None:
    engine = create_async_engine(async_url)

    @asynccontextmanager
    async def dependency() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(engine) as session:
            yield session

    @asynccontextmanager
    async def closing() -> AsyncIterator[AsyncSession]:
        session = AsyncSession(engine)
        try:
            yield session
        finally:
            await session.close()

    async def main() -> None:
        for context in (AsyncSession(engine), dependency(), closing()):
            with suppress(KeyError):
                async with context as session:
                    session.add(Job(topic))
                    await session.flush()
                    raise KeyError
        assert warnings() == 0
        async with dependency() as session:
            session.add(Job(topic))
        assert warnings() == 1

    run_in_loop(engine, main)
