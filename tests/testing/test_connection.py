"""`rolled_back`: all of the application's connections share the test's transaction."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError, StatementError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, testing
from sqlalchemy_brooq.testing import adrain, arolled_back, drain, enqueued, rolled_back
from tests.support.queues import MakeQueue, add_jobs, count_rows
from tests.support.testing_app import EXPECTED_NOTES, orders, register_async_shop, register_shop, run_in_loop, write

pytestmark = pytest.mark.usefixtures("orders_table")


def test_all_connections_share_one_transaction(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    register_shop(queue, engine)
    factory = sessionmaker(engine)

    with rolled_back(queue) as session:
        with factory.begin() as request:
            request.add(Job("order"))
        assert len(enqueued(session)) == 1
        with factory() as other:
            assert len(drain(other, queue)) == 3
        assert orders(session) == EXPECTED_NOTES
        engine.dispose()
        with factory() as other:
            assert orders(other) == EXPECTED_NOTES

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


def test_transactions_commit_in_any_order(engine: Engine, make_queue: MakeQueue) -> None:
    with rolled_back(make_queue(engine)) as session:
        first, second = engine.connect(), engine.connect()
        write(first, "first")
        write(second, "second")
        first.commit()
        write(first, "third")
        second.commit()
        first.rollback()
        first.close()
        second.close()
        assert orders(session) == ["first", "second"]


def test_nested_rolled_back(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    with rolled_back(queue) as outer:
        with rolled_back(queue) as inner:
            write(inner, "inner")
            inner.commit()
            assert orders(outer) == ["inner"]
        assert orders(outer) == []
        with engine.begin() as connection:
            write(connection, "outer")
        assert orders(outer) == ["outer"]
    assert count_rows(engine, "orders") == 0


def test_read_only_rollback_keeps_other_commits(engine: Engine, make_queue: MakeQueue) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as reader:
            assert orders(reader) == []
            with engine.begin() as other:
                write(other, "first")
            reader.rollback()
            assert orders(reader) == ["first"]
            with engine.begin() as other:
                write(other, "second")
            write(reader, "never")
        assert orders(session) == ["first", "second"]


def test_aborted_transaction_does_not_block_others(engine: Engine, make_queue: MakeQueue) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as first:
            write(first, "never")
            with pytest.raises(DBAPIError):
                first.execute(text("SELECT 1/0"))
            with engine.begin() as second:
                write(second, "then")
            with pytest.raises(StatementError, match="current transaction is aborted"):
                write(first, "nor this")
            first.commit()
            write(first, "at last")
            first.commit()
        assert orders(session) == ["then", "at last"]


def test_rollback_discards_later_transactions_and_warns(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as first, engine.connect() as second:
            write(first, "first")
            write(second, "second")
            second.commit()
            write(second, "third")
            first.rollback()
            with pytest.raises(StatementError, match="rolled back together with an earlier one"):
                write(second, "fourth")
            second.rollback()
            write(second, "fifth")
            second.commit()
        assert orders(session) == ["fifth"]

    assert "a rollback also undid the commits of other transactions" in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("async_url", ["psycopg", pytest.param("asyncpg", marks=pytest.mark.extended)], indirect=True)
def test_async(engine: Engine, async_url: URL) -> None:
    """`arolled_back` and `adrain` run the jobs of the test, and ignore older jobs."""
    add_jobs(engine, Job("t"))
    async_engine = create_async_engine(async_url)
    queue = brooq.Queue(async_engine)
    queue.register("t", lambda claim: None)

    async def main() -> None:
        async with testing.arolled_back(queue) as session:
            session.add(job := Job("t"))
            assert [record.job_id for record in await testing.adrain(session, queue)] == [job.id]
            assert await testing.aenqueued(session) == [job]

    run_in_loop(async_engine, main)


@pytest.mark.extended
def test_writes_from_several_threads(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    def enqueue(number: int) -> None:
        with Session(engine) as session, session.begin():
            session.add(Job("order", number))

    with rolled_back(queue) as session, ThreadPoolExecutor(4) as threads:
        list(threads.map(enqueue, range(100)))
        assert sorted(job.payload for job in enqueued(session)) == list(range(100))


@pytest.mark.extended
def test_sync_test_of_async_application(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    async_engine = create_async_engine(database_url)
    queue = make_queue(async_engine)
    register_async_shop(queue, async_engine)

    async def request() -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            session.add(Job("order"))

    with rolled_back(queue) as session:
        asyncio.run(request())
        assert len(drain(session, queue)) == 3
        assert orders(session) == EXPECTED_NOTES
    asyncio.run(async_engine.dispose())

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


@pytest.mark.extended
def test_arolled_back_in_successive_event_loops(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    async_engine = create_async_engine(database_url.set(drivername="postgresql+asyncpg"))
    queue = make_queue(async_engine)
    register_async_shop(queue, async_engine)

    async def main() -> None:
        async with arolled_back(queue) as session:
            session.add(Job("order"))
            assert len(await adrain(session, queue)) == 3

    for _ in range(2):
        asyncio.run(main())
    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


@pytest.mark.extended
@pytest.mark.parametrize("level", ["AUTOCOMMIT", "SERIALIZABLE"])
def test_engine_isolation_level_is_ignored(
    engine: Engine, database_url: URL, make_queue: MakeQueue, level: Any
) -> None:
    app_engine = create_engine(database_url, isolation_level=level)
    queue = make_queue(app_engine)
    register_shop(queue, app_engine)

    with rolled_back(queue) as session:
        session.add(Job("order"))
        session.commit()
        assert len(drain(session, queue)) == 3
        assert orders(session)[:2] == EXPECTED_NOTES[:2]
    app_engine.dispose()

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


@pytest.mark.extended
def test_additional_engines_are_routed(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    other = create_engine(database_url)
    queue = make_queue(engine)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        with other.begin() as connection:
            write(connection, "by another engine")

    with Session(engine) as session:
        session.add(Job("t"))
        drain(session, queue, engines=[other])
        assert orders(session) == ["by another engine"]
    with rolled_back(queue, other) as session:
        with Session(other) as request, request.begin():
            request.add(Job("t"))
        drain(session, queue)
        assert orders(session) == ["by another engine"]

    with other.connect() as connection:
        assert orders(connection) == []
    other.dispose()


@pytest.mark.extended
def test_failed_async_test_leaves_no_connection_to_the_next_loop(engine: Engine) -> None:
    queue = brooq.Queue(create_async_engine(engine.url.set(drivername="postgresql+asyncpg")))

    async def fail() -> None:
        async with arolled_back(queue):
            raise KeyError

    for _ in range(2):
        with pytest.raises(KeyError):
            asyncio.run(fail())


@pytest.mark.extended
def test_async_session_with_another_driver_is_told_to_bind_the_queue(engine: Engine) -> None:
    queue = brooq.Queue(create_async_engine(engine.url.set(drivername="postgresql+asyncpg")))

    async def run() -> None:
        async with AsyncSession(create_async_engine(engine.url, poolclass=NullPool)) as session:
            await adrain(session, queue)

    with pytest.raises(TypeError, match=r"use a session on asyncpg, or call queue\.bind\(\)"):
        asyncio.run(run())
