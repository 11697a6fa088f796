"""The idempotency check: what it compares and reports, and what a simulated crash leaves behind."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Iterator

import pytest
from sqlalchemy import URL, Engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import (
    NotIdempotent,
    acrash_everywhere,
    adrain,
    arolled_back,
    crash_everywhere,
    drain,
    enqueued,
    rolled_back,
)
from tests.support.faults import crash_before_settle, lose_lease
from tests.support.queues import MakeQueue
from tests.support.testing_app import outcomes
from tests.testing.crash_app import TABLES, database_state, register_handlers

pytestmark = pytest.mark.extended


@pytest.fixture
def session(queue: brooq.Queue) -> Iterator[Session]:
    with rolled_back(queue) as session:
        yield session


def test_handler_cannot_survive_crash(queue: brooq.Queue, engine: Engine, session: Session) -> None:
    @queue.handler("update", transactional=True)
    def update(claim: brooq.Claim, own: Session) -> None:
        own.execute(text("UPDATE orders SET times = 7"))

    @queue.handler("other")
    def other(claim: brooq.Claim) -> None: ...

    def swallow_crash(claim: brooq.Claim) -> None:
        with contextlib.suppress(BaseException), engine.begin() as connection:
            connection.execute(text("UPDATE orders SET times = 8"))
        with engine.begin() as connection:
            connection.execute(text("UPDATE orders SET times = 9"))

    queue.register("swallow_crash", swallow_crash)
    session.add(Job("swallow_crash"))
    report = crash_everywhere(swallow_crash, session, queue, enqueued(session)[0], check=False)
    assert report.places[0].statement == "UPDATE orders SET times = 8"
    assert database_state(session)[0] == 0

    session.add_all([Job("update", priority=1), Job("other")])
    with crash_before_settle():
        assert outcomes(drain(session, queue)) == [("update", "crashed")]
    assert database_state(session)[0] == 0


def test_generated_ids_and_timestamps_may_differ(queue: brooq.Queue, engine: Engine, session: Session) -> None:
    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        email = "INSERT INTO email (order_id, sent, job_id) VALUES (1, clock_timestamp(), :id) ON CONFLICT DO NOTHING"
        with engine.begin() as connection:
            connection.execute(text(email), {"id": claim.id})
        receipt = "INSERT INTO receipt (email_id) SELECT id FROM email WHERE NOT EXISTS (SELECT 1 FROM receipt)"
        with engine.begin() as connection:
            connection.execute(text(receipt))
            connection.execute(text("UPDATE orders SET changed_at = clock_timestamp()"))
        claim.chain(Job("next", {"by": str(claim.id)}, idempotency_key=str(claim.id)))

    assert len(crash_everywhere(handle, session, queue, Job("t")).places) == 5


def test_ignore_and_check_arguments(queue: brooq.Queue, engine: Engine, session: Session) -> None:
    _, unsafe = register_handlers(queue, engine)
    job = Job("unsafe")

    with pytest.raises(NotIdempotent):
        crash_everywhere(unsafe, session, queue, job)
    assert crash_everywhere(unsafe, session, queue, job, ignore=["orders.times"]).is_idempotent
    assert crash_everywhere(unsafe, session, queue, job, ignore={"orders"}).is_idempotent
    assert not crash_everywhere(unsafe, session, queue, job, check=False).is_idempotent


def test_different_outcome_is_reported(queue: brooq.Queue, engine: Engine, session: Session) -> None:
    @queue.handler("t", keep_result=True)
    def handle(claim: brooq.Claim) -> int:
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO email (job_id) VALUES (:id)"), {"id": claim.id})
        return claim.attempt

    report = crash_everywhere(handle, session, queue, Job("t"), check=False)

    first, second = report.places
    assert first.differences == ("job.result is 2, not 1",)
    assert "job.state is 'failed', not 'done'" in second.differences
    assert any("duplicate key value violates unique" in line for line in second.differences)


def test_handler_must_succeed_without_crash(queue: brooq.Queue, session: Session) -> None:
    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        raise KeyError("order")

    with pytest.raises(AssertionError, match=r"even without a crash: <t .* KeyError: 'order'>\n(.*\n)+.*in handle"):
        crash_everywhere(handle, session, queue, Job("t"))


def test_handler_must_match_job_topic(queue: brooq.Queue, engine: Engine, session: Session) -> None:
    safe, unsafe = register_handlers(queue, engine)

    with pytest.raises(brooq.RegistrationError, match=r"unsafe .* is not the handler of topic 'safe'"):
        crash_everywhere(unsafe, session, queue, Job("safe"))
    with pytest.raises(brooq.RegistrationError, match="is not the handler of topic 'unknown'"):
        crash_everywhere(safe, session, queue, Job("unknown"))


def test_async_faults_and_idempotency_check(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    with engine.begin() as connection:
        connection.execute(text(TABLES))
    async_engine = create_async_engine(database_url.set(drivername="postgresql+asyncpg"))
    queue = make_queue(async_engine, lease="10s")

    @queue.handler("safe", transactional=True)
    async def safe(claim: brooq.Claim, session: AsyncSession) -> None:
        await session.execute(text("UPDATE orders SET times = times + 1"))
        claim.chain(Job("next"))

    @queue.handler("unsafe")
    async def unsafe(claim: brooq.Claim) -> None:
        async with queue.abegin() as session:
            await session.execute(text("UPDATE orders SET times = times + 1"))
        await asyncio.sleep(0)

    async def main() -> None:
        async with arolled_back(queue) as session:
            assert len((await acrash_everywhere(safe, session, queue, Job("safe"))).places) == 3
            with pytest.raises(NotIdempotent, match=r"orders\.times is 2, not 1"):
                await acrash_everywhere(unsafe, session, queue, Job("unsafe"))
            for fault, outcome in (
                (lose_lease, "lost"),
                (crash_before_settle, "crashed"),
            ):
                session.add(Job("safe", priority=2))
                with fault("safe"):
                    assert (await adrain(session, queue))[0].outcome == outcome
        await async_engine.dispose()

    asyncio.run(main())


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_crash_closes_async_server_side_cursors(database_url: URL, make_queue: MakeQueue, driver: str) -> None:
    queue = make_queue(create_async_engine(database_url.set(drivername=f"postgresql+{driver}")))

    @queue.handler("t", transactional=True)
    async def stream(claim: brooq.Claim, session: AsyncSession) -> None:
        async for _ in await session.stream(text("SELECT 1")):
            await session.execute(text("SELECT 2"))

    async def main() -> None:
        async with arolled_back(queue) as session:
            assert (await acrash_everywhere(stream, session, queue, Job("t"))).is_idempotent

    asyncio.run(main())
    gc.collect()
