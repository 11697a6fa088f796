"""`rolled_back` and `drain` with other engines, threads and event loops."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import adrain, arolled_back, drain, enqueued, rolled_back
from tests.support.queues import MakeQueue, count_rows
from tests.support.testing_app import EXPECTED_NOTES, orders, register_async_shop, register_shop, write

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("orders_table")]


def test_writes_from_several_threads(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    def enqueue(number: int) -> None:
        with Session(engine) as session, session.begin():
            session.add(Job("order", number))

    with rolled_back(queue) as session, ThreadPoolExecutor(4) as threads:
        list(threads.map(enqueue, range(100)))
        assert sorted(job.payload for job in enqueued(session)) == list(range(100))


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


def test_failed_async_test_leaves_no_connection_to_the_next_loop(engine: Engine) -> None:
    queue = brooq.Queue(create_async_engine(engine.url.set(drivername="postgresql+asyncpg")))

    async def fail() -> None:
        async with arolled_back(queue):
            raise KeyError

    for _ in range(2):
        with pytest.raises(KeyError):
            asyncio.run(fail())


def test_async_session_with_another_driver_is_told_to_bind_the_queue(engine: Engine) -> None:
    queue = brooq.Queue(create_async_engine(engine.url.set(drivername="postgresql+asyncpg")))

    async def run() -> None:
        async with AsyncSession(create_async_engine(engine.url, poolclass=NullPool)) as session:
            await adrain(session, queue)

    with pytest.raises(TypeError, match=r"use a session on asyncpg, or call queue\.bind\(\)"):
        asyncio.run(run())
