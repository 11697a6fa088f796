"""`drain`, `run_job` and `advance`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import URL, Connection, Engine, create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, JobState, Schedule, testing
from sqlalchemy_brooq.testing import (
    aadvance,
    adrain,
    advance,
    arolled_back,
    arun_job,
    drain,
    enqueued,
    rolled_back,
    run_job,
)
from tests.support.queues import MakeQueue, count_rows
from tests.support.schedules import fired, run_sql
from tests.support.testing_app import EXPECTED_NOTES, Order, orders, outcomes, register_shop, run_in_loop, write

pytestmark = pytest.mark.usefixtures("orders_table")


@contextmanager
def simple_session(engine: Engine) -> Iterator[Session]:
    with Session(engine) as session:
        yield session


@contextmanager
def joined_session(engine: Engine) -> Iterator[Session]:
    with engine.connect() as connection, connection.begin() as transaction:
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            yield session
        transaction.rollback()


@contextmanager
def thread_local_session(engine: Engine) -> Iterator[scoped_session[Session]]:
    session = scoped_session(sessionmaker(engine))
    yield session
    session.remove()


@contextmanager
def core_connection(engine: Engine) -> Iterator[Connection]:
    with engine.connect() as connection:
        yield connection


@contextmanager
def repeatable_read_session(engine: Engine) -> Iterator[Session]:
    with Session(engine.execution_options(isolation_level="REPEATABLE READ")) as session:
        yield session


OTHER_SESSIONS = (joined_session, thread_local_session, core_connection, repeatable_read_session)


@pytest.mark.parametrize(
    "open_session", [simple_session, *(pytest.param(each, marks=pytest.mark.extended) for each in OTHER_SESSIONS)]
)
def test_handler_commits_roll_back_with_test(
    engine: Engine, make_queue: MakeQueue, open_session: Callable[[Engine], Any]
) -> None:
    queue = make_queue(engine)
    register_shop(queue, engine)

    with open_session(engine) as session:
        brooq.enqueue(session, Job("order"))
        assert outcomes(drain(session, queue)) == [("order", "done"), ("email", "done"), ("bill", "done")]
        assert orders(session) == EXPECTED_NOTES
        assert [job.state for job in enqueued(session)] == ["done"] * 3
        assert drain(session, queue) == []
        session.rollback()

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


def test_drain_flushes_and_expires_session(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("note", transactional=True)
    def note(claim: brooq.Claim, session: Session) -> None:
        session.get_one(Order, claim.payload).note = "seen"

    with Session(engine) as session:
        order = Order(note="new")
        session.add(order)
        session.flush()
        job = Job("note", order.id)
        session.add(job)
        drain(session, queue)
        assert (order.note, job.state, job.attempts) == ("seen", "done", 1)


def test_failed_handler_leaves_test_transaction_usable(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("breaks")
    def breaks(claim: brooq.Claim) -> None:
        with queue.begin() as session:
            session.add(Order(note="never"))
            session.execute(text("SELECT 1/0"))

    @queue.handler("leaks")
    def leaks(claim: brooq.Claim) -> None:
        connection = engine.connect()
        leaked.append(connection)
        write(connection, "never")

    leaked: list[Connection] = []
    with Session(engine) as session:
        session.add_all([Order(note="mine"), Job("breaks"), Job("leaks")])
        assert outcomes(drain(session, queue)) == [("breaks", "failed"), ("leaks", "done")]
        assert orders(session) == ["mine"]
    leaked[0].close()


def test_attempt_record(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, backoff_base="4s", backoff_max="4s", max_attempts=2)

    @queue.handler("t")
    def fail(claim: brooq.Claim) -> None:
        raise KeyError("order")

    with Session(engine) as session:
        job = Job("t")
        session.add(job)
        (first,) = drain(session, queue)
        advance(session, "4s")
        (second,) = drain(session, queue)

    assert (first.job_id, first.topic, first.attempt) == (job.id, "t", 1)
    assert type(first.outcome) is str
    assert (first.outcome, first.state, first.error) == ("failed", JobState.FAILED, "KeyError: 'order'")
    assert first.delay is not None
    assert timedelta(seconds=2) <= first.delay <= timedelta(seconds=4)
    assert first.trace is not None
    assert "in fail" in first.trace
    assert (second.attempt, second.outcome, second.delay) == (2, "dead", None)
    assert repr(second) == f"<t {job.id} attempt 2: dead: KeyError: 'order'>"
    assert f"attempt 1: failed, retry in {first.delay.total_seconds():.3g} s: KeyError" in repr(first)


def test_unhandled_topics_are_skipped_and_logged(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    queue = make_queue(engine)

    with Session(engine) as session:
        session.add_all([Job("forgotten"), Job("forgotten"), Job("later", delay="1h")])
        assert drain(session, queue) == []

    (line,) = [record.getMessage() for record in caplog.records if record.name == "sqlalchemy_brooq.testing"]
    assert line.startswith("drain: skipped 2 ready jobs of forgotten: ")


def test_run_job_runs_one_attempt_of_one_job(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        claim.chain(Job("t", "chained"))
        if claim.attempt == 1:
            raise brooq.RetryLater(timedelta(milliseconds=50))

    with Session(engine) as session:
        job, other = Job("t", delay="1h"), Job("t", "other")
        session.add(other)
        assert run_job(session, queue, job).outcome == "failed"
        assert run_job(session, queue, str(job.id)).outcome == "done"
        assert [(each.payload, each.state) for each in enqueued(session)] == [
            ({}, "done"),
            ("other", "pending"),
            ("chained", "pending"),
        ]
        assert run_job(session, queue, other.id).state is JobState.FAILED


def test_advance_makes_jobs_ready(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    with Session(engine) as session:
        job = Job("t", delay="1h")
        session.add(job)
        advance(session, timedelta(minutes=59))
        assert drain(session, queue) == []
        advance(session, "1m")
        assert outcomes(drain(session, queue)) == [("t", "done")]
        assert job.available_at - job.created_at == timedelta(hours=1)


@pytest.mark.extended
def test_missed_ticks(engine: Engine, session: Session) -> None:
    options: dict[str, Any] = {
        "latest": {},
        "all": {"missed": "all"},
        "recent": {"missed": "all", "catch_up": "20m"},
        "none": {"catch_up": "1m"},
        "skip": {"overlap": "skip"},
        "paused": {"paused": True},
    }
    session.add_all(Schedule(name, "t", cron="*/10 * * * *", **each) for name, each in options.items())
    session.commit()
    run_sql(engine, "UPDATE brooq_schedule SET fired_until = '2100-01-01Z'")

    testing.advance(session, "45m")
    session.commit()

    minutes = {name: [tick.minute for tick in fired(engine, name)] for name in options}
    assert minutes == {
        "latest": [40],
        "all": [10, 20, 30, 40],
        "recent": [30, 40],
        "none": [],
        "skip": [40],
        "paused": [],
    }


@pytest.mark.extended
def test_declared_tick_is_enqueued_before_the_first_drain(engine: Engine) -> None:
    queue = brooq.Queue(engine)
    queue.register("s", lambda claim: None, every="1h")

    with testing.rolled_back(queue) as session:
        testing.advance(session, "1h")
        testing.assert_enqueued(session, "s")
        assert len(testing.drain(session, queue)) == 1


@pytest.mark.extended
def test_driver_mismatch_is_rejected(database_url: URL, engine: Engine, make_queue: MakeQueue) -> None:
    other = create_engine(database_url.set(drivername="postgresql+psycopg2"))
    asyncpg = create_async_engine(database_url.set(drivername="postgresql+asyncpg"))
    psycopg = create_async_engine(database_url)
    sync, on_asyncpg = make_queue(engine), make_queue(asyncpg)

    with Session(other) as session, pytest.raises(TypeError, match=r"session uses psycopg2, but .* uses psycopg"):
        drain(session, sync)
    with pytest.raises(TypeError, match="uses asyncpg: use an async test"), rolled_back(on_asyncpg):
        pass

    async def main() -> None:
        async with AsyncSession(psycopg) as session:
            with pytest.raises(TypeError, match="write a sync test with a Session"):
                await adrain(session, sync)
        with pytest.raises(TypeError, match="with an AsyncEngine: use rolled_back"):
            async with arolled_back(sync):
                pass

    run_in_loop(psycopg, main)
    other.dispose()


@pytest.mark.extended
def test_endless_chain_hits_limit(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("again", lambda claim: claim.chain(Job("again")))

    with Session(engine) as session:
        session.add(Job("again"))
        with pytest.raises(AssertionError, match="still ready after 10 attempts: check whether 'again' chains itself"):
            drain(session, queue, limit=10)


@pytest.mark.extended
def test_run_job_errors(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    locked = Job("t")
    with Session(engine, expire_on_commit=False) as session, session.begin():
        session.add(locked)
    unknown_id = uuid4()

    with Session(engine) as session, Session(engine) as holder:
        done = Job("t")
        run_job(session, queue, done)
        with pytest.raises(brooq.LifecycleError, match=f"job {done.id} is done: only pending and failed jobs"):
            run_job(session, queue, done)
        with pytest.raises(brooq.RegistrationError, match="has no handler for 'unknown', the topic of job"):
            run_job(session, queue, Job("unknown"))
        with pytest.raises(brooq.JobNotFound, match=str(unknown_id)):
            run_job(session, queue, unknown_id)
        with pytest.raises(brooq.InvalidJob, match="job id must be a UUID, got 'x'"):
            run_job(session, queue, "x")
        holder.execute(select(Job).where(Job.id == locked.id).with_for_update())
        with pytest.raises(brooq.LifecycleError, match="locked by another transaction"):
            run_job(session, queue, locked)
        assert drain(session, queue) == []


@pytest.mark.extended
def test_autocommit_session_is_rejected(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    with (
        Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session,
        pytest.raises(TypeError, match="autocommit mode and cannot be rolled back: bind it to"),
    ):
        drain(session, queue)


@pytest.mark.extended
def test_engine_instead_of_queue_is_rejected(engine: Engine) -> None:
    with Session(engine) as session, pytest.raises(TypeError, match="queue must be a Queue, got Engine"):
        drain(session, engine)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="queue must be a Queue, got Engine"), rolled_back(engine):  # type: ignore[arg-type]
        pass


@pytest.mark.extended
def test_running_worker_is_rejected(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.start()

    with Session(engine) as session, pytest.raises(brooq.LifecycleError, match="a worker of this queue is running"):
        drain(session, queue)


@pytest.mark.extended
def test_sync_drain_in_event_loop_is_rejected(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None: ...

    async def main() -> None:
        with Session(engine) as session, pytest.raises(brooq.LifecycleError, match="a running event loop"):
            drain(session, queue)

    asyncio.run(main())


@pytest.mark.extended
def test_advance_skips_locked_jobs(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    with Session(engine) as session, session.begin():
        session.add(Job("t", "other", delay="1h"))

    with Session(engine) as other, Session(engine) as own:
        other.execute(select(Job).with_for_update())
        own.add(Job("t", "own", delay="1h"))
        advance(own, "1h")
        assert len(drain(own, queue)) == 1
        other.rollback()
        advance(own, "1h")
        assert len(drain(own, queue)) == 1


@pytest.mark.extended
def test_adrain_refreshes_session_objects(async_url: URL, make_queue: MakeQueue) -> None:
    async_engine = create_async_engine(async_url)
    queue = make_queue(async_engine)

    @queue.handler("note", transactional=True)
    async def note(claim: brooq.Claim, session: AsyncSession) -> None:
        (await session.get_one(Order, claim.payload)).note = "seen"
        await session.execute(text("DELETE FROM orders WHERE note = 'doomed'"))

    async def main() -> None:
        async with AsyncSession(async_engine) as session:
            order, doomed = Order(note="new"), Order(note="doomed")
            session.add_all([order, doomed])
            await session.flush()
            job = Job("note", order.id, delay="1h")
            session.add(job)
            await aadvance(session, "1h")
            await adrain(session, queue)
            assert (order.note, job.state, job.attempts) == ("seen", "done", 1)
            assert (await arun_job(session, queue, Job("note", order.id))).outcome == "done"
            assert await session.get(Order, doomed.__dict__.get("id", 0)) is None

    run_in_loop(async_engine, main)
