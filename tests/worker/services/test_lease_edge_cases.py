"""Leases beside locked rows, during a shutdown and after crashes, and cancels that do not wait for a renewal."""

from __future__ import annotations

import signal
import threading

import pytest
from sqlalchemy import URL, Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.queue import queue_state
from tests.support.catalogs import run_sql
from tests.support.handlers import BlockingHandler
from tests.support.programs import program
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended


def test_local_cancel_is_detected_before_next_renewal(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease="10m", wakeup="poll")
    job_id = recorder.run(engine, queue)

    with Session(engine) as session, session.begin():
        assert brooq.cancel(session, job_id)

    assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
    assert isinstance(recorder.causes[0], brooq.LeaseLost)


def test_canceled_pending_job_never_runs(engine: Engine, make_queue: MakeQueue) -> None:
    canceled, other = add_jobs(engine, brooq.Job("t", 1), brooq.Job("t", 2))
    with Session(engine) as session, session.begin():
        assert brooq.cancel(session, canceled)
        assert not brooq.cancel(session, canceled)
    seen: list[object] = []
    queue = make_queue(engine)
    queue.register("t", lambda claim: seen.append(claim.payload))
    queue.start()

    eventually(all_settled(engine))
    assert seen == [2]
    assert job_row(engine, other)["state"] == "done"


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


CRASHING_WORKER = """
    import os, signal, sys
    import sqlalchemy as sa
    import sqlalchemy_brooq as brooq

    settings = brooq.Config(workers=1, lease="3s", reaper_period="100ms", poll_interval="50ms", max_requeues=2)
    queue = brooq.Queue(sa.create_engine(sys.argv[1]), settings)

    @queue.handler("t")
    def handle(claim):
        os.kill(os.getpid(), signal.SIGKILL)

    queue.run()
"""


def test_max_requeues_stops_job_that_kills_workers(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    for _ in range(3):
        with program(CRASHING_WORKER, database_url) as process:
            assert process.wait(WAIT_TIMEOUT) == -signal.SIGKILL

    # The next worker's reaper marks the job dead before it can run a fourth time.
    queue = make_queue(engine, max_requeues=2)
    queue.register("t", lambda claim: None)
    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"]) == ("dead", 3, 2)
    assert row["last_error"] == "lease expired 3 times"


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
