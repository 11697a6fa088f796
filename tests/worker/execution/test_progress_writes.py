"""Progress is written with every outcome and driver, and at most once a second in between."""

from __future__ import annotations

import asyncio
import time
from decimal import Decimal
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows, create_probe_table
from tests.support.waiting import eventually, job_row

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


def test_million_calls_cause_one_write_per_second(engine: Engine, make_queue: MakeQueue) -> None:
    create_probe_table(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql"
            " AS 'BEGIN INSERT INTO probe DEFAULT VALUES; RETURN NULL; END';"
            "CREATE TRIGGER note AFTER UPDATE OF progress ON job FOR EACH ROW EXECUTE FUNCTION note()"
        )
    queue, started, writes = make_queue(engine), time.monotonic(), []

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        for n in range(1_000_001):
            claim.progress(n)
        eventually(lambda: (job_row(engine, claim.id)["progress"] or {}).get("done") == 1_000_000)
        writes.append((count_rows(engine), time.monotonic() - started))
        claim.wait(2.5)

    add_jobs(engine, brooq.Job("t"))
    queue.start()
    eventually(all_settled(engine))

    ((count, seconds),) = writes
    assert count <= seconds + 1
    assert count_rows(engine) == count + 1  # an unchanged value is written again only with the outcome
