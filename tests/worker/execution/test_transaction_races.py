"""Jobs that are locked, lose their lease or are interrupted while their transactional handler runs."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.paused_jobs import PausedJob
from tests.support.queues import SHORT_LEASE
from tests.support.sync_async import IDLE, MakeHarness, only_async, only_sync, write_effect
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended


LOCK_WAITERS = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
SLEEPING_BACKENDS = (
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
)


@pytest.mark.parametrize(("make_harness", "committed"), [("sync", True), ("async", False)], indirect=["make_harness"])
def test_settle_waits_for_uncommitted_cancel(make_harness: MakeHarness, *, committed: bool) -> None:
    paused = PausedJob(harness := make_harness(workers=1))
    with Session(harness.engine) as session:
        assert brooq.cancel(session, paused.job_id)
        paused.finish()
        # The worker has found the row locked.
        eventually(lambda: harness.scalar(IDLE + " AND query LIKE '%pg_locks%'"))
        session.commit() if committed else session.rollback()

    if committed:
        paused.assert_rolled_back({"lost": 1})
    else:
        harness.wait_for_state(paused.job_id, "done")
        assert (harness.notes(), harness.outcomes("t")) == ([1], {"done": 1})
        assert len(harness.jobs("follow-up")) == 1


@pytest.mark.parametrize(("make_harness", "committed"), [("sync", False), ("async", True)], indirect=["make_harness"])
def test_deadlock_with_lock_holder_rolls_back_handler(make_harness: MakeHarness, *, committed: bool) -> None:
    paused = PausedJob(harness := make_harness(workers=1, backoff_base="1h", backoff_max="1h"))
    with ThreadPoolExecutor(1) as pool, Session(harness.engine) as session:
        assert brooq.cancel(session, paused.job_id)
        blocked_write = pool.submit(write_effect, session, 1)
        eventually(lambda: harness.scalar(LOCK_WAITERS) == 1)
        paused.finish()
        blocked_write.result(WAIT_TIMEOUT)
        session.commit() if committed else session.rollback()

    row = harness.wait_for_state(paused.job_id, "canceled" if committed else "failed")
    assert harness.outcomes("t") == ({"lost": 1} if committed else {"failed": 1})
    assert (row["last_error"] or "").startswith("" if committed else "LockConflict")
    assert harness.notes() == ([1] if committed else [])
    assert harness.jobs("follow-up") == []
    assert harness.scalar("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()") == 0


@only_sync
def test_row_locked_beyond_lease_fails_attempt(make_harness: MakeHarness, caplog: pytest.LogCaptureFixture) -> None:
    settings = {"lease": SHORT_LEASE, "reaper_period": "1h", "backoff_base": "1h", "backoff_max": "1h"}
    paused = PausedJob(harness := make_harness(workers=1, **settings))
    with Session(harness.engine) as session:
        assert brooq.cancel(session, paused.job_id)
        paused.finish()
        eventually(lambda: "until its lease expired" in caplog.text)
        session.rollback()

    row = harness.wait_for_state(paused.job_id, "failed")
    assert "was locked by another transaction until its lease expired" in row["last_error"]
    assert harness.notes() == []


def test_max_execution_timeout_is_rolled_back(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, backoff_base="1h", backoff_max="1h")
    paused = PausedJob(harness, attempt_timeout="2s", max_execution_timeout="2500ms")
    row = harness.wait_for_state(paused.job_id, "failed")
    assert row["last_error"].startswith("MaxExecutionExceeded")

    paused.assert_rolled_back({"failed": 1})

    assert job_row(harness.engine, paused.job_id) == row


@only_async
def test_interrupted_statement_is_rolled_back(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, backoff_base="1h", backoff_max="1h")

    @harness.queue.handler("t", transactional=True, attempt_timeout="200ms")
    async def handle(claim: brooq.Claim, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO note VALUES (1)"))
        await session.execute(text("SELECT pg_sleep(30)"))

    harness.transactional("unrelated", lambda _, session: write_effect(session, 2))
    job_id, other = harness.add(brooq.Job("t"), brooq.Job("unrelated"))
    harness.start()

    assert harness.wait_for_state(job_id, "failed")["last_error"].startswith("AttemptTimeout")
    harness.wait_for_state(other, "done")
    assert harness.notes() == [2]
    assert harness.outcomes("t") == {"failed": 1}
    eventually(lambda: harness.sync_engine.pool.checkedout() == 0)  # type: ignore[attr-defined] # a QueuePool
    eventually(lambda: harness.scalar(SLEEPING_BACKENDS) == 0)


@only_sync
def test_interrupt_raise_is_rolled_back(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, backoff_base="1h", backoff_max="1h")

    def handle(claim: brooq.Claim, session: Session) -> None:
        write_effect(session, 1)
        while not claim.interrupted:
            time.sleep(0.001)
        time.sleep(0.001)

    harness.transactional("t", handle, attempt_timeout="100ms", interrupt="raise")
    (job_id,) = harness.add(brooq.Job("t"))
    harness.start()

    assert harness.wait_for_state(job_id, "failed", "done")["last_error"].startswith("AttemptTimeout")
    assert (harness.notes(), harness.outcomes("t")) == ([], {"failed": 1})
