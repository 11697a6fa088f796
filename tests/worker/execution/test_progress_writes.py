"""Progress is written with every outcome and driver."""

from __future__ import annotations

import asyncio
from decimal import Decimal
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.queues import MakeQueue

pytestmark = pytest.mark.extended


def report(claim: brooq.Claim) -> None:
    done: Any = Decimal("0.5")
    claim.progress(done, message="\0" + "x" * 5_000)
    if claim.payload:
        raise brooq.Snooze("1h") if claim.payload == "snooze" else OSError


def check_every_outcome(session: Session, jobs: list[brooq.Job]) -> None:
    session.expire_all()
    expected = {"done": 0.5, "total": None, "message": "\N{REPLACEMENT CHARACTER}" + "x" * 3_999}
    assert [(job.state, job.progress) for job in jobs] == [(state, expected) for state in ("done", "pending", "failed")]
    assert brooq.cancel(session, jobs[1].id)
    assert brooq.replay(session, jobs[1].id).created


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_progress_is_written_with_every_outcome(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    other = create_engine(engine.url.set(drivername=f"postgresql+{driver}"))
    queue, jobs = make_queue(other), [brooq.Job("t", payload) for payload in ("", "snooze", "fail")]
    queue.register("t", report)
    with Session(other) as session:
        session.add_all(jobs)
        testing.drain(session, queue)
        check_every_outcome(session, jobs)
    other.dispose()


def test_progress_is_written_with_asyncpg(engine: Engine, make_queue: MakeQueue) -> None:
    other = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
    queue, jobs = make_queue(other), [brooq.Job("t", payload) for payload in ("", "snooze", "fail")]
    queue.register("t", report)

    async def main() -> None:
        async with AsyncSession(other) as session:
            session.add_all(jobs)
            await testing.adrain(session, queue)
            await session.run_sync(check_every_outcome, jobs)
        await other.dispose()

    asyncio.run(main())
