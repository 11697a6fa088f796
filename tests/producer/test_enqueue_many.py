"""``enqueue_many()``: bounded memory, all-or-nothing behavior, and interruptions."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakSet

import psycopg
import pytest
from sqlalchemy import URL, Connection, Engine, create_engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, PayloadError
from sqlalchemy_brooq.producer import api
from tests.support.commit_faults import terminate_backend
from tests.support.databases import IN_CURRENT_DATABASE, has_lock_waiter
from tests.support.entry_points import invalid_job, via_enqueue_many
from tests.support.host import Host
from tests.support.producer_app import Base, Order
from tests.support.recording import capture_commits, committed_jobs
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("limit", [("MAX_CHUNK_JOBS", 10), ("MAX_CHUNK_CHARS", 10_000)])
def test_jobs_are_freed_after_each_batch(
    session: Session, monkeypatch: pytest.MonkeyPatch, limit: tuple[str, int]
) -> None:
    monkeypatch.setattr(api, *limit)  # ten of these jobs, either way
    alive: WeakSet[Job] = WeakSet()

    def many() -> Iterator[Job]:
        for _ in range(100):
            assert len(alive) < 13  # one batch, plus a few loop variables
            job = Job("t", "x" * 1_000)
            alive.add(job)
            yield job

    assert len(brooq.enqueue_many(session, many())) == 100


def test_invalid_job_keeps_existing_jobs(engine: Engine, session: Session, small_batches: None) -> None:
    existing = brooq.enqueue(session, Job("t", idempotency_key="K"))
    added = Job("t")
    session.add(added)

    with pytest.raises(PayloadError):
        brooq.enqueue_many(
            session, [added, Job("t", idempotency_key="K"), *(Job("t") for _ in range(500)), invalid_job()]
        )
    session.commit()

    assert [row.id for row in committed_jobs(engine)] == [existing.id, added.id]


def test_undo_keeps_claimed_job_in_autocommit_mode(database_url: URL, engine: Engine, small_batches: None) -> None:
    claim = (
        "UPDATE job SET state = 'processing', locked_by = 'w', locked_until = now(), claimed_at = now()"
        " WHERE id = (SELECT id FROM job LIMIT 1)"
    )
    autocommit = create_engine(database_url, isolation_level="AUTOCOMMIT")

    def jobs() -> Iterator[Job]:
        yield from (Job("t") for _ in range(250))
        with engine.begin() as worker:
            worker.execute(text(claim))
        yield invalid_job()

    with Session(autocommit) as session, pytest.raises(PayloadError):
        brooq.enqueue_many(session, jobs())

    assert [row.state for row in committed_jobs(engine)] == ["processing"]
    autocommit.dispose()


def test_iterator_can_use_session(engine: Engine, session: Session, small_batches: None) -> None:
    Base.metadata.create_all(engine)
    session.add_all(Order() for _ in range(700))
    session.flush()

    def jobs() -> Iterator[Job]:
        for order in session.scalars(text("SELECT id FROM orders"), execution_options={"yield_per": 100}):
            session.add(Order())
            yield Job("t", order)

    results = brooq.enqueue_many(session, jobs())
    session.commit()

    assert len(results) == len(committed_jobs(engine)) == 700
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM orders")) == 1_400


def test_undo_keeps_jobs_if_one_is_referenced(engine: Engine, session: Session, small_batches: None) -> None:
    Base.metadata.create_all(engine)

    def jobs() -> Iterator[Job]:
        first = Job("t")
        yield first
        yield from (Job("t") for _ in range(450))
        session.add(Order(job_id=first.id))
        session.flush()
        yield invalid_job()

    with pytest.raises(PayloadError):
        brooq.enqueue_many(session, jobs())
    session.commit()

    assert len(committed_jobs(engine)) == 400


def test_first_object_with_same_id_wins(engine: Engine, session: Session) -> None:
    first, second = Job("t", 1, idempotency_key="K"), Job("t", 2, idempotency_key="K")
    brooq.enqueue_many(session, [first, second])
    session.rollback()
    assert first.id == second.id  # the duplicate received the existing id

    results = brooq.enqueue_many(session, [first, second, first])
    session.commit()

    assert results == [(first.id, True), (first.id, False), (first.id, False)]
    assert (first.created, second.created) == (True, False)
    assert [row.payload for row in committed_jobs(engine)] == [1]


@pytest.mark.parametrize("entry_point", [brooq.enqueue, via_enqueue_many])
def test_attached_job_can_be_enqueued_on_connection(engine: Engine, session: Session, entry_point: Any) -> None:
    stored, pending = Job("stored"), Job("pending")
    session.add(stored)
    session.commit()
    stored_id = stored.id
    session.commit()  # expires it
    session.add(pending)

    with engine.begin() as connection:
        assert entry_point(connection, stored) == (stored_id, False)
        assert entry_point(connection, pending) == (pending.id, True)
    session.commit()

    assert (pending.created, [job.topic for job in committed_jobs(engine)]) == (False, ["stored", "pending"])


@pytest.fixture
def locked(engine: Engine) -> Iterator[Callable[[], bool]]:
    """Lock the job table, and yield a function that returns whether a transaction is waiting for it."""
    with engine.begin() as holder:
        holder.execute(text("LOCK TABLE job"))
        yield lambda: has_lock_waiter(engine)


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_task_cancellation_keeps_pool_usable(database_url: URL, locked: Callable[[], bool], driver: str) -> None:
    async def main() -> None:
        custom_engine = create_async_engine(
            database_url.set(drivername=f"postgresql+{driver}"), pool_size=1, max_overflow=0
        )

        async def enqueue() -> None:
            async with AsyncSession(custom_engine) as session, session.begin():
                await brooq.aenqueue_many(session, [Job("t") for _ in range(500)])

        task = asyncio.create_task(enqueue())
        while not locked():
            await asyncio.sleep(0.01)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        async with custom_engine.connect() as connection:
            assert await connection.scalar(text("SELECT 1")) == 1
        await custom_engine.dispose()

    asyncio.run(main())


def test_disconnect_raises_operational_error(database_url: URL, engine: Engine, locked: Callable[[], bool]) -> None:
    custom_engine = create_engine(database_url)

    def terminate() -> None:
        eventually(locked)
        with engine.begin() as connection:
            connection.execute(
                text(f"SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted AND {IN_CURRENT_DATABASE}")
            )

    terminating = threading.Thread(target=terminate)
    terminating.start()
    with pytest.raises(OperationalError) as caught, Session(custom_engine) as session, session.begin():
        brooq.enqueue_many(session, [Job("t") for _ in range(500)])
    terminating.join()

    assert caught.value.connection_invalidated
    with custom_engine.connect() as connection:
        assert connection.scalar(text("SELECT 1")) == 1
    custom_engine.dispose()


def test_disconnect_raises_error_of_handle_error_listener(host: Host) -> None:
    @event.listens_for(host.engine, "after_cursor_execute")
    def disconnect(connection: Connection, _cursor: Any, statement: str, *_: Any) -> None:
        if statement.startswith("SAVEPOINT"):  # COPY comes next
            terminate_backend(connection)

    with pytest.raises(psycopg.OperationalError), host.request() as session:
        brooq.enqueue_many(session, [Job("t") for _ in range(500)])


def test_undo_keeps_rows_flushed_by_iterator(engine: Engine, session: Session, small_batches: None) -> None:
    Base.metadata.create_all(engine)
    order = Order()

    def jobs() -> Iterator[Job]:
        yield from (Job("t") for _ in range(450))
        session.add(order)
        session.flush()
        yield invalid_job()

    with pytest.raises(PayloadError):
        brooq.enqueue_many(session, jobs())
    session.commit()

    session.refresh(order)
    assert committed_jobs(engine) == []


@pytest.mark.parametrize("make_item", [lambda: "no job", lambda: 1 / 0])
def test_iterator_error_undoes_earlier_batches(
    engine: Engine, session: Session, small_batches: None, make_item: Callable[[], Any]
) -> None:
    def jobs() -> Iterator[Any]:
        for _ in range(450):
            yield Job("t")
        yield make_item()

    with capture_commits() as commits, pytest.raises((InvalidJob, TypeError, ZeroDivisionError)):
        brooq.enqueue_many(session, jobs())
    session.commit()

    assert committed_jobs(engine) == []
    assert commits == []
