"""Which ticks become jobs, with time skipped by `testing.advance`."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, Schedule, testing
from tests.support.schedules import fired


@pytest.mark.extended
def test_default_catch_up_drops_no_skipped_tick(engine: Engine, session: Session) -> None:
    session.add_all(Schedule(day, "t", cron=f"0 8 * * {day}") for day in ("mon", "thu"))
    session.add(Schedule("daily", "t", every="1d", missed="all"))

    testing.advance(session, "7d")
    session.commit()

    assert [len(fired(engine, name)) for name in ("mon", "thu", "daily")] == [1, 1, 7]


@pytest.mark.extended
def test_daily_restarts_do_not_suppress_a_weekly_job(database_url: URL) -> None:
    engine = create_engine(database_url.set(drivername="postgresql+psycopg2"), poolclass=NullPool)
    claims: list[brooq.Claim] = []
    with Session(engine) as session:
        for _ in range(14):
            queue = brooq.Queue(engine)
            queue.register("weekly", claims.append, cron="0 8 * * mon")
            testing.advance(session, "1d")
            testing.drain(session, queue)

    assert [f"{claim.scheduled_at:%a %H:%M}" for claim in claims] == ["Mon 08:00"] * 2


def test_overlap_skip_waits_for_retries_too(engine: Engine, session: Session) -> None:
    queue = brooq.Queue(engine)
    seen = []

    @queue.handler("s", every="1h", overlap="skip", backoff=["90m"])
    def fail_once(claim: brooq.Claim) -> None:
        seen.append(claim.scheduled_at)
        assert len(seen) > 1

    for _ in range(4):
        testing.advance(session, "1h")
        testing.drain(session, queue)

    assert seen[0] is not None
    assert seen == [seen[0], seen[0], seen[0] + timedelta(hours=3)]


@pytest.mark.extended
def test_ticks_use_the_defaults_of_their_task(
    engine: Engine, session: Session, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = brooq.Queue(engine)
    monkeypatch.setattr("sqlalchemy_brooq.models.job._enqueue_hooks", [])
    brooq.on_enqueue(lambda job: pytest.fail("hooks are not for ticks"))

    @queue.task(every="1h", priority=2, delay=timedelta(minutes=5), expires="1h", concurrency_key="{region}", fifo=True)
    def report(region: str = "eu") -> str:
        return region

    testing.advance(session, "1h")
    assert testing.drain(session, queue) == []

    job = session.scalars(select(Job)).one()
    assert (job.priority, job.concurrency_key, job.payload) == (2, "eu", {})
    assert job.expires_at == job.available_at + timedelta(minutes=55)


@pytest.mark.extended
def test_async_session(async_engine_url: URL) -> None:
    engine = create_async_engine(async_engine_url, poolclass=NullPool)
    queue, seen, start = brooq.Queue(engine), {}, datetime.now(UTC)
    queue.schedule(Schedule("declared", "digest", {"user": 1}, every="1d"))

    @queue.task
    async def digest(user: int) -> None:
        claim = brooq.current_claim()
        seen[user] = dict(claim.headers), claim.scheduled_at and claim.scheduled_at > start

    async def main() -> None:
        async with AsyncSession(engine) as session:
            stored = Schedule("stored", "digest", {"user": 2}, cron="0 8 * * *", headers={"tenant": "a"})
            session.add_all([stored, digest.job(3)])
            await session.commit()
            stored.cron = "0 9 * * *"
            await testing.aadvance(session, "1d")
            await testing.adrain(session, queue)

    asyncio.run(main())

    assert seen == {1: ({}, True), 2: ({"tenant": "a"}, True), 3: ({}, None)}
