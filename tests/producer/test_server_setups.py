"""Producers on servers of their own: with two-phase commits, a missing synchronous standby, or PgBouncer."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import URL, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.producer.notify import JobChanges
from tests.support.catalogs import run_sql
from tests.support.pgbouncer import needs_pgbouncer, pgbouncer
from tests.support.producer_app import counts
from tests.support.queues import add_jobs
from tests.support.recording import capture_notifications, committed_jobs
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_job_added_after_prepare_is_enqueued(two_phase_url: URL) -> None:
    engine = create_engine(two_phase_url)
    with Session(engine, twophase=True) as session:
        session.add(Job("t"))
        session.prepare()
        session.add(Job("late"))
        session.commit()

    assert [job.topic for job in committed_jobs(engine)] == ["t", "late"]
    engine.dispose()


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


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_only_session_notifies_after_two_phase_commit(
    two_phase_url: URL, commits: list[JobChanges], driver: str
) -> None:
    many = [Job("t") for _ in range(200)]
    engine = create_engine(two_phase_url.set(drivername=f"postgresql+{driver}"))
    with capture_notifications(two_phase_url) as notifications:
        with Session(engine, twophase=True) as session:
            brooq.enqueue(session, Job("t", idempotency_key="K"))
            session.add(Job("t", idempotency_key="K"))
            brooq.enqueue_many(session, many)
            session.prepare()
            assert notifications() == []
            session.commit()
        assert notifications() == ["t"]
        with Session(engine, twophase=True) as session:
            brooq.enqueue_many(session, [Job("t")])
            session.rollback()
        with engine.connect() as connection, connection.begin_twophase() as transaction:
            brooq.enqueue(connection, Job("t"))
            transaction.prepare()
            transaction.commit()
        assert notifications() == []
    assert len(committed_jobs(engine)) == 202
    engine.dispose()
    assert counts(commits) == [{("t", True): 201, ("t", False): 1}, {("t", True): 1}]
