"""`rolled_back` and `drain` with other drivers, engines, sessions and threads, and after errors."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import adrain, arolled_back, drain, enqueued, rolled_back
from tests.support.queues import MakeQueue, count_rows
from tests.support.testing_app import (
    EXPECTED_NOTES,
    Order,
    orders,
    outcomes,
    register_async_shop,
    register_shop,
    run_in_loop,
    write,
)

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


def test_queue_engine_never_connects(engine: Engine, make_queue: MakeQueue) -> None:
    unreachable = create_engine("postgresql+psycopg://nobody@127.0.0.1:1/nowhere")
    queue = make_queue(unreachable)

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        session.add(Order(note="here"))

    with Session(engine) as session:
        session.add(Job("t"))
        assert outcomes(drain(session, queue)) == [("t", "done")]
        assert orders(session) == ["here"]


def test_drain_with_psycopg2(database_url: URL, engine: Engine, make_queue: MakeQueue) -> None:
    other = create_engine(database_url.set(drivername="postgresql+psycopg2"))
    queue = make_queue(other)
    register_shop(queue, other)

    with Session(other) as session:
        session.add(Job("order"))
        assert len(drain(session, queue)) == 3
        assert orders(session) == EXPECTED_NOTES
        with other.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            write(connection, "not routed")
        session.rollback()
    other.dispose()

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 1)


@pytest.mark.parametrize("joins", [False, True])
def test_custom_session_factory_is_used(engine: Engine, make_queue: MakeQueue, *, joins: bool) -> None:
    class CustomSession(Session):
        pass

    factory = sessionmaker(engine, class_=CustomSession)
    queue = make_queue(engine, options={"session_factory": factory})
    seen: list[Session] = []

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        seen.append(session)
        session.add(Order(note="handler"))
        with queue.begin() as other:
            seen.append(other)
            other.add(Order(note="own"))

    with engine.connect() as connection, connection.begin() as transaction:
        if joins:
            factory.configure(bind=connection, join_transaction_mode="create_savepoint")
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            session.add(Job("t"))
            assert outcomes(drain(session, queue)) == [("t", "done")]
            assert sorted(orders(session)) == ["handler", "own"]
        transaction.rollback()

    assert [isinstance(each, CustomSession) for each in seen] == [True, True]
    assert count_rows(engine, "orders") == 0


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_two_phase_session(database_url: URL, make_queue: MakeQueue, driver: str) -> None:
    engine = create_engine(database_url.set(drivername=f"postgresql+{driver}"))
    queue = make_queue(engine, options={"session_factory": sessionmaker(engine, twophase=True)})

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        session.add(Order(note="handler"))
        if claim.payload:
            raise ValueError("no")

    with Session(engine) as session:
        session.add_all([Job("t"), Job("t", "fails")])
        assert outcomes(drain(session, queue)) == [("t", "done"), ("t", "failed")]
        assert orders(session) == ["handler"]
    engine.dispose()


def test_handler_can_use_test_session(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        session.add(Order(note="by the test's session"))
        session.flush()

    with rolled_back(queue) as session:
        queue.enqueue(Job("t"))
        session.commit()
        drain(session, queue)
        assert orders(session) == ["by the test's session"]


def test_raw_cursor_writes_are_rolled_back(engine: Engine, make_queue: MakeQueue) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as connection:
            raw = connection.connection.cursor()
            raw.execute("INSERT INTO orders (note) VALUES ('never')")
            raw.close()
        assert orders(session) == []


def test_commit_after_error_rolls_back(engine: Engine, make_queue: MakeQueue) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as connection:
            write(connection, "never")
            with pytest.raises(DBAPIError):
                connection.execute(text("SELECT 1/0"))
            connection.commit()
            write(connection, "then")
            connection.commit()
        assert orders(session) == ["then"]


def test_invalidated_connection_is_rolled_back(engine: Engine, make_queue: MakeQueue) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as connection:
            write(connection, "never")
            connection.invalidate()
        with engine.begin() as connection:
            write(connection, "then")
        assert orders(session) == ["then"]


def test_failed_async_test_leaves_no_connection_to_the_next_loop(engine: Engine) -> None:
    queue = brooq.Queue(create_async_engine(engine.url.set(drivername="postgresql+asyncpg")))

    async def fail() -> None:
        async with arolled_back(queue):
            raise KeyError

    for _ in range(2):
        with pytest.raises(KeyError):
            asyncio.run(fail())


def test_arolled_back_shares_one_transaction(engine: Engine, async_url: URL, make_queue: MakeQueue) -> None:
    async_engine = create_async_engine(async_url)
    queue = make_queue(async_engine)
    register_async_shop(queue, async_engine)

    async def main() -> None:
        async with arolled_back(queue) as session:
            async with AsyncSession(async_engine) as request, request.begin():
                request.add(Job("order"))
            assert len(await adrain(session, queue)) == 3
            assert await session.run_sync(orders) == EXPECTED_NOTES

    run_in_loop(async_engine, main)
    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)
