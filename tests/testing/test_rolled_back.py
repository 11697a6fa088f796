"""Whole tests in one transaction, whatever connections the application takes, and how its transactions meet there."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.exc import DBAPIError, StatementError
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    create_async_engine,
)
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import (
    adrain,
    arolled_back,
    drain,
    enqueued,
    rolled_back,
)
from tests.support.queues import MakeQueue, count_rows
from tests.support.testing_app import WRITTEN, Order, a_shop, an_async_shop, orders, outcomes, run_in_loop, write

pytestmark = pytest.mark.usefixtures("orders_table")

# -- whole tests in a transaction


def test_all_connections_of_a_queues_engine_are_part_of_one_transaction(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    a_shop(queue, engine)
    factory = sessionmaker(engine)

    with rolled_back(queue) as session:
        with factory.begin() as request:
            request.add(Job("order"))
        assert len(enqueued(session)) == 1
        with factory() as other:
            assert len(drain(other, queue)) == 3
        assert orders(session) == WRITTEN
        engine.dispose()
        with factory() as other:
            assert orders(other) == WRITTEN

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


def test_the_application_may_write_on_several_threads(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    def enqueue(number: int) -> None:
        with Session(engine) as session, session.begin():
            session.add(Job("order", number))

    with rolled_back(queue) as session, ThreadPoolExecutor(4) as threads:
        list(threads.map(enqueue, range(100)))
        assert sorted(job.payload for job in enqueued(session)) == list(range(100))


def test_a_plain_test_of_an_async_application_needs_no_loop_of_its_own(
    engine: Engine, database_url: URL, make_queue: MakeQueue
) -> None:
    async_engine = create_async_engine(database_url)
    queue = make_queue(async_engine)
    an_async_shop(queue, async_engine)

    async def request() -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            session.add(Job("order"))

    with rolled_back(queue) as session:
        asyncio.run(request())
        assert len(drain(session, queue)) == 3
        assert orders(session) == WRITTEN
    asyncio.run(async_engine.dispose())

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


def test_an_async_test_has_all_connections_in_one_transaction_too(
    engine: Engine, async_url: URL, make_queue: MakeQueue
) -> None:
    async_engine = create_async_engine(async_url)
    queue = make_queue(async_engine)
    an_async_shop(queue, async_engine)

    async def main() -> None:
        async with arolled_back(queue) as session:
            async with AsyncSession(async_engine) as request, request.begin():
                request.add(Job("order"))
            assert len(await adrain(session, queue)) == 3
            assert await session.run_sync(orders) == WRITTEN

    run_in_loop(async_engine, main)
    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


def test_each_async_test_may_have_a_loop_of_its_own(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    async_engine = create_async_engine(database_url.set(drivername="postgresql+asyncpg"))
    queue = make_queue(async_engine)
    an_async_shop(queue, async_engine)

    async def main() -> None:
        async with arolled_back(queue) as session:
            session.add(Job("order"))
            assert len(await adrain(session, queue)) == 3

    for _ in range(2):
        asyncio.run(main())
    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


def test_the_queues_engine_may_be_on_psycopg2(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    theirs = create_engine(database_url.set(drivername="postgresql+psycopg2"))
    queue = make_queue(theirs)
    a_shop(queue, theirs)

    with rolled_back(queue) as session:
        session.add(Job("order"))
        assert len(drain(session, queue)) == 3
    theirs.dispose()

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "SERIALIZABLE"])
def test_an_engines_own_isolation_level_is_no_matter(
    engine: Engine, database_url: URL, make_queue: MakeQueue, level: Any
) -> None:
    odd = create_engine(database_url, isolation_level=level)
    queue = make_queue(odd)
    a_shop(queue, odd)

    with rolled_back(queue) as session:
        session.add(Job("order"))
        session.commit()
        assert len(drain(session, queue)) == 3
        assert orders(session)[:2] == WRITTEN[:2]
    odd.dispose()

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


def test_other_engines_of_the_application_can_be_taken_in(
    engine: Engine, database_url: URL, make_queue: MakeQueue
) -> None:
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


def test_a_queues_engine_needs_no_server_but_the_tests(engine: Engine, make_queue: MakeQueue) -> None:
    elsewhere = create_engine("postgresql+psycopg://nobody@127.0.0.1:1/nowhere")
    queue = make_queue(elsewhere)

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        session.add(Order(note="here"))

    with Session(engine) as session:
        session.add(Job("t"))
        assert outcomes(drain(session, queue)) == [("t", "done")]
        assert orders(session) == ["here"]


def test_psycopg2_will_do(database_url: URL, engine: Engine, make_queue: MakeQueue) -> None:
    other = create_engine(database_url.set(drivername="postgresql+psycopg2"))
    queue = make_queue(other)
    a_shop(queue, other)

    with Session(other) as session:
        session.add(Job("order"))
        assert len(drain(session, queue)) == 3
        assert orders(session) == WRITTEN
        with other.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            write(connection, "not ours to route")
        session.rollback()
    other.dispose()

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 1)


@pytest.mark.parametrize("joins", [False, True])
def test_a_session_factory_that_the_test_has_bound_to_its_connection_is_used(
    engine: Engine, make_queue: MakeQueue, *, joins: bool
) -> None:
    class Special(Session):
        pass

    factory = sessionmaker(engine, class_=Special)
    queue = make_queue(engine, options={"session_factory": factory})
    seen: list[Session] = []

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        seen.append(session)
        session.add(Order(note="lent"))
        with queue.begin() as other:
            seen.append(other)
            other.add(Order(note="own"))

    with engine.connect() as connection, connection.begin() as transaction:
        if joins:
            factory.configure(bind=connection, join_transaction_mode="create_savepoint")
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            session.add(Job("t"))
            assert outcomes(drain(session, queue)) == [("t", "done")]
            assert sorted(orders(session)) == ["lent", "own"]
        transaction.rollback()

    assert [isinstance(one, Special) for one in seen] == [True, True]
    assert count_rows(engine, "orders") == 0


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_a_session_of_two_phases_has_one_in_a_test(database_url: URL, make_queue: MakeQueue, driver: str) -> None:
    engine = create_engine(database_url.set(drivername=f"postgresql+{driver}"))
    queue = make_queue(engine, options={"session_factory": sessionmaker(engine, twophase=True)})

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        session.add(Order(note="lent"))
        if claim.payload:
            raise ValueError("no")

    with Session(engine) as session:
        session.add_all([Job("t"), Job("t", "fails")])
        assert outcomes(drain(session, queue)) == [("t", "done"), ("t", "failed")]
        assert orders(session) == ["lent"]
    engine.dispose()


# -- how transactions meet on one connection


def test_transactions_may_end_in_any_order_as_long_as_they_commit(engine: Engine, make_queue: MakeQueue) -> None:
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


def test_a_handler_may_use_the_tests_own_session(engine: Engine, make_queue: MakeQueue) -> None:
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


def test_a_transaction_of_a_test_may_stand_in_another(engine: Engine, make_queue: MakeQueue) -> None:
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


def test_one_that_has_only_read_takes_nobody_with_it(engine: Engine, make_queue: MakeQueue) -> None:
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


def test_a_cursor_that_sqlalchemy_has_not_used_mark_unconfirmed(engine: Engine, make_queue: MakeQueue) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as connection:
            raw = connection.connection.cursor()
            raw.execute("INSERT INTO orders (note) VALUES ('never')")
            raw.close()
        assert orders(session) == []


def test_one_that_has_met_an_error_stands_in_nobodys_way(engine: Engine, make_queue: MakeQueue) -> None:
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


def test_one_that_is_rolled_back_takes_later_ones_with_it_and_says_so(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as first, engine.connect() as second:
            write(first, "first")
            write(second, "second")
            second.commit()
            write(second, "third")
            first.rollback()
            with pytest.raises(
                StatementError, match="this transaction is gone: one that began before it was rolled back"
            ):
                write(second, "fourth")
            second.rollback()
            write(second, "fifth")
            second.commit()
        assert orders(session) == ["fifth"]

    assert "a transaction was rolled back, and with it what others have committed" in caplog.text


def test_a_commit_after_an_error_is_a_rollback(engine: Engine, make_queue: MakeQueue) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as connection:
            write(connection, "never")
            with pytest.raises(DBAPIError):
                connection.execute(text("SELECT 1/0"))
            connection.commit()
            write(connection, "then")
            connection.commit()
        assert orders(session) == ["then"]


def test_a_connection_that_is_invalidated_leaves_nothing_behind(engine: Engine, make_queue: MakeQueue) -> None:
    with rolled_back(make_queue(engine)) as session:
        with engine.connect() as connection:
            write(connection, "never")
            connection.invalidate()
        with engine.begin() as connection:
            write(connection, "then")
        assert orders(session) == ["then"]
