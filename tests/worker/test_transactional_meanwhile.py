"""What happens to a job while its transactional handler runs: canceled, held, taken away or interrupted."""

from __future__ import annotations

import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.queues import SHORT_LEASE
from tests.support.recording import await_statements
from tests.support.sync_async import IDLE, MakeHarness, QueueHarness, only_async, only_sync, write_effect
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


class Meanwhile:
    """One transactional job whose handler has had its effect, and now waits for the test."""

    def __init__(self, harness: QueueHarness, **options: Any) -> None:
        self.harness = harness
        self.running, self.go_on, self.over = threading.Event(), threading.Event(), threading.Event()
        harness.transactional("t", self._handle, **options)
        harness.transactional("innocent", lambda _, session: write_effect(session, 2))
        harness.start()  # before the handler may block the loop
        (self.job_id,) = harness.add(brooq.Job("t"))
        assert self.running.wait(WAIT_TIMEOUT)

    def _handle(self, claim: brooq.Claim, session: Session) -> None:
        write_effect(session, claim.attempt)
        claim.chain(brooq.Job("follow-up"))
        self.running.set()
        try:
            self.go_on.wait(WAIT_TIMEOUT)  # deaf to any interruption, in a loop as well
            session.execute(text("SELECT 1"))
        finally:
            self.over.set()

    def returns(self) -> None:
        """Let the handler return."""
        self.go_on.set()
        assert self.over.wait(WAIT_TIMEOUT)

    def leaves_nothing(self, labels: dict[str, int]) -> None:
        """Check that it had no effect but the one label, and that the next job is run."""
        self.returns()
        (other,) = self.harness.add(brooq.Job("innocent"))
        self.harness.wait_for_state(other, "done")  # in the only slot, which the first one has left
        assert self.harness.notes() == [2]
        assert self.harness.outcomes("t") == labels
        assert self.harness.jobs("follow-up") == []


def test_nothing_of_a_canceled_job_commits(make_harness: MakeHarness) -> None:
    meanwhile = Meanwhile(harness := make_harness(workers=1))
    with Session(harness.engine) as session, session.begin():
        assert brooq.cancel(session, meanwhile.job_id)
    before = job_row(harness.engine, meanwhile.job_id)

    meanwhile.leaves_nothing({"lost": 1})

    assert job_row(harness.engine, meanwhile.job_id) == before
    assert before["state"] == "canceled"


@pytest.mark.parametrize("committed", [False, True])
def test_a_cancel_that_is_not_committed_yet_is_waited_for(make_harness: MakeHarness, *, committed: bool) -> None:
    meanwhile = Meanwhile(harness := make_harness(workers=1))
    with Session(harness.engine) as session:
        assert brooq.cancel(session, meanwhile.job_id)
        meanwhile.returns()
        # It has tried, and asked why it could not.
        eventually(lambda: harness.scalar(IDLE + " AND query LIKE '%pg_locks%'"))
        session.commit() if committed else session.rollback()

    if committed:
        meanwhile.leaves_nothing({"lost": 1})
    else:
        harness.wait_for_state(meanwhile.job_id, "done")
        assert (harness.notes(), harness.outcomes("t")) == ([1], {"done": 1})
        assert len(harness.jobs("follow-up")) == 1


@pytest.mark.parametrize("level", [None, "SERIALIZABLE"])
def test_a_row_that_a_consumer_has_locked_is_waited_for_without_an_error(
    make_harness: MakeHarness, level: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    meanwhile = Meanwhile(harness := make_harness(workers=1, level=level))
    with harness.engine.begin() as connection:
        connection.execute(text("SELECT FROM job WHERE id = :id FOR UPDATE"), {"id": meanwhile.job_id})
        meanwhile.returns()
        await_statements(harness.sync_engine, "pg_locks")  # it asks again and again, and waits for no lock
        assert job_row(harness.engine, meanwhile.job_id)["state"] == "processing"
        assert harness.scalar(LOCKED_OUT) == 0

    found = harness.wait_for_state(meanwhile.job_id, "done")
    assert (found["attempts"], harness.notes(), harness.outcomes("t")) == (1, [1], {"done": 1})
    assert harness.scalar("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()") == 0
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


LOCKED_OUT = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.mark.parametrize("committed", [False, True])
def test_a_consumer_who_holds_the_row_and_wants_what_the_handler_wrote_is_let_through(
    make_harness: MakeHarness, *, committed: bool
) -> None:
    meanwhile = Meanwhile(harness := make_harness(workers=1, backoff_base="1h", backoff_max="1h"))
    with ThreadPoolExecutor(1) as pool, Session(harness.engine) as session:
        assert brooq.cancel(session, meanwhile.job_id)
        wanting = pool.submit(write_effect, session, 1)
        eventually(lambda: harness.scalar(LOCKED_OUT) == 1)
        meanwhile.returns()
        wanting.result(WAIT_TIMEOUT)
        session.commit() if committed else session.rollback()

    found = harness.wait_for_state(meanwhile.job_id, "canceled" if committed else "failed")
    assert harness.outcomes("t") == ({"lost": 1} if committed else {"failed": 1})
    assert (found["last_error"] or "").startswith("" if committed else "LockConflict")
    assert harness.notes() == ([1] if committed else [])
    assert harness.jobs("follow-up") == []
    assert harness.scalar("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()") == 0


@pytest.mark.slow
def test_a_row_that_is_held_beyond_the_lease_is_what_the_failure_names(
    make_harness: MakeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    settings = {"lease": SHORT_LEASE, "reaper_period": "1h", "backoff_base": "1h", "backoff_max": "1h"}
    meanwhile = Meanwhile(harness := make_harness(workers=1, **settings))
    with Session(harness.engine) as session:
        assert brooq.cancel(session, meanwhile.job_id)
        meanwhile.returns()
        eventually(lambda: "until its lease expired" in caplog.text)
        session.rollback()

    found = harness.wait_for_state(meanwhile.job_id, "failed")
    assert "was locked by another transaction until its lease expired" in found["last_error"]
    assert harness.notes() == []


@pytest.mark.parametrize("taken", ["locked_by = 'somebody else'", "claimed_at = clock_timestamp()"])
def test_nothing_of_a_job_that_another_claim_has_taken_commits(make_harness: MakeHarness, taken: str) -> None:
    meanwhile = Meanwhile(harness := make_harness(workers=1))
    with harness.engine.begin() as connection:
        connection.execute(text(f"UPDATE job SET {taken}"))
    before = job_row(harness.engine, meanwhile.job_id)

    meanwhile.leaves_nothing({"lost": 1})

    assert job_row(harness.engine, meanwhile.job_id) == before
    assert before["state"] == "processing"


def test_nothing_of_a_job_whose_lease_was_lost_commits(make_harness: MakeHarness) -> None:
    meanwhile = Meanwhile(harness := make_harness(workers=1, lease=SHORT_LEASE))
    with harness.engine.begin() as connection:
        connection.execute(text("UPDATE job SET locked_by = 'somebody else', locked_until = now() + interval '1h'"))
    eventually(harness.settled)  # its heartbeat has noticed

    meanwhile.leaves_nothing({"lost": 1})


@pytest.mark.slow
def test_nothing_of_a_job_that_went_on_to_its_max_execution_timeout_commits(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, backoff_base="1h", backoff_max="1h")
    meanwhile = Meanwhile(harness, attempt_timeout="2s", max_execution_timeout="2500ms")
    found = harness.wait_for_state(meanwhile.job_id, "failed")
    assert found["last_error"].startswith("MaxExecutionExceeded")

    meanwhile.leaves_nothing({"failed": 1})

    assert job_row(harness.engine, meanwhile.job_id) == found


@only_async
def test_a_statement_that_an_interruption_breaks_off_leaves_nothing_behind(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, backoff_base="1h", backoff_max="1h")

    @harness.queue.handler("t", transactional=True, attempt_timeout="200ms")
    async def handle(claim: brooq.Claim, session: AsyncSession) -> None:
        await session.execute(text("INSERT INTO note VALUES (1)"))
        await session.execute(text("SELECT pg_sleep(30)"))

    harness.transactional("innocent", lambda _, session: write_effect(session, 2))
    job_id, other = harness.add(brooq.Job("t"), brooq.Job("innocent"))
    harness.start()

    assert harness.wait_for_state(job_id, "failed")["last_error"].startswith("AttemptTimeout")
    harness.wait_for_state(other, "done")
    assert harness.notes() == [2]
    assert harness.outcomes("t") == {"failed": 1}
    eventually(lambda: harness.sync_engine.pool.checkedout() == 0)  # type: ignore[attr-defined] # a QueuePool
    eventually(lambda: harness.scalar(ASLEEP) == 0)


ASLEEP = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"


@only_sync
def test_a_raising_interruption_rolls_back_what_the_handler_wrote(make_harness: MakeHarness) -> None:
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
