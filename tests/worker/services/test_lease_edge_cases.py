"""Leases beside locked rows, during a shutdown, and when expired jobs cannot be canceled."""

from __future__ import annotations

import threading

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.queue import queue_state
from tests.support.catalogs import run_sql
from tests.support.handlers import BlockingHandler
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended


def test_locked_row_does_not_delay_other_jobs(engine: Engine, make_queue: MakeQueue) -> None:
    ids = add_jobs(engine, *(brooq.Job("t", n) for n in range(4)))
    finish = threading.Event()
    started = threading.Barrier(5)

    def handle(claim: brooq.Claim) -> None:
        started.wait(WAIT_TIMEOUT)
        while not finish.is_set():
            claim.wait(0.01)

    queue = make_queue(engine, lease=SHORT_LEASE, reaper_period="50ms")
    queue.register("t", handle)
    queue.start()
    started.wait(WAIT_TIMEOUT)

    with Session(engine) as session, session.begin():
        brooq.cancel(session, ids[0])  # keeps the row locked for longer than the lease
        first = {job_id: job_row(engine, job_id)["locked_until"] for job_id in ids[1:]}
        eventually(
            lambda: all(job_row(engine, job_id)["locked_until"] - first[job_id] > SHORT_LEASE for job_id in ids[1:])
        )
        finish.set()
        eventually(lambda: count_by_state(engine) == {"done": 3, "processing": 1})

    eventually(lambda: count_by_state(engine) == {"done": 3, "canceled": 1})
    assert {job_row(engine, job_id)["attempts"] for job_id in ids} == {1}


def test_outcome_is_written_after_row_is_unlocked(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine)
    job_id = recorder.run(engine, queue)

    with engine.begin() as connection:
        connection.execute(text("SELECT 1 FROM job WHERE id = :id FOR UPDATE"), {"id": job_id})
        recorder.release.set()
        assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
        await_statements(queue_state(queue).worker_engine(), "outcome_id")  # the dispatcher's retries
        assert job_row(engine, job_id)["state"] == "processing"

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["attempts"] == 1


def test_leases_are_renewed_during_shutdown(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler(interruptible=False)
    queue = make_queue(engine, lease=SHORT_LEASE)
    other = make_queue(engine)  # its reaper would requeue the job if the lease expired
    other.register("other", lambda claim: None)
    other.start()
    job_id = recorder.run(engine, queue)
    stopping = threading.Thread(target=queue.stop)
    stopping.start()
    first = job_row(engine, job_id)["locked_until"]

    eventually(lambda: job_row(engine, job_id)["locked_until"] - first > SHORT_LEASE)
    recorder.release.set()
    stopping.join(WAIT_TIMEOUT)

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"]) == ("done", 1, 0)


def test_leases_are_reaped_although_expired_jobs_cannot_be_canceled(engine: Engine, make_queue: MakeQueue) -> None:
    run_sql(
        engine,
        "CREATE SEQUENCE failures;"
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN PERFORM nextval('failures'); RAISE query_canceled; END $$;"
        "CREATE TRIGGER fail BEFORE UPDATE ON job FOR EACH ROW WHEN (NEW.state = 'canceled') EXECUTE FUNCTION fail();"
        "INSERT INTO job (topic, expires_at) VALUES ('other', now())",
    )
    queue = make_queue(engine, reaper_period="100ms")
    queue.register("t", lambda _claim: None)
    queue.start()
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        eventually(lambda: connection.scalar(text("SELECT is_called FROM failures")))
        job_id = connection.scalar(
            text(
                "INSERT INTO job (topic, state, attempts, locked_by, locked_until, claimed_at)"
                " VALUES ('t', 'processing', 1, 'gone', now(), now()) RETURNING id"
            )
        )

    eventually(lambda: job_row(engine, job_id)["state"] == "done")
