"""Enqueuing must not slow down, deadlock or abort the application's transaction."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import psycopg
import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, insert, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, testing
from sqlalchemy_brooq.migrations import migrate
from tests.support.catalogs import run_sql
from tests.support.entry_points import SESSION_ENTRY_POINTS, EntryPoint, create_job_in_state, open_transaction
from tests.support.pgbouncer import needs_pgbouncer, pgbouncer
from tests.support.producer_app import Batch, Entry, Order, listen_once
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.recording import capture_notifications, committed_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually

LOCK_WAITS = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def count_lock_waits(engine: Engine) -> Any:
    with engine.connect() as connection:
        return connection.scalar(text(LOCK_WAITS))


# -- notifications


@contextmanager
def record_notifying(engine: Engine) -> Iterator[list[bool]]:
    """Collect, for each notification, whether its transaction had written anything."""
    has_written: list[bool] = []

    def record(_connection: Any, cursor: Any, statement: str, parameters: Any, *_: Any) -> None:
        if "pg_notify" in statement and "echo:" not in str(parameters):
            has_written.append(cursor.connection.execute("SELECT pg_current_xact_id_if_assigned()").fetchone()[0])

    event.listen(engine, "before_cursor_execute", record)
    yield has_written


@pytest.mark.parametrize("kind", ["session", "savepoint", "host"])
@pytest.mark.parametrize("enqueue", SESSION_ENTRY_POINTS)
def test_session_notifies_after_commit(engine: Engine, kind: str, enqueue: EntryPoint) -> None:
    with record_notifying(engine) as has_written, open_transaction(kind, engine) as session:
        enqueue(session, Job("t"))

    assert has_written == [None]


def test_queue_and_worker_notify_after_commit(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.task
    def last() -> None: ...

    @queue.task
    def batched() -> None:
        brooq.current_claim().chain(last.job())

    @queue.task(transactional=True)
    def first(session: Session) -> None:
        session.add(batched.job())

    @queue.task(every="1s")
    def tick() -> None: ...

    def done_topics() -> list[str]:
        return [job.topic for job in committed_jobs(engine) if job.state == "done"]

    with record_notifying(engine) as has_written:
        parent = queue.enqueue(first.job())
        queue.enqueue(last.using(depends_on=[parent.id]).job())
        with queue:
            eventually(lambda: done_topics().count("last") == 2 and "tick" in done_topics())

    assert len(has_written) >= 6
    assert not any(has_written)


@pytest.mark.parametrize("kind", ["session", "connection", "joined", "autocommit", "host"])
def test_failed_notification_does_not_fail_commit(engine: Engine, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    @event.listens_for(engine, "before_cursor_execute", retval=True)
    def break_notify(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> tuple[str, Any]:
        return "SELECT 1 / 0" if "pg_notify" in statement else statement, parameters

    for topic in ("a", "b"):
        with open_transaction(kind, engine) as session:
            brooq.enqueue(session, Job(topic))
    with Session(engine) as session:  # on the same pooled connection, which must still be transactional
        brooq.enqueue(session, Job("rolled.back"))
        session.rollback()

    assert [job.topic for job in committed_jobs(engine)] == ["a", "b"]
    assert [record.levelno for record in caplog.records] == ([] if kind == "host" else [logging.WARNING])


@pytest.mark.slow
def test_commit_does_not_wait_for_other_notifying_transactions(postgres_server: Any) -> None:
    engine = create_engine(postgres_server.url(), connect_args={"options": "-c synchronous_commit=local"})
    migrate(engine)
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as admin, ThreadPoolExecutor(2) as pool:
        admin.execute(text("ALTER SYSTEM SET synchronous_standby_names = 'missing'"))
        admin.execute(text("SELECT pg_reload_conf()"))
        waiting = text("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")

        def notify_and_hang() -> None:
            while not finished.is_set():  # until the new setting is in effect
                run_sql(engine, "SET LOCAL synchronous_commit = on; INSERT INTO job (topic) VALUES ('x'); NOTIFY x")

        finished = threading.Event()
        pool.submit(notify_and_hang)
        pid = eventually(lambda: admin.scalar(waiting))
        try:
            pool.submit(add_jobs, engine, Job("t")).result(timeout=10)
        finally:
            finished.set()
            admin.execute(text("SELECT pg_cancel_backend(:pid)"), {"pid": pid})
    engine.dispose()


def add_after_flush(session: Session) -> None:
    listen_once(session, "after_flush", lambda: session.add(Job("t")))
    session.add(Job("other", idempotency_key="k"))


WRITES: dict[str, Callable[[Session], object]] = {
    "add": lambda session: session.add(Job("t")),
    "debounce": lambda session: brooq.enqueue(session, Job("t", debounce_key="k")),
    "copy": lambda session: brooq.enqueue_many(session, [Job("t") for _ in range(200)]),
    "listener": add_after_flush,
    "resume": lambda session: (brooq.pause(session, "t"), brooq.resume(session, "t")),
}


@pytest.mark.parametrize("write", WRITES)
def test_channel_is_that_of_the_written_table(engine: Engine, database_url: URL, write: str) -> None:
    for schema in ("one", "two"):
        run_sql(engine, f"CREATE SCHEMA {schema}")
        with engine.execution_options(schema_translate_map={None: schema}).begin() as connection:
            brooq.metadata.create_all(connection)
    conninfo = database_url.set(drivername="postgresql").render_as_string(hide_password=False)
    with psycopg.connect(conninfo, autocommit=True) as listener:
        listener.execute('LISTEN brooq; LISTEN "brooq.one"; LISTEN "brooq.two"')
        with Session(engine) as session, session.begin():
            for schema in ("one", "two"):
                session.execute(text(f"SET LOCAL search_path = {schema}"))
                WRITES[write](session)
                session.flush()
                session.flush()
        run_sql(engine, "NOTIFY brooq, 'end'")

        channels = []
        for notification in listener.notifies(timeout=WAIT_TIMEOUT):
            if notification.payload == "end":
                break
            channels += [notification.channel] if notification.payload == "t" else []

    assert sorted(channels) == ["brooq.one", "brooq.two"]


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_notification_keeps_isolation_level_and_needs_no_second_connection(database_url: URL, driver: str) -> None:
    async def main() -> Any:
        url = database_url.set(drivername=f"postgresql+{driver}")
        engine = create_async_engine(url, isolation_level="SERIALIZABLE", pool_size=1, max_overflow=0)
        async with AsyncSession(engine) as session:
            session.add(Job("t"))
            await session.commit()
            level = await session.scalar(text("SHOW transaction_isolation"))
            await brooq.aenqueue(session, Job("rolled.back"))
        await engine.dispose()
        return level

    with capture_notifications(database_url) as notifications:
        assert asyncio.run(main()) == "serializable"
        assert notifications() == ["t"]


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_cancellation_during_notification_lets_commit_finish(engine: Engine, driver: str) -> None:
    async_engine = create_async_engine(engine.url.set(drivername=f"postgresql+{driver}"), poolclass=NullPool)

    async def request() -> None:
        async with AsyncSession(async_engine) as session:
            event.listen(session.sync_session, "after_commit", lambda each: each.add(Job("purge")))
            session.add(Job("t"))
            try:
                await session.commit()
            finally:
                await session.rollback()

    async def main() -> None:
        task = asyncio.create_task(request())

        @event.listens_for(async_engine.sync_engine, "before_cursor_execute")
        def cancel(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
            if "pg_notify" in statement and not task.cancelling():
                task.cancel()

        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(main())

    assert [job.topic for job in committed_jobs(engine)] == ["t", "purge"]


def test_notification_leaves_no_timeout_in_a_test(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    session.add(queue.task("t", transactional=True)(lambda session: session.add(Job("next"))).job())

    testing.drain(session, queue)

    assert session.scalar(text("SHOW lock_timeout")) == "0"


@pytest.mark.slow
@needs_pgbouncer
def test_session_notifies_through_pgbouncer() -> None:
    with pgbouncer(sessions=1, log_statements=False) as pooled:
        engine = create_engine(pooled.url, connect_args={"prepare_threshold": None})
        migrate(engine)
        with capture_notifications(pooled.direct) as notifications:
            add_jobs(engine, Job("t"))
            assert notifications() == ["t"]
        with engine.connect() as connection:
            assert connection.scalar(text("SHOW lock_timeout")) == "0"
        engine.dispose()


# -- the order of locks


def add_in_listener(session: Session, job: Job) -> None:
    listen_once(session, "before_flush", lambda: session.add(job))


def add_then_enqueue_another(session: Session, job: Job) -> None:
    session.add(job)
    brooq.enqueue(session, Job("other"))


def add_with_referenced_job(session: Session, job: Job) -> None:
    session.add_all([job, Order(id=2, job=Job("other"))])


@pytest.mark.parametrize("key", ["debounce_key", "idempotency_key", "unique_key"])
@pytest.mark.parametrize(
    "enqueue",
    [
        Session.add,
        brooq.enqueue,
        lambda session, job: brooq.enqueue_many(session, [job]),
        lambda session, job: brooq.enqueue(session, Job("child", depends_on=[job])),
        lambda session, job: session.add(Job("child", depends_on=[job])),
        add_in_listener,
        add_then_enqueue_another,
        add_with_referenced_job,
    ],
)
def test_key_is_locked_after_application_rows(shop: Engine, key: str, enqueue: Callable[[Session, Job], Any]) -> None:
    options: dict[str, Any] = {key: "k"}

    def request_without_query() -> None:
        with Session(shop) as session, session.begin():
            session.get_one(Order, 1).payload = b"second"
            enqueue(session, Job("t", **options))

    run_sql(shop, "INSERT INTO orders (id) VALUES (1)")
    with Session(shop) as session, ThreadPoolExecutor(1) as pool:
        session.get_one(Order, 1).payload = b"first"
        session.scalars(select(Order)).all()
        other = pool.submit(request_without_query)
        eventually(lambda: count_lock_waits(shop))
        session.add(Job("t", **options))
        session.commit()
        other.result()

    assert [job.topic for job in committed_jobs(shop)].count("t") == 1


def test_cancel_locks_job_after_application_rows(shop: Engine) -> None:
    job_id = create_job_in_state(shop, "pending")

    def request_without_query() -> bool:
        with Session(shop) as session, session.begin():
            session.get_one(Order, 1).payload = b"second"
            return brooq.cancel(session, job_id)

    run_sql(shop, "INSERT INTO orders (id) VALUES (1)")
    with Session(shop) as session, ThreadPoolExecutor(1) as pool:
        session.execute(text("UPDATE orders SET payload = 'first'"))
        other = pool.submit(request_without_query)
        eventually(lambda: count_lock_waits(shop))
        assert brooq.cancel(session, job_id)
        session.commit()
        assert not other.result()


@pytest.mark.parametrize("enqueue", [Session.add, brooq.enqueue, add_in_listener])
@pytest.mark.parametrize(
    "refer", [lambda job: Order(job=job), lambda job: Batch(jobs=[job]), lambda job: Entry(job_id=job.id)]
)
def test_referenced_key_is_written_before_flush(shop: Engine, session: Session, refer: Any, enqueue: Any) -> None:
    job = Job("t", debounce_key="k")
    session.add(refer(job))
    enqueue(session, job)
    session.commit()

    assert [row.id for row in committed_jobs(shop)] == [job.id]


def test_new_object_can_wait_for_id_of_idempotent_job(shop: Engine, session: Session) -> None:
    session.add(entry := Entry())
    entry.job_id = brooq.enqueue(session, Job("t", idempotency_key="k")).id
    session.commit()


def test_flush_listeners_find_keyed_job_written(shop: Engine, session: Session) -> None:
    first, other = Job("t", 1, concurrency_key="c", idempotency_key="k"), Job("other", 3, debounce_key="k")
    event.listen(Order, "after_insert", lambda *_: brooq.enqueue(session, Job("t", 2, concurrency_key="c")), once=True)
    listen_once(session, "after_flush", lambda: session.execute(insert(Entry).values(job_id=other.id)).close())
    session.add_all([Order(), first, other])
    session.commit()

    assert list(session.scalars(select(Job.payload).order_by(Job.created_at))) == [1, 2, 3]


def test_jobs_keep_their_order_around_flush(shop: Engine, session: Session) -> None:
    fifo = [Job("fifo", n, concurrency_key="c", idempotency_key=str(n) if n % 2 else None) for n in range(4)]
    debounced = [Job("t", n, debounce_key="k") for n in range(2)]
    session.add_all([*fifo, *debounced, Order(job=fifo[2]), Order(job=debounced[1])])
    session.flush()

    assert [job.created for job in [*fifo, *debounced]] == [True] * 5 + [False]
    assert list(session.scalars(select(Job.payload).filter_by(topic="fifo").order_by(Job.created_at))) == [0, 1, 2, 3]
    assert session.scalars(select(Job.payload).filter_by(topic="t")).one() == 1


@pytest.mark.parametrize("by_id", [False, True])
def test_parent_of_referenced_job_keeps_its_order(shop: Engine, session: Session, by_id: bool) -> None:
    fifo = [Job("fifo", n, concurrency_key="c", idempotency_key=str(n)) for n in range(2)]
    session.add_all([*fifo, Order(job=Job("child", depends_on=[fifo[1].id if by_id else fifo[1]]))])
    session.flush()

    assert list(session.scalars(select(Job.payload).filter_by(topic="fifo").order_by(Job.created_at))) == [0, 1]


def test_child_can_have_id_of_referenced_duplicate(shop: Engine, session: Session) -> None:
    (stored,) = add_jobs(shop, Job("t", idempotency_key="k"))
    duplicate = Job("t", idempotency_key="k")
    session.add_all([Order(job=duplicate), Job("child", depends_on=[duplicate.id])])
    session.flush()

    assert session.scalars(text("SELECT parent_id FROM brooq_dependency")).one() == stored


@pytest.mark.parametrize("error", [brooq.JobNotFound, brooq.InvalidJob])
def test_invalid_graph_with_key_leaves_transaction_usable(shop: Engine, session: Session, error: Any) -> None:
    parent = Job("t", idempotency_key="k")  # its child has the same key, so they are a cycle
    child = Job("t", idempotency_key="k", depends_on=[parent.id if error is brooq.JobNotFound else parent])
    session.add_all([Order(), child])
    with pytest.raises(error):
        session.flush()

    session.expunge(child)
    session.commit()
    assert len(session.scalars(select(Order)).all()) == 1


def test_failed_flush_discards_keyed_job(shop: Engine, session: Session) -> None:
    job = Job("t", debounce_key="k")
    with pytest.raises(Exception, match="job_id"), session.begin_nested():
        session.add_all([Entry(), job])
    session.add(Order())
    session.commit()
    assert committed_jobs(shop) == []

    session.add(job)
    session.commit()
    assert [row.id for row in committed_jobs(shop)] == [job.id]


# -- serialization failures


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("enqueue", SESSION_ENTRY_POINTS)
def test_different_debounce_keys_serialize(engine: Engine, enqueue: EntryPoint, exists: bool) -> None:
    if exists:
        add_jobs(engine, *(Job("t", debounce_key=key, delay="1m") for key in "abcd"))
    strict = engine.execution_options(isolation_level="SERIALIZABLE")
    with Session(strict) as first, Session(strict) as second:
        for number, (session, key) in enumerate(zip((first, second, first, second), "abcd", strict=True)):
            enqueue(session, Job("t", number, debounce_key=key, delay="1m"))
        first.commit()
        second.commit()

    assert [job.payload for job in committed_jobs(engine)] == [0, 1, 2, 3]


def test_same_debounced_object_is_enqueued_once_under_serializable(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    task = queue.task("t", debounce_key="k")(lambda: None)
    first = queue.enqueue(job := task.job())
    with queue:
        eventually(all_settled(engine))

    with engine.execution_options(isolation_level="SERIALIZABLE").begin() as connection:
        assert brooq.enqueue(connection, job) == (first.id, False)
