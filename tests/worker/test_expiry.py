"""No attempt starts after a job's ``expires_at``."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from sqlalchemy_brooq.worker.store import JobStore
from tests.support.attempts import raiser
from tests.support.logs import logged_events
from tests.support.queues import MakeQueue, count_by_state
from tests.support.rows import insert_jobs
from tests.support.stores import claim
from tests.support.waiting import eventually, job_row


def test_expired_job_is_not_claimed(engine: Engine, store: JobStore) -> None:
    insert_jobs(engine, "pending", expires_at="'-infinity'")
    insert_jobs(engine, "failed", expires_at="now()")
    live = insert_jobs(engine, "pending", expires_at="'infinity'")

    assert [job.id for job in claim(store)] == live


def test_any_worker_cancels_expired_jobs(
    engine: Engine, session: Session, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "sqlalchemy_brooq.worker")
    queue = make_queue(engine)
    queue.register("other", lambda _: None)
    (rejected,) = insert_jobs(engine, "pending", topic="rejected", expires_at="now()")
    (locked,) = insert_jobs(engine, "pending", expires_at="now()")
    (scheduled,) = insert_jobs(engine, "pending", expires_at="now()", available_at="'9000-01-02'")
    for state in ("failed", "processing", "done"):
        insert_jobs(engine, state, expires_at="now()")
    session.execute(text("ALTER TABLE job ADD CHECK (topic <> 'rejected') NOT VALID"))
    session.commit()
    session.get(brooq.Job, locked, with_for_update=True)

    queue.start()

    eventually(lambda: len(logged_events(caplog, "JobCanceled")) == 2)
    assert count_by_state(engine) == {"pending": 2, "canceled": 2, "processing": 1, "done": 1}
    row = job_row(engine, scheduled)
    assert (row["attempts"], row["errors"], "expired" in row["last_error"]) == (0, None, True)
    session.rollback()
    eventually(lambda: job_row(engine, locked)["state"] == "canceled")
    assert job_row(engine, rejected)["state"] == "pending"


@pytest.mark.extended
def test_expiry_applies_to_retries(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue, job = make_queue(engine), brooq.Job("t", expires="90m")
    queue.handler("t", backoff=["1h"])(raiser(OSError()))
    session.add(job)

    for _ in range(3):
        testing.drain(session, queue)
        testing.advance(session, "1h")

    assert (job.state, job.attempts, len(job.errors or ())) == ("canceled", 2, 2)
