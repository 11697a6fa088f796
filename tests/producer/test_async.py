"""The async entry points, on both async drivers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from sqlalchemy import URL, Engine, inspect, text
from sqlalchemy.ext.asyncio import (
    AsyncEngine,
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, JobNotFound, PayloadError
from tests.support.recording import capture_commits, committed_jobs

Work = Callable[[AsyncEngine], Awaitable[None]]
Run = Callable[[Work], None]


@pytest.fixture(params=["psycopg_async", "asyncpg"])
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


def test_async_entry_points_enqueue_jobs(run: Run, engine: Engine) -> None:
    async def work(async_engine: AsyncEngine) -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            result = await brooq.aenqueue(session, Job("enqueued", {"n": 1}, delay="1h"))
            many = await brooq.aenqueue_many(session, (Job("many", idempotency_key=key) for key in ("a", "a", "b")))
            session.add(Job("added", idempotency_key="K"))
        assert result.created
        assert [item.created for item in many] == [True, False, True]

    with capture_commits() as commits:
        run(work)

    assert [row.topic for row in committed_jobs(engine)] == ["enqueued", "many", "many", "added"]
    assert [dict(changes.counts) for changes in commits] == [
        {("enqueued", True): 1, ("many", True): 2, ("many", False): 1, ("added", True): 1}
    ]


def test_duplicate_key_keeps_transaction_usable(run: Run, engine: Engine) -> None:
    with Session(engine) as earlier, earlier.begin():
        first = brooq.enqueue(earlier, Job("t", idempotency_key="K"))
        earlier.execute(text("CREATE TABLE probe (n int PRIMARY KEY)"))

    async def work(async_engine: AsyncEngine) -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            await session.execute(text("INSERT INTO probe VALUES (1)"))
            job = Job("t", idempotency_key="K")
            assert await brooq.aenqueue(session, job) == (first.id, False)
            async with session.begin_nested():
                session.add(Job("t", idempotency_key="K"))
            with pytest.raises(PayloadError):
                await brooq.aenqueue(session, Job("t", {"when": object}))
            await session.execute(text("INSERT INTO probe VALUES (2)"))
        async with async_engine.begin() as connection:
            assert await brooq.aenqueue(connection, Job("t", idempotency_key="K")) == (first.id, False)
            assert await connection.scalar(text("SELECT sum(n) FROM probe")) == 3

    run(work)

    assert [row.id for row in committed_jobs(engine)] == [first.id]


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


def test_acancel_and_areplay(run: Run, engine: Engine) -> None:
    async def work(async_engine: AsyncEngine) -> None:
        registry = async_scoped_session(async_sessionmaker(async_engine), scopefunc=asyncio.current_task)
        job_id = (await brooq.aenqueue(registry, Job("t", [1]))).id
        assert await brooq.acancel(registry, job_id) is True
        assert await brooq.acancel(registry, str(job_id)) is False
        replay = await brooq.areplay(registry, job_id)
        assert replay.created
        assert await brooq.areplay(registry, job_id) == (replay.id, False)
        with pytest.raises(JobNotFound):
            await brooq.acancel(registry, "00000000-0000-0000-0000-000000000001")
        await registry.commit()
        await registry.remove()

    run(work)

    assert [(row.state, row.payload) for row in committed_jobs(engine)] == [("canceled", [1]), ("pending", [1])]


def test_rolled_back_job_can_be_added_again(run: Run, engine: Engine) -> None:
    async def work(async_engine: AsyncEngine) -> None:
        job = Job("t", idempotency_key="K")
        async with AsyncSession(async_engine) as session:
            session.add(job)
            await session.flush()
        assert inspect(job).transient
        async with AsyncSession(async_engine) as session, session.begin():
            session.add(job)

    run(work)

    assert len(committed_jobs(engine)) == 1


@pytest.mark.parametrize("entry_point", [brooq.aenqueue, brooq.aenqueue_many, brooq.acancel, brooq.areplay])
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


def test_invalid_job_blocks_commit_until_fixed(run: Run) -> None:
    async def work(async_engine: AsyncEngine) -> None:
        async with AsyncSession(async_engine) as session:
            session.add(job := Job("t", {"what": object}))
            for _ in range(2):
                with pytest.raises(PayloadError):
                    await session.commit()
            job.payload = {}
            await session.flush()
            assert job.created_at == job.available_at  # loaded, although a commit had begun

    run(work)
