"""Notifications and subscribers: each topic is reported once, and only for committed jobs."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import URL, Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer.notify import JobChanges, subscribe
from tests.support.entry_points import create_job_in_state
from tests.support.producer_app import Base, Order, counts, listen_once
from tests.support.recording import (
    Notifications,
    capture_commits,
    capture_notifications,
    capture_statements,
    committed_jobs,
)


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
