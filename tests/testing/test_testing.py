"""The testing kit, as a consumer's tests use it: jobs run in the test's own transaction, and nothing of it remains."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import URL, Connection, Engine, create_engine, select, text
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    create_async_engine,
)
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, JobState
from sqlalchemy_brooq.testing import (
    adrain,
    advance,
    arolled_back,
    assert_enqueued,
    crash_everywhere,
    drain,
    enqueued,
    rolled_back,
    run_job,
)
from tests.support.queues import MakeQueue, count_rows
from tests.support.testing_app import WRITTEN, NewOrder, Order, a_shop, orders, outcomes, run_in_loop, write

pytestmark = pytest.mark.usefixtures("orders_table")

# -- where a test may work


@contextmanager
def a_session(engine: Engine) -> Iterator[Session]:
    with Session(engine) as session:
        yield session


@contextmanager
def a_joined_session(engine: Engine) -> Iterator[Session]:
    with engine.connect() as connection, connection.begin() as transaction:
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            yield session
        transaction.rollback()


@contextmanager
def a_scoped_session(engine: Engine) -> Iterator[scoped_session[Session]]:
    session = scoped_session(sessionmaker(engine))
    yield session
    session.remove()


@contextmanager
def a_connection(engine: Engine) -> Iterator[Connection]:
    with engine.connect() as connection:
        yield connection


@contextmanager
def a_repeatable_read(engine: Engine) -> Iterator[Session]:
    with Session(engine.execution_options(isolation_level="REPEATABLE READ")) as session:
        yield session


PLACES = (a_session, a_joined_session, a_scoped_session, a_connection, a_repeatable_read)


@pytest.mark.parametrize("place", PLACES)
def test_whatever_handlers_commit_is_a_part_of_the_tests_transaction_and_goes_with_it(
    engine: Engine, make_queue: MakeQueue, place: Callable[[Engine], Any]
) -> None:
    queue = make_queue(engine)
    a_shop(queue, engine)

    with place(engine) as session:
        brooq.enqueue(session, Job("order"))
        assert outcomes(drain(session, queue)) == [("order", "done"), ("mail", "done"), ("bill", "done")]
        assert orders(session) == WRITTEN
        assert [job.state for job in enqueued(session)] == ["done"] * 3
        assert drain(session, queue) == []
        session.rollback()

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


def test_what_was_added_and_not_flushed_is_run_and_the_objects_show_what_became_of_it(
    engine: Engine, make_queue: MakeQueue
) -> None:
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


def test_a_test_that_commits_keeps_all_of_it(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    a_shop(queue, engine)

    with Session(engine) as session:
        session.add(Job("order"))
        drain(session, queue)
        session.commit()

    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (3, 5)


def test_a_failed_handler_spoils_nothing_for_the_test(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("breaks")
    def breaks(claim: brooq.Claim) -> None:
        with queue.begin() as session:
            session.add(Order(note="never"))
            session.execute(text("SELECT 1/0"))

    @queue.handler("leaks")
    def leaks(claim: brooq.Claim) -> None:
        connection = engine.connect()
        left.append(connection)
        write(connection, "never")

    left: list[Connection] = []
    with Session(engine) as session:
        session.add_all([Order(note="mine"), Job("breaks"), Job("leaks")])
        assert outcomes(drain(session, queue)) == [("breaks", "failed"), ("leaks", "done")]
        assert orders(session) == ["mine"]
    left[0].close()


# -- what a test is told


def test_a_record_says_what_became_of_an_attempt(engine: Engine, make_queue: MakeQueue) -> None:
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
    assert f"attempt 1: failed, again in {first.delay.total_seconds():.3g} s: KeyError" in repr(first)


def test_jobs_are_run_in_a_workers_order(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    seen: list[Any] = []
    for topic in ("a", "b"):
        queue.register(topic, lambda claim: seen.append((claim.topic, claim.payload)))

    with Session(engine) as session:
        session.add_all([Job("a", 1), Job("a", 2), Job("a", 3), Job("b", 4), Job("b", 5, priority=1)])
        drain(session, queue)

    assert seen == [("b", 5), ("a", 1), ("b", 4), ("a", 2), ("a", 3)]


def test_no_thread_is_started_and_every_handler_runs_in_the_tests_own(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    seen: set[threading.Thread] = set()

    @queue.handler("plain")
    def plain(claim: brooq.Claim) -> None:
        seen.add(threading.current_thread())

    @queue.handler("async")
    async def asynchronous(claim: brooq.Claim) -> None:
        await asyncio.sleep(0)
        seen.add(threading.current_thread())
        claim.on_success(lambda session: seen.add(threading.current_thread()))

    before = threading.enumerate()
    with Session(engine) as session:
        session.add_all([Job("plain"), Job("async")])
        drain(session, queue)

    assert seen == {threading.current_thread()}
    assert threading.enumerate() == before


def test_jobs_that_nobody_serves_are_left_and_told_of(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    queue = make_queue(engine)

    with Session(engine) as session:
        session.add_all([Job("forgotten"), Job("forgotten"), Job("later", delay="1h")])
        assert drain(session, queue) == []

    (line,) = [record.getMessage() for record in caplog.records if record.name == "sqlalchemy_brooq.testing"]
    assert line.startswith("drain: left 2 ready jobs of forgotten, ")


def test_a_chain_that_never_ends_is_ended(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("again", lambda claim: claim.chain(Job("again")))

    with Session(engine) as session:
        session.add(Job("again"))
        with pytest.raises(AssertionError, match="10 attempts were made, and still more is ready, such as again"):
            drain(session, queue, limit=10)


# -- one job


def test_run_job_makes_one_attempt_at_that_job_due_or_not_and_runs_nothing_else(
    engine: Engine, make_queue: MakeQueue
) -> None:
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
        assert [(one.payload, one.state) for one in enqueued(session)] == [
            ({}, "done"),
            ("other", "pending"),
            ("chained", "pending"),
        ]
        assert run_job(session, queue, other.id).state is JobState.FAILED


def test_run_job_says_why_it_can_not(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    locked = Job("t")
    with Session(engine, expire_on_commit=False) as session, session.begin():
        session.add(locked)
    nobody = uuid4()

    with Session(engine) as session, Session(engine) as holder:
        done = Job("t")
        run_job(session, queue, done)
        with pytest.raises(brooq.LifecycleError, match=f"job {done.id} is done: only one that is pending or failed"):
            run_job(session, queue, done)
        with pytest.raises(brooq.RegistrationError, match="has no handler for 'unknown', the topic of job"):
            run_job(session, queue, Job("unknown"))
        with pytest.raises(brooq.JobNotFound, match=str(nobody)):
            run_job(session, queue, nobody)
        with pytest.raises(brooq.InvalidJob, match="job id must be a UUID, got 'x'"):
            run_job(session, queue, "x")
        holder.execute(select(Job).where(Job.id == locked.id).with_for_update())
        with pytest.raises(brooq.LifecycleError, match="another transaction holds its row"):
            run_job(session, queue, locked)
        assert drain(session, queue) == []


# -- what it refuses


def test_a_session_that_commits_each_statement_is_refused(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    with (
        Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session,
        pytest.raises(TypeError, match="commits each statement, and nothing could be rolled back: bind it to"),
    ):
        drain(session, queue)


def test_a_session_of_another_driver_is_refused(database_url: URL, engine: Engine, make_queue: MakeQueue) -> None:
    other = create_engine(database_url.set(drivername="postgresql+psycopg2"))
    asyncpg = create_async_engine(database_url.set(drivername="postgresql+asyncpg"))
    psycopg = create_async_engine(database_url)
    plain, on_asyncpg = make_queue(engine), make_queue(asyncpg)

    with Session(other) as session, pytest.raises(TypeError, match=r"session on psycopg2 can't serve .* is on psycopg"):
        drain(session, plain)
    with pytest.raises(TypeError, match="on asyncpg: use an async test, with an AsyncSession"), rolled_back(on_asyncpg):
        pass

    async def main() -> None:
        async with AsyncSession(psycopg) as session:
            with pytest.raises(TypeError, match="whose users don't await: write a plain test, with a Session"):
                await adrain(session, plain)
        with pytest.raises(TypeError, match="this one has an Engine: use rolled_back"):
            async with arolled_back(plain):
                pass

    run_in_loop(psycopg, main)
    other.dispose()


def test_the_wrong_door_is_named_with_the_right_one(
    engine: Engine, async_engine_url: URL, make_queue: MakeQueue
) -> None:
    queue = make_queue(engine)
    async_engine = create_async_engine(async_engine_url)

    async def main() -> None:
        async with AsyncSession(async_engine) as session:
            with pytest.raises(TypeError, match=r"drain\(\) takes a Session.*: await adrain\(\) instead"):
                drain(session, queue)  # type: ignore[arg-type]
        with (
            Session(engine) as plain,
            pytest.raises(TypeError, match=r"adrain\(\) takes an AsyncSession.*: call drain"),
        ):
            await adrain(plain, queue)  # type: ignore[arg-type]

    run_in_loop(async_engine, main)


def test_an_engine_in_the_place_of_the_queue_is_named(engine: Engine) -> None:
    with Session(engine) as session, pytest.raises(TypeError, match="a Queue is needed here, not Engine"):
        drain(session, engine)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="a Queue is needed here, not Engine"), rolled_back(engine):  # type: ignore[arg-type]
        pass


def test_a_worker_that_runs_is_not_stood_in_for(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.start()

    with Session(engine) as session, pytest.raises(brooq.LifecycleError, match="a worker of this queue is running"):
        drain(session, queue)


def test_async_handlers_are_not_run_by_a_plain_call_in_a_loop(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None: ...

    async def main() -> None:
        with Session(engine) as session, pytest.raises(brooq.LifecycleError, match="inside of a running loop"):
            drain(session, queue)

    asyncio.run(main())


# -- what else a worker does


def test_typed_payloads_are_read_and_refused_as_a_worker_does(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("note", transactional=True, on_invalid="dead")
    def note(claim: brooq.Claim, new: NewOrder, session: Session) -> None:
        session.add(Order(note=new.note))

    with Session(engine) as session:
        session.add_all([Job("note", NewOrder("typed")), Job("note", {"note": 1})])
        good, bad = drain(session, queue)
        assert_enqueued(session, "note", NewOrder("typed"))
        assert orders(session) == ["typed"]
        assert len(crash_everywhere(note, session, queue, Job("note", NewOrder("again"))).places) == 2
    assert (good.outcome, bad.outcome) == ("done", "dead")
    assert bad.error is not None
    assert "note" in bad.error


def test_callbacks_hear_at_once_of_what_happens(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    heard: list[tuple[str, str, threading.Thread]] = []
    for event in ("JobClaimed", "JobDone", "JobFailed", "JobRequeued"):
        queue.on(event, lambda told: heard.append((told.event, told.topic, threading.current_thread())))

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        if claim.attempt == 1:
            raise ValueError("no")

    with Session(engine) as session:
        session.add(Job("t"))
        drain(session, queue)
        advance(session, "1m")
        drain(session, queue)

    here = threading.current_thread()
    assert heard == [(event, "t", here) for event in ("JobClaimed", "JobFailed", "JobClaimed", "JobDone")]
