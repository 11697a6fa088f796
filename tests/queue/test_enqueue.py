"""The queue's methods that enqueue and cancel in their own transaction."""

from __future__ import annotations

import asyncio
import threading

import pytest
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.testing import adrain, arolled_back, drain, rolled_back
from tests.support.queues import MakeQueue, count_by_state
from tests.support.recording import capture_statements
from tests.support.sync_async import MakeHarness, only_async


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


def declare_sync_producer(queue: brooq.Queue) -> brooq.Task[[], None]:
    @queue.task
    def produce() -> None:
        assert queue.cancel(queue.enqueue(brooq.Job("other")).id)
        with queue.begin() as session:
            session.add(brooq.Job("other"))

    return produce


@pytest.mark.extended
@only_async
def test_sync_task_does_not_use_the_async_pool(make_harness: MakeHarness) -> None:
    harness = make_harness(max_attempts=1)
    queue, produce = harness.queue, declare_sync_producer(harness.queue)

    @queue.task
    def produce_in_own_loop() -> None:
        asyncio.run(queue.aenqueue(brooq.Job("other")))
        with pytest.raises(brooq.LifecycleError, match=r"use queue\.begin\(\)"):
            queue.abegin()

    harness.start()
    for job_id in harness.add(produce.job(), produce_in_own_loop.job()):
        assert harness.wait_for_state(job_id, "done", "dead")["last_error"] is None

    assert sorted(job.state for job in harness.jobs("other")) == ["canceled", "pending", "pending"]
    assert harness.sync_engine.pool.checkedin() == 0  # type: ignore[attr-defined]


@pytest.mark.extended
def test_sync_task_enqueues_in_the_transaction_of_a_test(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(create_async_engine(engine.url))
    produce = declare_sync_producer(queue)

    with rolled_back(queue) as session:
        session.add(produce.job())
        assert [record.outcome for record in drain(session, queue)] == ["done"]

    async def main() -> None:
        async with arolled_back(queue) as session:
            session.add(produce.job())
            assert [record.outcome for record in await adrain(session, queue)] == ["done"]

    asyncio.run(main())
    assert count_by_state(engine) == {}


@pytest.mark.extended
@only_async
def test_sync_methods_do_not_block_the_event_loop(make_harness: MakeHarness) -> None:
    harness = make_harness(max_attempts=1)
    harness.ordinary("t", lambda _: harness.queue.enqueue(brooq.Job("other")))
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    assert "await aenqueue()" in harness.wait_for_state(job_id, "dead")["last_error"]


RECORD_ISOLATION_LEVEL = """
    CREATE TABLE level (name text);
    CREATE FUNCTION note_level() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN INSERT INTO level VALUES (current_setting('transaction_isolation')); RETURN NEW; END $$;
    CREATE TRIGGER note_level BEFORE INSERT ON job FOR EACH ROW EXECUTE FUNCTION note_level();
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("driver", "default"),
    [
        ("psycopg", "read committed"),
        ("psycopg", "serializable"),
        ("psycopg2", "repeatable read"),
        ("asyncpg", "serializable"),
    ],
)
def test_enqueue_uses_read_committed_and_one_statement(
    engine: Engine,
    database_url: URL,
    make_queue: MakeQueue,
    monkeypatch: pytest.MonkeyPatch,
    driver: str,
    default: str,
) -> None:
    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 600.0)  # only the first job sends a notification
    with engine.begin() as connection:
        connection.execute(text(RECORD_ISOLATION_LEVEL))
        connection.execute(
            text(f"ALTER DATABASE {database_url.database} SET default_transaction_isolation = '{default}'")
        )
    url = database_url.set(drivername=f"postgresql+{driver}")
    jobs = [brooq.Job("t", idempotency_key=key) for key in (None, "K", None, "K")]

    async def enqueue_async() -> tuple[list[brooq.Enqueued], list[str]]:
        producer_engine = create_async_engine(url)
        queue = make_queue(producer_engine)
        results = [await queue.aenqueue(jobs[0])]
        with capture_statements(producer_engine.sync_engine) as statements:
            results += [await queue.aenqueue(job) for job in jobs[1:]]
        await producer_engine.dispose()
        return results, statements

    def enqueue() -> tuple[list[brooq.Enqueued], list[str]]:
        producer_engine = create_engine(url)
        queue = make_queue(producer_engine)
        results = [queue.enqueue(jobs[0])]
        with capture_statements(producer_engine) as statements:
            results += [queue.enqueue(job) for job in jobs[1:]]
        producer_engine.dispose()
        return results, statements

    results, statements = asyncio.run(enqueue_async()) if driver == "asyncpg" else enqueue()

    assert [result.created for result in results] == [True, True, True, False]
    assert results[3].id == results[1].id
    assert len(statements) == 4  # three inserts and one lookup
    with engine.connect() as connection:
        assert set(connection.scalars(text("SELECT name FROM level"))) == {"read committed"}
