"""The testing kit in async tests: jobs run in the test's own loop and transaction."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from sqlalchemy import URL, Engine, text
from sqlalchemy.ext.asyncio import (
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import (
    aadvance,
    adrain,
    arun_job,
)
from tests.support.queues import MakeQueue, count_rows
from tests.support.testing_app import WRITTEN, Order, an_async_shop, orders, outcomes, run_in_loop

pytestmark = pytest.mark.usefixtures("orders_table")


@pytest.mark.parametrize("place", [AsyncSession, async_sessionmaker, "scoped", "connection"])
def test_an_async_test_runs_its_jobs_in_its_own_loop_and_transaction(
    engine: Engine, async_url: URL, make_queue: MakeQueue, place: Any
) -> None:
    async_engine = create_async_engine(async_url)
    queue = make_queue(async_engine)
    an_async_shop(queue, async_engine)

    async def main() -> None:
        made: Any = AsyncSession(async_engine, expire_on_commit=False)
        if place == "scoped":
            made = async_scoped_session(async_sessionmaker(async_engine), asyncio.current_task)
        elif place == "connection":
            made = await async_engine.connect()
        await brooq.aenqueue(made, Job("order"))
        assert outcomes(await adrain(made, queue)) == [("order", "done"), ("mail", "done"), ("bill", "done")]
        connection = made if place == "connection" else await made.connection()
        assert await connection.run_sync(orders) == WRITTEN
        await made.rollback()
        await made.close()

    run_in_loop(async_engine, main)
    assert (count_rows(engine, "job"), count_rows(engine, "orders")) == (0, 0)


def test_an_async_tests_objects_show_what_became_of_them_without_being_asked(
    async_url: URL, make_queue: MakeQueue
) -> None:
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
