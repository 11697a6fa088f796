"""Notifications and subscribers: each topic is reported once, and only for committed jobs."""

from __future__ import annotations

import asyncio
import logging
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
from sqlalchemy_brooq.producer.notify import JobChanges, subscribe
from tests.support.catalogs import run_sql
from tests.support.entry_points import EntryPoint, create_job_in_state, open_transaction, via_add, via_enqueue_many
from tests.support.producer_app import Base, Order, counts, listen_once
from tests.support.queues import MakeQueue
from tests.support.recording import (
    Notifications,
    capture_commits,
    capture_notifications,
    capture_statements,
    committed_jobs,
)
from tests.support.waiting import WAIT_TIMEOUT, eventually


@pytest.fixture
def notifications(database_url: URL) -> Iterator[Notifications]:
    with capture_notifications(database_url) as notifications:
        yield notifications


def test_commit_notifies_each_topic_once(
    engine: Engine, session: Session, notifications: Notifications, commits: list[JobChanges]
) -> None:
    brooq.enqueue(session, Job("enqueued"))
    brooq.enqueue_many(session, [Job("enqueued"), Job("many"), Job("many", idempotency_key="K")])
    brooq.enqueue(session, Job("many", idempotency_key="K"))
    session.add_all([Job("added"), Job("added")])
    assert notifications() == []
    assert commits == []

    with capture_statements(engine) as statements:
        session.commit()

    assert len([sql for sql in statements if "pg_notify" in sql]) <= 1
    assert sorted(notifications()) == ["added", "enqueued", "many"]
    assert counts(commits) == [{("enqueued", True): 2, ("many", True): 2, ("many", False): 1, ("added", True): 2}]
    assert commits[0].topics == {"enqueued", "many", "added"}


def test_duplicate_key_does_not_notify(engine: Engine, session: Session, notifications: Notifications) -> None:
    brooq.enqueue(session, Job("t", idempotency_key="K"))
    session.commit()
    notifications()

    with capture_statements(engine) as statements, capture_commits() as commits:
        brooq.enqueue(session, Job("t", idempotency_key="K"))
        session.commit()

    assert not any("pg_notify" in sql for sql in statements)
    assert notifications() == []
    assert (counts(commits), commits[0].topics) == ([{("t", False): 1}], set())


def test_rollback_does_not_notify(session: Session, notifications: Notifications, commits: list[JobChanges]) -> None:
    brooq.enqueue(session, Job("a"))
    session.rollback()
    brooq.enqueue(session, Job("b"))
    session.close()
    with session.begin_nested() as savepoint:
        brooq.enqueue(session, Job("c"))
        with session.begin_nested():
            brooq.enqueue_many(session, [Job("d")])
        savepoint.rollback()
    brooq.enqueue(session, Job("e"))
    session.commit()

    assert notifications() == ["e"]
    assert counts(commits) == [{("e", True): 1}]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "has_earlier_job", "key"),
    [
        ("before_flush", False, None),
        ("after_flush", True, "K"),
        pytest.param("before_flush", True, "K", marks=pytest.mark.extended),
        pytest.param("after_flush", False, None, marks=pytest.mark.extended),
    ],
)
def test_job_added_during_final_flush_notifies(
    engine: Engine,
    session: Session,
    notifications: Notifications,
    commits: list[JobChanges],
    name: str,
    has_earlier_job: bool,
    key: str | None,
) -> None:
    Base.metadata.create_all(engine)
    if has_earlier_job:
        brooq.enqueue(session, Job("seen"))
    listen_once(session, name, lambda: session.add(Job("t", idempotency_key=key)))
    session.add(Order())

    session.commit()

    expected = ["seen", "t"] if has_earlier_job else ["t"]
    assert sorted(notifications()) == expected
    assert counts(commits) == [{(topic, True): 1 for topic in expected}]


def test_failed_commit_does_not_notify(
    engine: Engine, session: Session, notifications: Notifications, commits: list[JobChanges]
) -> None:
    session.execute(text("CREATE TABLE probe (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
    session.commit()
    brooq.enqueue(session, Job("t"))
    session.execute(text("INSERT INTO probe VALUES (1), (1)"))

    with pytest.raises(Exception, match="duplicate key"):
        session.commit()

    assert (notifications(), commits, committed_jobs(engine)) == ([], [], [])


@pytest.mark.extended
def test_savepoint_rollback_during_commit_loses_no_notification(session: Session, notifications: Notifications) -> None:
    def listener() -> None:
        with session.begin_nested() as savepoint:
            brooq.enqueue(session, Job("t"))
            savepoint.rollback()
        brooq.enqueue(session, Job("t"))

    listen_once(session, "before_commit", listener)
    brooq.enqueue(session, Job("seen"))
    session.commit()

    assert sorted(notifications()) == ["seen", "t"]


@pytest.mark.extended
def test_cancel_of_waiting_job_does_not_notify(
    engine: Engine, session: Session, notifications: Notifications, commits: list[JobChanges]
) -> None:
    brooq.cancel(session, create_job_in_state(engine, "pending"))
    session.commit()

    assert (notifications(), commits) == ([], [])


def test_cancel_notifies_lease_holder_on_commit(
    session: Session, notifications: Notifications, commits: list[JobChanges]
) -> None:
    longest, too_long = "x" * 7_992, "x" * 7_993  # with its prefix, a notification has less than 8,000 bytes
    holders = ['h\\o",st', 'h\\o",st', longest, too_long]
    jobs_held = [brooq.enqueue(session, Job("t")).id for _ in holders]
    session.commit()
    lease = "state = 'processing', locked_until = now() + interval '1 min', claimed_at = now()"
    for job_id, worker in zip(jobs_held, holders, strict=True):
        session.execute(text(f"UPDATE job SET {lease}, locked_by = :w WHERE id = :id"), {"w": worker, "id": job_id})
    session.commit()
    notifications()
    commits.clear()

    for job_id in jobs_held:
        brooq.cancel(session, job_id)
    assert notifications() == []
    session.commit()

    assert notifications() == [f"cancel:{holders[0]}", f"cancel:{longest}"]
    assert commits[0].owners == set(holders)


def test_connection_reports_on_commit(engine: Engine, notifications: Notifications, commits: list[JobChanges]) -> None:
    with engine.connect() as connection:
        brooq.enqueue(connection, Job("a"))
        with capture_statements(engine) as statements:
            brooq.enqueue_many(connection, [Job("a"), Job("b")])
        assert (notifications(), commits) == ([], [])
        connection.commit()
        assert (sorted(notifications()), counts(commits)) == (["a", "b"], [{("a", True): 2, ("b", True): 1}])

        brooq.enqueue(connection, Job("rolled.back"))
        connection.rollback()
        with connection.begin():
            brooq.enqueue(connection, Job("c"))
            savepoint = connection.begin_nested()
            brooq.enqueue(connection, Job("rolled.back"))
            savepoint.rollback()
            with connection.begin_nested():
                brooq.enqueue(connection, Job("d"))
        brooq.enqueue(connection, Job("closed"))

    assert len(statements) <= 1
    assert sorted(notifications()) == ["c", "d"]
    assert counts(commits[1:]) == [{("c", True): 1, ("d", True): 1}]


@pytest.mark.extended
def test_connection_tracks_nested_savepoints(engine: Engine, commits: list[JobChanges]) -> None:
    with engine.begin() as connection:
        brooq.enqueue(connection, Job("root"))
        with connection.begin_nested():
            outer = connection.begin_nested()
            inner = connection.begin_nested()
            brooq.enqueue(connection, Job("rolled.back"))
            inner.commit()
            deeper = connection.begin_nested()
            brooq.enqueue(connection, Job("rolled.back"))
            deeper.rollback()
            outer.rollback()
            brooq.enqueue(connection, Job("released"))
    with engine.begin() as connection:
        with connection.begin_nested():
            brooq.enqueue(connection, Job("first"))
        later = connection.begin_nested()
        brooq.enqueue(connection, Job("rolled.back"))
        with connection.begin_nested():
            brooq.enqueue(connection, Job("rolled.back"))
        later.rollback()

    assert counts(commits) == [{("root", True): 1, ("released", True): 1}, {("first", True): 1}]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("mode", "should_commit"),
    [
        ("create_savepoint", True),
        pytest.param("create_savepoint", False, marks=pytest.mark.extended),
        pytest.param("rollback_only", True, marks=pytest.mark.extended),
        ("conditional_savepoint", False),
    ],
)
def test_joined_session_reports_on_outer_commit(
    engine: Engine, notifications: Notifications, commits: list[JobChanges], mode: Any, should_commit: bool
) -> None:
    with engine.connect() as connection:
        transaction = connection.begin()
        with Session(connection, join_transaction_mode=mode) as session:
            session.add(Job("t"))
            session.commit()
        assert (notifications(), commits, committed_jobs(engine)) == ([], [], [])
        transaction.commit() if should_commit else transaction.rollback()

    expected = (["t"], [{("t", True): 1}], 1) if should_commit else ([], [], 0)
    assert (notifications(), counts(commits), len(committed_jobs(engine))) == expected


@pytest.mark.extended
def test_subscriber_error_is_logged(
    engine: Engine, session: Session, commits: list[JobChanges], caplog: pytest.LogCaptureFixture
) -> None:
    def broken(*_: object) -> None:
        raise RuntimeError("broken subscriber")

    unsubscribe = subscribe(broken)
    with capture_commits() as later, caplog.at_level(logging.ERROR):
        brooq.enqueue(session, Job("t"))
        session.commit()
    unsubscribe()
    brooq.enqueue(session, Job("t"))
    session.commit()

    assert len(committed_jobs(engine)) == 2
    assert (len(commits), len(later)) == (2, 1)
    assert caplog.text.count("a subscriber failed") == 1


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
    ("kind", "enqueue"),
    [
        ("session", via_add),
        pytest.param("savepoint", via_enqueue_many, marks=pytest.mark.extended),
        pytest.param("host", brooq.enqueue, marks=pytest.mark.extended),
    ],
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_notification_leaves_no_timeout_in_a_test(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    session.add(queue.task("t", transactional=True)(lambda session: session.add(Job("next"))).job())

    testing.drain(session, queue)

    assert session.scalar(text("SHOW lock_timeout")) == "0"


@pytest.mark.extended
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
