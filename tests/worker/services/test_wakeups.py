"""When a commit sends a notification, and how notifications are throttled."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import DataError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.worker.claiming.search import FOLLOW_UP_DELAY
from tests.support.catalogs import run_sql
from tests.support.entry_points import create_job_in_state
from tests.support.queues import MakeQueue
from tests.support.recording import Notifications, capture_commits, committed_jobs
from tests.support.waiting import WAIT_TIMEOUT

Enqueue = Callable[[Job], Any]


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


@pytest.fixture(params=["add", pytest.param("connection", marks=pytest.mark.extended)])
def enqueue(request: pytest.FixtureRequest, engine: Engine, make_queue: MakeQueue) -> Enqueue:
    """A function that enqueues a job and commits."""
    return entry_points(engine, make_queue(engine))[request.param]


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
    enqueue(Job("due", available_at=datetime.now(UTC)))

    assert notifications() == ["soon", "due"]


def test_channel_is_that_of_the_schema(engine: Engine) -> None:
    """The notification is sent after the commit, when the ``search_path`` no longer leads to the table."""
    run_sql(engine, "CREATE SCHEMA shop; ALTER TABLE job SET SCHEMA shop")
    conninfo = engine.url.set(drivername="postgresql").render_as_string(hide_password=False)
    with psycopg.connect(conninfo, autocommit=True) as listener:
        listener.execute('LISTEN brooq; LISTEN "brooq.shop"')

        with Session(engine) as session, session.begin():
            session.execute(text("SET LOCAL search_path = shop"))
            session.add(Job("t"))

        (notification,) = listener.notifies(timeout=WAIT_TIMEOUT, stop_after=1)

    assert (notification.channel, notification.payload) == ("brooq.shop", "t")


def test_topic_is_notified_again_after_throttle_interval(
    enqueue: Enqueue, notifications: Notifications, long_throttle: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    enqueue(Job("a"))
    monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 0.0)
    enqueue(Job("a"))

    assert notifications() == ["a", "a"]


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


def test_follow_up_search_comes_after_the_throttle_interval() -> None:
    assert notify.THROTTLE_INTERVAL < FOLLOW_UP_DELAY


def test_failed_savepoint_of_notification_fails_commit(engine: Engine) -> None:
    def break_release(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> tuple[str, Any]:
        return "SELECT 1 / 0" if statement.startswith("RELEASE") else statement, parameters

    with engine.connect() as connection:
        brooq.enqueue(connection, Job("t"))
        event.listen(connection, "before_cursor_execute", break_release, retval=True)
        with pytest.raises(DataError):
            connection.commit()

    assert committed_jobs(engine) == []


@pytest.fixture
def expire_throttle(long_throttle: None, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """A function that ends the throttle interval, as if time had passed."""
    return lambda *_: monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 0.0)


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_commit_of_aborted_connection_reports_nothing(engine: Engine, notifications: Notifications) -> None:
    with engine.connect() as connection, capture_commits() as commits:
        brooq.enqueue(connection, Job("t"))
        with pytest.raises(DataError):
            connection.execute(text("SELECT 1 / 0"))
        connection.commit()

    assert (committed_jobs(engine), notifications(), commits) == ([], [], [])
