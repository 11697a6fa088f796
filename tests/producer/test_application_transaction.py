"""Enqueuing must not slow down, deadlock or abort the application's transaction."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event, insert, select, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer.notify import JobChanges
from tests.support.catalogs import run_sql
from tests.support.commit_faults import terminate_backend
from tests.support.entry_points import create_job_in_state, open_transaction, via_enqueue_many
from tests.support.producer_app import Batch, Entry, Order, listen_once
from tests.support.recording import committed_jobs
from tests.support.waiting import eventually

LOCK_WAITS = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def count_lock_waits(engine: Engine) -> Any:
    with engine.connect() as connection:
        return connection.scalar(text(LOCK_WAITS))


@pytest.mark.parametrize(
    "kind",
    [
        "session",
        "connection",
        pytest.param("joined", marks=pytest.mark.extended),
        pytest.param("autocommit", marks=pytest.mark.extended),
        pytest.param("host", marks=pytest.mark.extended),
    ],
)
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


@pytest.mark.parametrize("kind", ["connection", pytest.param("joined", marks=pytest.mark.extended)])
def test_disconnect_during_notification_fails_commit_as_outage(
    engine: Engine, kind: str, commits: list[JobChanges], caplog: pytest.LogCaptureFixture
) -> None:
    @event.listens_for(engine, "before_cursor_execute")
    def disconnect(connection: Connection, _cursor: Any, statement: str, *_: Any) -> None:
        if "pg_notify" in statement:
            terminate_backend(connection)

    with pytest.raises(OperationalError) as caught, open_transaction(kind, engine) as session:
        brooq.enqueue(session, Job("t"))

    assert caught.value.connection_invalidated
    assert (committed_jobs(engine), commits) == ([], [])
    assert "could not notify" not in caplog.text


def add_in_listener(session: Session, job: Job) -> None:
    listen_once(session, "before_flush", lambda: session.add(job))


def add_then_enqueue_another(session: Session, job: Job) -> None:
    session.add(job)
    brooq.enqueue(session, Job("other"))


def add_with_referenced_job(session: Session, job: Job) -> None:
    session.add_all([job, Order(id=2, job=Job("other"))])


@pytest.mark.parametrize(
    ("key", "enqueue"),
    [
        ("idempotency_key", Session.add),
        ("debounce_key", brooq.enqueue),
        pytest.param("unique_key", Session.add, marks=pytest.mark.extended),
        pytest.param("debounce_key", Session.add, marks=pytest.mark.extended),
        pytest.param("idempotency_key", brooq.enqueue, marks=pytest.mark.extended),
        pytest.param("unique_key", via_enqueue_many, marks=pytest.mark.extended),
        pytest.param(
            "idempotency_key",
            lambda session, job: brooq.enqueue(session, Job("child", depends_on=[job])),
            marks=pytest.mark.extended,
        ),
        pytest.param(
            "debounce_key", lambda session, job: session.add(Job("child", depends_on=[job])), marks=pytest.mark.extended
        ),
        ("unique_key", add_in_listener),
        pytest.param("idempotency_key", add_then_enqueue_another, marks=pytest.mark.extended),
        pytest.param("debounce_key", add_with_referenced_job, marks=pytest.mark.extended),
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


@pytest.mark.parametrize(
    ("refer", "enqueue"),
    [
        (lambda job: Order(job=job), Session.add),
        pytest.param(lambda job: Batch(jobs=[job]), add_in_listener, marks=pytest.mark.extended),
        (lambda job: Entry(job_id=job.id), brooq.enqueue),
        pytest.param(lambda job: Entry(job_id=job.id), Session.add, marks=pytest.mark.extended),
    ],
)
def test_referenced_key_is_written_before_flush(shop: Engine, session: Session, refer: Any, enqueue: Any) -> None:
    job = Job("t", debounce_key="k")
    session.add(refer(job))
    enqueue(session, job)
    session.commit()

    assert [row.id for row in committed_jobs(shop)] == [job.id]


@pytest.mark.extended
def test_flush_listeners_find_keyed_job_written(shop: Engine, session: Session) -> None:
    first = Job("t", 1, concurrency_key="c", idempotency_key="k")
    other = Job("other", 3, concurrency_key="d", debounce_key="k")
    event.listen(Order, "after_insert", lambda *_: brooq.enqueue(session, Job("t", 2, concurrency_key="c")), once=True)
    listen_once(session, "after_flush", lambda: session.execute(insert(Entry).values(job_id=other.id)).close())
    session.add_all([Order(), first, other])
    session.commit()

    assert list(session.scalars(select(Job.payload).order_by(Job.created_at))) == [1, 2, 3]


@pytest.mark.extended
def test_jobs_keep_their_order_around_flush(shop: Engine, session: Session) -> None:
    fifo = [Job("fifo", n, concurrency_key="c", idempotency_key=str(n) if n % 2 else None) for n in range(4)]
    debounced = [Job("t", n, debounce_key="k") for n in range(2)]
    session.add_all([*fifo, *debounced, Order(job=fifo[2]), Order(job=debounced[1])])
    session.flush()

    assert [job.created for job in [*fifo, *debounced]] == [True] * 5 + [False]
    assert list(session.scalars(select(Job.payload).filter_by(topic="fifo").order_by(Job.created_at))) == [0, 1, 2, 3]
    assert session.scalars(select(Job.payload).filter_by(topic="t")).one() == 1


@pytest.mark.extended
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
