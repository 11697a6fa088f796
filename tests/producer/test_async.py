"""Jobs in an ``AsyncSession`` need no lazy load, and each entry point rejects the wrong kind of session."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from sqlalchemy import URL, Engine, inspect
from sqlalchemy.ext.asyncio import (
    AsyncEngine,
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job

Work = Callable[[AsyncEngine], Awaitable[None]]
Run = Callable[[Work], None]


@pytest.fixture(params=["psycopg_async", pytest.param("asyncpg", marks=pytest.mark.extended)])
def run(request: pytest.FixtureRequest, database_url: URL) -> Run:
    """Run a coroutine with an engine of each async driver."""
    url = database_url.set(drivername=f"postgresql+{request.param}")

    async def main(work: Work) -> None:
        engine = create_async_engine(url)
        try:
            await work(engine)
        finally:
            await engine.dispose()

    return lambda work: asyncio.run(main(work))


def test_new_job_attributes_need_no_lazy_load(run: Run) -> None:
    async def work(async_engine: AsyncEngine) -> None:
        async with AsyncSession(async_engine, expire_on_commit=False) as session:
            job, duplicate = Job("t"), Job("t", idempotency_key="K")
            session.add(job)
            await session.flush()
            await brooq.aenqueue(session, duplicate)
            await session.commit()
            values = [(item.state, item.attempts, item.result, item.available_at is None) for item in (job, duplicate)]
            assert values == [("pending", 0, None, False)] * 2
            assert await brooq.acancel(session, job.id)
            assert job.state == "canceled"
            assert job.updated_at is not None

        async with AsyncSession(async_engine) as session:
            known = Job("t", idempotency_key="K")
            await brooq.aenqueue(session, known)
            assert (known.id, known.topic, known.idempotency_key, known.created) == (duplicate.id, "t", "K", False)
            assert inspect(known).persistent

    run(work)


@pytest.mark.parametrize("entry_point", [brooq.aenqueue, pytest.param(brooq.acancel, marks=pytest.mark.extended)])
def test_wrong_session_type_raises_type_error(session: Session, entry_point: Callable[..., Any]) -> None:
    name = entry_point.__name__
    takes = rf"{name}\(\) takes an AsyncSession, async_scoped_session or AsyncConnection, not "
    with pytest.raises(TypeError, match=rf"{takes}Session: call {name[1:]}\(\) instead"):
        asyncio.run(entry_point(session, Job("t")))
    with pytest.raises(TypeError, match=rf"{takes}NoneType"):
        asyncio.run(entry_point(None, Job("t")))
    sync: Callable[..., Any] = getattr(brooq, name[1:])
    for other in (AsyncSession(), async_scoped_session(async_sessionmaker(), scopefunc=lambda: 1)):
        with pytest.raises(TypeError, match=rf"not {type(other).__name__}: await {name}\(\) instead"):
            sync(other, Job("t"))


def test_existing_job_attributes_need_no_lazy_load(run: Run, engine: Engine) -> None:
    async def work(async_engine: AsyncEngine) -> None:
        async with AsyncSession(async_engine) as session:
            added, enqueued = (Job("t", payload, idempotency_key=str(payload)) for payload in (1, 2))
            session.add(added)
            await session.flush()
            await brooq.aenqueue(session, enqueued)
            assert [(job.created, job.payload, job.state) for job in (added, enqueued)] == [(False, 0, "pending")] * 2

    with Session(engine) as session, session.begin():
        session.add_all([Job("t", 0, idempotency_key="1"), Job("t", 0, idempotency_key="2")])

    run(work)
