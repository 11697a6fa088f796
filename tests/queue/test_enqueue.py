"""The queue's methods that enqueue and cancel in their own transaction."""

from __future__ import annotations

import asyncio
import threading

import pytest
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue


@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"])
def test_begin_commits_jobs_and_writes_atomically(database_url: URL, make_queue: MakeQueue, level: str) -> None:
    engine = create_engine(database_url, isolation_level=level)
    queue = make_queue(engine)
    with queue.begin() as session:
        session.execute(text("CREATE TABLE orders (id int)"))

    with pytest.raises(ZeroDivisionError), queue.begin() as session:
        session.add(brooq.Job("t", 1))
        session.execute(text("INSERT INTO orders VALUES (1)"))
        session.flush()
        _ = 1 / 0
    with queue.begin() as session:
        session.add(brooq.Job("t", 2))
        session.execute(text("INSERT INTO orders VALUES (2)"))

    with engine.connect() as connection:
        assert connection.execute(text("SELECT payload FROM job")).scalars().all() == [2]
        assert connection.execute(text("SELECT id FROM orders")).scalars().all() == [2]
    engine.dispose()


@pytest.mark.parametrize("level", ["READ COMMITTED", pytest.param("AUTOCOMMIT", marks=pytest.mark.extended)])
def test_async_methods_match_sync_methods(database_url: URL, make_queue: MakeQueue, level: str) -> None:
    async def main() -> None:
        engine = create_async_engine(database_url, isolation_level=level)
        queue = make_queue(engine)
        with pytest.raises(ZeroDivisionError):
            async with queue.abegin() as session:
                session.add(brooq.Job("t", 1))
                await session.flush()
                _ = 1 / 0
        async with queue.abegin() as session:
            session.add(brooq.Job("t", 2))
        enqueued = await queue.aenqueue(brooq.Job("t", 3, idempotency_key="k"))
        again = await queue.aenqueue(brooq.Job("t", 4, idempotency_key="k"))
        assert (enqueued.created, again.created, again.id) == (True, False, enqueued.id)
        assert await queue.acancel(enqueued.id)
        assert not await queue.acancel(str(enqueued.id))
        async with engine.connect() as connection:
            payloads = await connection.execute(text("SELECT payload FROM job ORDER BY id"))
            assert payloads.scalars().all() == [2, 3]
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.parametrize(
    "level",
    [
        "READ COMMITTED",
        pytest.param("AUTOCOMMIT", marks=pytest.mark.extended),
        pytest.param("SERIALIZABLE", marks=pytest.mark.extended),
    ],
)
def test_enqueue_and_cancel_commit_their_own_transaction(database_url: URL, make_queue: MakeQueue, level: str) -> None:
    engine = create_engine(database_url, isolation_level=level)
    queue = make_queue(engine)

    first = queue.enqueue(brooq.Job("t", idempotency_key="k"))
    second = queue.enqueue(brooq.Job("t", idempotency_key="k"))

    assert (first.created, second.created, second.id) == (True, False, first.id)
    assert queue.cancel(first.id)
    assert not queue.cancel(str(first.id))
    engine.dispose()


def test_wrong_engine_type_error_names_right_method(database_url: URL, make_queue: MakeQueue) -> None:
    engine, async_engine = create_engine(database_url), create_async_engine(database_url)
    with pytest.raises(brooq.LifecycleError, match=r"await aenqueue\(\)"):
        make_queue(async_engine).enqueue(brooq.Job("t"))
    with pytest.raises(brooq.LifecycleError, match=r"use begin\(\)"):
        asyncio.run(make_queue(engine).abegin().__aenter__())


def test_async_methods_use_sync_engine_outside_event_loop(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    threads: set[threading.Thread] = set()
    event.listen(engine, "before_cursor_execute", lambda *_: threads.add(threading.current_thread()))

    enqueued = asyncio.run(queue.aenqueue(brooq.Job("t")))

    assert asyncio.run(queue.acancel(enqueued.id))
    assert threads
    assert threading.current_thread() not in threads
