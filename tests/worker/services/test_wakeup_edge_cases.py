"""Notifications of long and failed transactions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import DataError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import notify
from tests.support.entry_points import create_job_in_state
from tests.support.recording import Notifications, capture_commits, committed_jobs

pytestmark = pytest.mark.extended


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
