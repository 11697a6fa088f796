"""Notifications wake workers in other processes, and are throttled during bursts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.exc import DataError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.worker.claiming.search import FOLLOW_UP_DELAY
from tests.support.entry_points import create_job_in_state, open_transaction
from tests.support.programs import await_line, program
from tests.support.queues import MakeQueue, all_settled
from tests.support.recording import Notifications, capture_commits, capture_notifications, committed_jobs
from tests.support.waiting import eventually

Enqueue = Callable[[Job], Any]


@pytest.fixture
def notifications(database_url: URL) -> Iterator[Notifications]:
    with capture_notifications(database_url) as notifications:
        yield notifications


@pytest.fixture
def long_throttle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the throttle interval, so that tests do not depend on timing."""
    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 600.0)


@pytest.fixture(params=["add", "enqueue", "connection", "queue"])
def enqueue(request: pytest.FixtureRequest, engine: Engine, make_queue: MakeQueue) -> Enqueue:
    """A function that enqueues a job and commits."""
    return entry_points(engine, make_queue(engine))[request.param]


def entry_points(engine: Engine, queue: brooq.Queue) -> dict[str, Enqueue]:
    def by_add(job: Job) -> None:
        with Session(engine) as session:
            session.add(job)
            session.commit()

    def by_enqueue(job: Job) -> None:
        with Session(engine) as session, session.begin():
            brooq.enqueue(session, job)

    def by_connection(job: Job) -> None:
        with engine.begin() as connection:
            brooq.enqueue(connection, job)

    return {"add": by_add, "enqueue": by_enqueue, "connection": by_connection, "queue": queue.enqueue}


# -- throttling


def test_repeated_notification_is_throttled(
    enqueue: Enqueue, notifications: Notifications, long_throttle: None
) -> None:
    enqueue(Job("a"))
    assert notifications() == ["a"]

    enqueue(Job("a"))
    enqueue(Job("b"))
    enqueue(Job("a", idempotency_key="K"))
    assert notifications() == ["b"]


def test_scheduled_job_is_not_notified(enqueue: Enqueue, notifications: Notifications) -> None:
    enqueue(Job("delayed", delay="1m"))
    enqueue(Job("scheduled", available_at=datetime.now(UTC) + timedelta(minutes=1)))
    enqueue(Job("soon", delay="10ms"))
    enqueue(Job("overdue", available_at=datetime.now(UTC)))

    assert notifications() == ["soon", "overdue"]


def test_topic_is_notified_again_after_throttle_interval(
    enqueue: Enqueue, notifications: Notifications, long_throttle: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    enqueue(Job("a"))
    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 0.0)
    enqueue(Job("a"))

    assert notifications() == ["a", "a"]


@pytest.fixture
def expire_throttle(long_throttle: None, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """A function that ends the throttle interval, as if time had passed."""
    return lambda *_: monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 0.0)


@pytest.mark.parametrize("method", ["enqueue", "replay", "joined session"])
def test_long_transaction_notifies(
    engine: Engine, notifications: Notifications, expire_throttle: Callable[..., None], method: str
) -> None:
    with engine.begin() as connection:
        brooq.enqueue(connection, Job("t"))

    with engine.begin() as connection:
        if method == "enqueue":
            brooq.enqueue(connection, Job("t"))
        elif method == "replay":
            brooq.replay(connection, create_job_in_state(engine, "dead"))
        else:
            with Session(connection) as session, session.begin():
                session.add(Job("t"))
        expire_throttle()

    assert notifications() == ["t", "t"]


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
@pytest.mark.parametrize("kind", ["connection", "session"])
def test_long_async_transaction_notifies(
    database_url: URL, notifications: Notifications, expire_throttle: Callable[..., None], driver: str, kind: str
) -> None:
    async def main() -> None:
        engine = create_async_engine(database_url.set(drivername=f"postgresql+{driver}"))
        async with engine.begin() as connection:
            await brooq.aenqueue(connection, Job("t"))
        async with engine.connect() as connection:
            event.listen(connection.sync_connection, "commit", expire_throttle)
            target = connection if kind == "connection" else AsyncSession(connection)
            await brooq.aenqueue(target, Job("t"))
            await target.commit()
        await engine.dispose()

    asyncio.run(main())

    assert notifications() == ["t", "t"]


@pytest.mark.parametrize("notify_fails", [False, True])
def test_slow_session_commit_notifies(
    engine: Engine,
    session: Session,
    notifications: Notifications,
    expire_throttle: Callable[..., None],
    notify_fails: bool,
) -> None:
    session.add(Job("t"))
    session.commit()

    with session.begin():
        session.add(Job("t"))
        event.listen(session.connection(), "commit", expire_throttle)
        if notify_fails:
            event.listen(session.connection(), "before_cursor_execute", break_notify, retval=True)

    assert notifications() == (["t"] if notify_fails else ["t", "t"])
    assert len(committed_jobs(engine)) == 2


def break_notify(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> tuple[str, Any]:
    return "SELECT 1 / 0" if "pg_notify" in statement else statement, parameters


def test_commit_of_aborted_connection_reports_nothing(engine: Engine, notifications: Notifications) -> None:
    with engine.connect() as connection, capture_commits() as commits:
        brooq.enqueue(connection, Job("t"))
        with pytest.raises(DataError):
            connection.execute(text("SELECT 1 / 0"))
        connection.commit()

    assert (committed_jobs(engine), notifications(), commits) == ([], [], [])


def test_failed_savepoint_of_notification_fails_commit(engine: Engine) -> None:
    def break_release(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> tuple[str, Any]:
        return "SELECT 1 / 0" if statement.startswith("RELEASE") else statement, parameters

    with engine.connect() as connection:
        brooq.enqueue(connection, Job("t"))
        event.listen(connection, "before_cursor_execute", break_release, retval=True)
        with pytest.raises(DataError):
            connection.commit()

    assert committed_jobs(engine) == []


def test_slow_handler_commit_notifies(
    engine: Engine, make_queue: MakeQueue, notifications: Notifications, expire_throttle: Callable[..., None]
) -> None:
    queue = make_queue(engine)

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        claim.chain(Job("next"))
        event.listen(session.connection(), "commit", expire_throttle)

    queue.enqueue(Job("t"))
    queue.enqueue(Job("next"))
    with queue:
        eventually(lambda: committed_jobs(engine)[0].state == "done")

    assert notifications().count("next") == 2


def test_rollback_does_not_start_throttle(
    engine: Engine, session: Session, notifications: Notifications, long_throttle: None
) -> None:
    brooq.enqueue(session, Job("a"))
    session.rollback()
    with engine.connect() as connection:
        brooq.enqueue(connection, Job("a"))
        connection.rollback()
        savepoint = connection.begin_nested()
        brooq.enqueue(connection, Job("a"))
        savepoint.rollback()
        connection.commit()
        brooq.enqueue(connection, Job("a"))  # closed without a commit
    assert notifications() == []

    brooq.enqueue(session, Job("a"))
    session.commit()
    assert notifications() == ["a"]


def test_failed_commit_does_not_start_throttle(
    engine: Engine, notifications: Notifications, long_throttle: None
) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE probe (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))

    with pytest.raises(IntegrityError), open_transaction("session", engine) as target:
        brooq.enqueue(target, Job("a"))
        target.execute(text("INSERT INTO probe VALUES (1), (1)"))
    with pytest.raises(IntegrityError), open_transaction("session", engine) as target:
        target.execute(text("INSERT INTO probe VALUES (1), (1)"))
        brooq.enqueue(target, Job("a"))
    assert notifications() == []

    with open_transaction("session", engine) as target:
        brooq.enqueue(target, Job("a"))
    assert notifications() == ["a"]


def test_joined_session_starts_throttle_at_outer_commit(
    engine: Engine, notifications: Notifications, long_throttle: None
) -> None:
    for outcome in ("rollback", "commit", "commit"):
        with engine.connect() as connection:
            transaction = connection.begin()
            with Session(connection, join_transaction_mode="create_savepoint") as session:
                session.add(Job("a"))
                session.commit()
            getattr(transaction, outcome)()

    assert notifications() == ["a"]


def test_throttle_is_per_engine(
    engine: Engine, database_url: URL, notifications: Notifications, long_throttle: None
) -> None:
    others = [create_engine(database_url) for _ in range(2)]
    for each_engine in [engine, *others, engine.execution_options(stream_results=False), *others]:
        with Session(each_engine) as session, session.begin():
            brooq.enqueue(session, Job("a"))

    assert notifications() == ["a"] * 3
    for each_engine in others:
        each_engine.dispose()


def test_cancel_is_never_throttled(session: Session, notifications: Notifications, long_throttle: None) -> None:
    ids = [brooq.enqueue(session, Job("t")).id for _ in range(3)]
    session.execute(
        text("UPDATE job SET state = 'processing', locked_by = 'w', locked_until = now(), claimed_at = now()")
    )
    session.commit()
    notifications()

    for job_id in ids:
        brooq.cancel(session, job_id)
        session.commit()

    assert notifications() == ["cancel:w"] * 3


# -- bursts and wake-ups


@pytest.mark.slow
def test_burst_sends_at_most_sixty_notifications_per_second(enqueue: Enqueue, notifications: Notifications) -> None:
    started_at = time.monotonic()
    for n in range(500):
        enqueue(Job("t", n))
    elapsed = time.monotonic() - started_at

    assert 1 <= len(notifications()) <= 60 * elapsed + 1


WORKER_SCRIPT = """
    import sys
    import sqlalchemy_brooq as brooq
    from sqlalchemy import create_engine

    queue = brooq.Queue(create_engine(sys.argv[1]), brooq.Config(poll_interval="10m"))
    queue.register("t", lambda claim: None)
    queue.run(ready=lambda: print("ready", flush=True))
"""


def test_follow_up_search_comes_after_the_throttle_interval() -> None:
    assert notify.THROTTLE_INTERVAL < FOLLOW_UP_DELAY


@pytest.mark.slow
def test_notification_wakes_worker_in_another_process(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    with program(WORKER_SCRIPT, database_url) as worker:
        await_line(worker, "ready")
        for n, enqueue in enumerate([*entry_points(engine, make_queue(engine)).values()] * 3):
            time.sleep(notify.THROTTLE_INTERVAL)  # so that each job sends a notification
            enqueue(Job("t", n))
            eventually(all_settled(engine))
