"""When a commit sends a notification, and how notifications are throttled."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import DataError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.worker.claiming.search import FOLLOW_UP_DELAY
from tests.support.enqueuers import Enqueue, entry_points
from tests.support.queues import MakeQueue
from tests.support.recording import Notifications, committed_jobs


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
    enqueue(Job("overdue", available_at=datetime.now(UTC)))

    assert notifications() == ["soon", "overdue"]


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
