"""`Claim.progress`."""

from __future__ import annotations

import asyncio
import math
import threading
from decimal import Decimal
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from sqlalchemy_brooq.states import Progress
from sqlalchemy_brooq.worker.services.leases import ProgressWriter
from sqlalchemy_brooq.worker.store import JobStore
from tests.support.queues import MakeQueue
from tests.support.rows import insert_jobs
from tests.support.stores import claim
from tests.support.sync_async import MakeHarness, only_sync, write_effect
from tests.support.waiting import eventually, job_row


@pytest.mark.parametrize(
    ("make_harness", "level"),
    [
        ("sync", None),
        pytest.param("async", "REPEATABLE READ", marks=pytest.mark.extended),
        pytest.param("sync", "SERIALIZABLE", marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_progress_is_visible_before_the_commit(
    make_harness: MakeHarness, level: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProgressWriter, "period", 0.02)
    harness, finish = make_harness(level=level), threading.Event()

    def handle(claim: brooq.Claim, session: Session) -> None:
        write_effect(session, 1)
        claim.progress(1, 2, "half")
        harness.wait(finish)
        claim.progress(2)

    harness.transactional("t", handle)
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    assert eventually(lambda: job_row(harness.engine, job_id)["progress"]) == {"done": 1, "total": 2, "message": "half"}
    finish.set()
    row = harness.wait_for_state(job_id, "done")
    assert (row["attempts"], row["progress"]) == (1, {"done": 2, "total": None, "message": None})


def test_invalid_progress_raises(engine: Engine, store: JobStore) -> None:
    insert_jobs(engine, "pending")
    progress: Any = claim(store)[0].progress
    for arguments in [("1",), (None,), (1, "2"), (1, 2, 3), (math.nan,), (1, math.inf)]:
        with pytest.raises((TypeError, ValueError)):
            progress(*arguments)


def test_write_skips_lost_locked_and_rejected_jobs(engine: Engine, session: Session, store: JobStore) -> None:
    insert_jobs(engine, "pending", count=5)
    canceled, reclaimed, rejected, locked, held = claims = claim(store)
    brooq.cancel(session, canceled.id)
    session.execute(text("UPDATE job SET claimed_at = now() WHERE id = :id"), {"id": reclaimed.id})
    session.execute(text(f"ALTER TABLE job ADD CHECK (id <> '{rejected.id}') NOT VALID"))
    session.commit()
    session.get(brooq.Job, locked.id, with_for_update=True)

    assert store.write_progress(dict.fromkeys(claims, Progress(1, None, None))) == [held]
    assert [each for each in claims if job_row(engine, each.id)["progress"]] == [held]


@only_sync
def test_rejected_progress_does_not_fail_the_job(make_harness: MakeHarness) -> None:
    harness = make_harness()
    with harness.engine.begin() as connection:
        connection.execute(text("ALTER TABLE job ADD CHECK ((progress ->> 'message')::int > 0)"))

    def handle(claim: brooq.Claim, *_: Session) -> int:
        claim.progress(1, message="a data exception, as for an unsupported character")
        return 7

    harness.ordinary("a", handle, keep_result=True, keep_payload=False, as_handler=True)
    harness.transactional("b", handle, keep_result=True, keep_payload=False, as_handler=True)
    harness.start()

    for job_id in harness.add(brooq.Job("a", 1), brooq.Job("b", 1)):
        row = harness.wait_for_state(job_id, "done", "dead")
        assert (row["attempts"], row["result"], row["payload"], row["progress"]) == (1, 7, {}, None)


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


@pytest.mark.extended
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


@pytest.mark.extended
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
