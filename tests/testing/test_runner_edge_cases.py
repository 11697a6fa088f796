"""`drain`, `run_job` and `advance`: their async forms, other transactions, and mistakes in their use."""

from __future__ import annotations

import asyncio
from uuid import uuid4

import pytest
from sqlalchemy import URL, Engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import aadvance, adrain, advance, arun_job, drain, rolled_back, run_job
from tests.support.queues import MakeQueue
from tests.support.testing_app import Order, run_in_loop

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("orders_table")]


def test_endless_chain_hits_limit(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("again", lambda claim: claim.chain(Job("again")))

    with Session(engine) as session:
        session.add(Job("again"))
        with pytest.raises(AssertionError, match="still ready after 10 attempts: check whether 'again' chains itself"):
            drain(session, queue, limit=10)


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


def test_autocommit_session_is_rejected(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    with (
        Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session,
        pytest.raises(TypeError, match="autocommit mode and cannot be rolled back: bind it to"),
    ):
        drain(session, queue)


def test_engine_instead_of_queue_is_rejected(engine: Engine) -> None:
    with Session(engine) as session, pytest.raises(TypeError, match="queue must be a Queue, got Engine"):
        drain(session, engine)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="queue must be a Queue, got Engine"), rolled_back(engine):  # type: ignore[arg-type]
        pass


def test_running_worker_is_rejected(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.start()

    with Session(engine) as session, pytest.raises(brooq.LifecycleError, match="a worker of this queue is running"):
        drain(session, queue)


def test_sync_drain_in_event_loop_is_rejected(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None: ...

    async def main() -> None:
        with Session(engine) as session, pytest.raises(brooq.LifecycleError, match="a running event loop"):
            drain(session, queue)

    asyncio.run(main())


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
