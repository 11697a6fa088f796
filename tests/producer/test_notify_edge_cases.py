"""Notifying must not disturb the application's transaction, whatever its driver, schema or isolation level."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
import pytest
from sqlalchemy import URL, Engine, NullPool, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, testing
from tests.support.catalogs import run_sql
from tests.support.entry_points import EntryPoint, open_transaction, via_add, via_enqueue_many
from tests.support.producer_app import listen_once
from tests.support.queues import MakeQueue
from tests.support.recording import capture_notifications, committed_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


@contextmanager
def record_notifying(engine: Engine) -> Iterator[list[bool]]:
    """Collect, for each notification, whether its transaction had written anything."""
    has_written: list[bool] = []

    def record(_connection: Any, cursor: Any, statement: str, *_: Any) -> None:
        if "pg_notify" in statement:
            has_written.append(cursor.connection.execute("SELECT pg_current_xact_id_if_assigned()").fetchone()[0])

    event.listen(engine, "before_cursor_execute", record)
    yield has_written


@pytest.mark.parametrize(
    ("kind", "enqueue"), [("session", via_add), ("savepoint", via_enqueue_many), ("host", brooq.enqueue)]
)
def test_session_notifies_after_commit(engine: Engine, kind: str, enqueue: EntryPoint) -> None:
    with record_notifying(engine) as has_written, open_transaction(kind, engine) as session:
        enqueue(session, Job("t"))

    assert has_written == [None]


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
