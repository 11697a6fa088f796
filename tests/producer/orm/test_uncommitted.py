"""The warning for a session that is closed with uncommitted jobs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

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
def warnings(caplog: pytest.LogCaptureFixture) -> Warnings:
    return lambda: caplog.text.count("a job of topic mail was discarded")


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
def test_closing_warns_every_time(engine: Engine, warnings: Warnings, how: str) -> None:
    for expected in (1, 2):
        with Session(engine) as session:
            session.add(Job("earlier"))
            session.rollback()
            session.commit()
            if how == "enqueue":
                brooq.enqueue(session, Job("mail"))
            elif how == "enqueue_many":
                brooq.enqueue_many(session, [Job("mail")])
            else:
                session.add(Job("mail"))
            if how == "flushed":
                session.flush()
            elif how == "savepoint":
                session.begin_nested().rollback()
        assert warnings() == expected


def test_warning_names_each_topic_once_and_both_fixes(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    with Session(engine) as session:
        session.add_all([Job("mail"), Job("mail"), Job("print")])
        session.flush()
        session.add(Job("mail"))

    assert [message.partition(" was discarded")[0] for message in caplog.messages] == [
        "a job of topic mail",
        "a job of topic print",
    ]
    assert all("commit()" in message and "rollback()" in message for message in caplog.messages)


@pytest.mark.parametrize("is_flushed", [pytest.param(False, marks=pytest.mark.extended), True])
def test_intended_discards_are_silent(engine: Engine, warnings: Warnings, *, is_flushed: bool) -> None:
    def add(session: Session) -> None:
        session.add(Job("mail"))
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
        session.add(job := Job("mail"))
        session.expunge(job)
    with suppress(KeyError), Session(engine) as session:
        add(session)
        raise KeyError
    with rolled_back(brooq.Queue(engine)) as session:
        add(session)

    assert warnings() == 0


def test_zope_abort_is_silent(engine: Engine, warnings: Warnings) -> None:
    with managed_session(engine) as session:
        session.add(Job("mail"))
        session.flush()
        session.info["manager"].abort()
        session.info["manager"].begin()

    assert not warnings()


def test_jobs_that_survive_the_session_are_silent(engine: Engine, warnings: Warnings) -> None:
    with engine.begin() as connection, Session(connection) as session:
        brooq.enqueue(session, Job("mail", idempotency_key="k"))
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        brooq.enqueue(session, Job("mail"))
        brooq.enqueue_many(session, [Job("mail")])
    with Session(engine) as session:
        assert not brooq.enqueue(session, Job("mail", idempotency_key="k")).created

    assert warnings() == 0


@pytest.mark.extended
def test_async_session(async_url: URL, warnings: Warnings) -> None:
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
                    session.add(Job("mail"))
                    await session.flush()
                    raise KeyError
        assert warnings() == 0
        async with dependency() as session:
            session.add(Job("mail"))
        assert warnings() == 1

    run_in_loop(engine, main)
