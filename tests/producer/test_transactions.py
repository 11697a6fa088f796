"""Every entry point behaves the same in every kind of transaction, whatever the driver."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.ext.asyncio import (
    AsyncEngine,
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, JobNotFound
from sqlalchemy_brooq.util.uuid7 import new_id
from tests.support.entry_points import committed_probes, create_probe_table, open_transaction
from tests.support.recording import Notifications, capture_commits, capture_notifications, committed_jobs

OpenTransaction = Callable[[AsyncEngine], AbstractAsyncContextManager[Any]]


@asynccontextmanager
async def session(engine: AsyncEngine) -> AsyncIterator[Any]:
    async with AsyncSession(engine) as session, session.begin():
        yield session


@asynccontextmanager
async def savepoint(engine: AsyncEngine) -> AsyncIterator[Any]:
    async with AsyncSession(engine) as session, session.begin(), session.begin_nested():
        yield session


@asynccontextmanager
async def scoped_session(engine: AsyncEngine) -> AsyncIterator[Any]:
    registry = async_scoped_session(async_sessionmaker(engine), scopefunc=asyncio.current_task)
    yield registry
    await registry.commit()
    await registry.remove()


@asynccontextmanager
async def connection(engine: AsyncEngine) -> AsyncIterator[Any]:
    async with engine.begin() as connection:
        yield connection


@asynccontextmanager
async def joined(engine: AsyncEngine) -> AsyncIterator[Any]:
    async with (
        engine.begin() as connection,
        AsyncSession(connection, join_transaction_mode="create_savepoint") as session,
    ):
        yield session
        await session.commit()


@asynccontextmanager
async def autocommit(engine: AsyncEngine) -> AsyncIterator[Any]:
    async with AsyncSession(engine.execution_options(isolation_level="AUTOCOMMIT")) as session, session.begin():
        yield session


async def maybe_await(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def produce(session_like: Any, prefix: str) -> None:
    """Call every entry point, and check that the transaction stays usable."""
    enqueue, enqueue_many, cancel, replay = (
        getattr(brooq, prefix + name) for name in ("enqueue", "enqueue_many", "cancel", "replay")
    )
    await maybe_await(session_like.execute(text("INSERT INTO probe VALUES (1)")))
    existing = await maybe_await(enqueue(session_like, Job("t", idempotency_key="existing")))
    assert not existing.created
    new = await maybe_await(enqueue(session_like, Job("t", {"n": 1}, idempotency_key="new", delay="1h")))
    assert new.created
    many = [*(Job("many") for _ in range(150)), Job("t", idempotency_key="existing"), Job("many", idempotency_key="K")]
    results = await maybe_await(enqueue_many(session_like, (job for job in many)))
    assert [n for n, result in enumerate(results) if not result.created] == [150]
    assert results[150].id == existing.id
    for entry_point in (enqueue, enqueue_many):
        bad = Job("t")
        bad.payload["late"] = "\x00"
        with pytest.raises(InvalidJob):
            await maybe_await(entry_point(session_like, bad if entry_point is enqueue else [Job("t"), bad]))
    assert await maybe_await(cancel(session_like, new.id))
    assert not await maybe_await(cancel(session_like, str(new.id)))
    with pytest.raises(JobNotFound):
        await maybe_await(cancel(session_like, new_id()))
    again = await maybe_await(replay(session_like, new.id))
    assert again.created
    assert await maybe_await(replay(session_like, new.id)) == (again.id, False)
    if hasattr(session_like, "add"):
        session_like.add_all([Job("added"), Job("added", idempotency_key="K"), Job("t", idempotency_key="existing")])
    await maybe_await(session_like.execute(text("INSERT INTO probe VALUES (2)")))


@pytest.fixture
def prepared(engine: Engine) -> Engine:
    """A database with the probe table and one keyed job."""
    with Session(engine) as session, session.begin():
        brooq.enqueue(session, Job("t", "existing", idempotency_key="existing"))
    return create_probe_table(engine)


def check(engine: Engine, notifications: Notifications, commits: list[Any], *, has_added: bool) -> None:
    """Check the effects of `produce`."""
    assert committed_probes(engine) == {1, 2}
    found = [(row.topic, row.state, row.payload) for row in committed_jobs(engine)]
    assert found[:3] == [("t", "pending", "existing"), ("t", "canceled", {"n": 1}), ("many", "pending", {})]
    assert [row for row in found[3:] if row[0] == "t"] == [("t", "pending", {"n": 1})]
    assert len(found) == 154 + (2 if has_added else 0)
    counts = {("t", True): 2, ("t", False): 3, ("many", True): 151}
    if has_added:
        counts |= {("t", False): 4, ("added", True): 2}
    assert [dict(changes.counts) for changes in commits] == [counts]
    assert set(notifications()) == {"t", "many", "added"} - (set() if has_added else {"added"})


@pytest.mark.parametrize(
    ("driver", "kind"),
    [
        ("psycopg", "session"),
        ("psycopg", "connection"),
        pytest.param("psycopg", "savepoint", marks=pytest.mark.extended),
        pytest.param("psycopg", "autocommit", marks=pytest.mark.extended),
        pytest.param("psycopg", "host", marks=pytest.mark.extended),
        pytest.param("psycopg", "joined", marks=pytest.mark.extended),
        pytest.param("psycopg2", "scoped_session", marks=pytest.mark.extended),
        pytest.param("psycopg2", "autocommit", marks=pytest.mark.extended),
    ],
)
def test_sync_entry_points(database_url: URL, prepared: Engine, driver: str, kind: str) -> None:
    custom_engine = create_engine(database_url.set(drivername=f"postgresql+{driver}"))

    with capture_notifications(database_url) as notifications, capture_commits() as commits:
        with open_transaction(kind, custom_engine) as session_like:
            asyncio.run(produce(session_like, ""))
        check(prepared, notifications, commits, has_added=kind != "connection")
    custom_engine.dispose()


@pytest.mark.parametrize(
    ("driver", "session_like"),
    [
        ("psycopg_async", session),
        pytest.param("psycopg_async", connection, marks=pytest.mark.extended),
        pytest.param("psycopg_async", joined, marks=pytest.mark.extended),
        pytest.param("asyncpg", savepoint, marks=pytest.mark.extended),
        pytest.param("asyncpg", scoped_session, marks=pytest.mark.extended),
        pytest.param("asyncpg", autocommit, marks=pytest.mark.extended),
    ],
)
def test_async_entry_points(database_url: URL, prepared: Engine, driver: str, session_like: OpenTransaction) -> None:
    async def main() -> None:
        custom_engine = create_async_engine(database_url.set(drivername=f"postgresql+{driver}"))
        async with session_like(custom_engine) as inner:
            await produce(inner, "a")
        await custom_engine.dispose()

    with capture_notifications(database_url) as notifications, capture_commits() as commits:
        asyncio.run(main())
        check(prepared, notifications, commits, has_added=session_like is not connection)
