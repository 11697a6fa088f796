"""Leases: kept while a handler works, told as lost when they are, and never written over."""

from __future__ import annotations

import threading

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, func, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.states import CANCEL_PREFIX, CHANNEL
from tests.support.handlers import BlockingHandler, sync_and_async
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.usefixtures("engine_kind")

CANCEL = (
    "UPDATE job SET state = 'canceled', updated_at = now()"
    " WHERE id = :id AND state IN ('pending', 'failed', 'processing') RETURNING locked_by"
)


@sync_and_async
def test_a_long_handler_keeps_its_lease(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease=SHORT_LEASE)
    job_id = recorder.run(engine, queue, kind)

    first = recorder.started[0].lease
    eventually(lambda: recorder.started[0].lease.until > first.until)
    eventually(
        lambda: (
            job_row(engine, job_id)["locked_until"]
            > first.until + (first.until - job_row(engine, job_id)["claimed_at"])
        )
    )
    recorder.release.set()
    eventually(all_settled(engine))

    found = job_row(engine, job_id)
    assert (found["state"], found["attempts"], found["requeues"]) == ("done", 1, 0)
    assert recorder.causes == []


@sync_and_async
def test_a_handler_hears_that_its_job_was_canceled_from_outside(
    engine: Engine, make_queue: MakeQueue, kind: str
) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease=SHORT_LEASE, workers=1)
    job_id = recorder.run(engine, queue, kind)

    with Session(engine) as session, session.begin():
        assert brooq.cancel(session, job_id)
    canceled = dict(job_row(engine, job_id))

    assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
    assert [type(cause) for cause in recorder.causes] == [brooq.LeaseLost]
    (other,) = add_jobs(engine, brooq.Job("t"))
    recorder.release.set()
    eventually(lambda: job_row(engine, other)["state"] == "done")  # the slot is free
    assert dict(job_row(engine, job_id)) == canceled


def test_a_cancel_in_this_process_is_heard_long_before_the_heartbeat(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease="10m", wakeup="poll")
    job_id = recorder.run(engine, queue)

    with Session(engine) as session, session.begin():
        assert brooq.cancel(session, job_id)

    assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
    assert isinstance(recorder.causes[0], brooq.LeaseLost)


def test_a_cancel_in_another_process_is_heard_long_before_the_heartbeat(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease="10m")
    job_id = recorder.run(engine, queue)

    with engine.begin() as connection:  # which tells nobody in this process
        worker = connection.scalar(text(CANCEL), {"id": job_id})

    def notified() -> list[BaseException]:
        with engine.begin() as connection:
            connection.execute(select(func.pg_notify(CHANNEL, f"{CANCEL_PREFIX}{worker}")))
        return recorder.causes

    (cause,) = eventually(notified)  # again and again, as the worker may not listen yet
    assert isinstance(cause, brooq.LeaseLost)


def test_a_cancel_with_plain_sql_is_noticed_by_the_heartbeat(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease=SHORT_LEASE, wakeup="poll")
    job_id = recorder.run(engine, queue)

    with engine.begin() as connection:
        connection.execute(text(CANCEL), {"id": job_id})

    assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
    found = job_row(engine, job_id)
    assert found["state"] == "canceled"
    with engine.connect() as connection:  # long before the lease ran out, of which the watchdog would have told
        assert connection.scalar(text("SELECT now() + interval '500 ms'")) < found["locked_until"]


def test_a_canceled_waiting_job_never_runs(engine: Engine, make_queue: MakeQueue) -> None:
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


@pytest.mark.slow
def test_a_row_that_a_consumer_holds_delays_nobody_else(engine: Engine, make_queue: MakeQueue) -> None:
    ids = add_jobs(engine, *(brooq.Job("t", n) for n in range(4)))
    leave = threading.Event()
    started = threading.Barrier(5)

    def handle(claim: brooq.Claim) -> None:
        started.wait(WAIT_TIMEOUT)
        while not leave.is_set():
            claim.wait(0.01)

    queue = make_queue(engine, lease=SHORT_LEASE, reaper_period="50ms")
    queue.register("t", handle)
    queue.start()
    started.wait(WAIT_TIMEOUT)

    with Session(engine) as session, session.begin():
        brooq.cancel(session, ids[0])  # and hold the row, beyond the lease
        first = {job_id: job_row(engine, job_id)["locked_until"] for job_id in ids[1:]}
        eventually(
            lambda: all(job_row(engine, job_id)["locked_until"] - first[job_id] > SHORT_LEASE for job_id in ids[1:])
        )
        leave.set()
        eventually(lambda: count_by_state(engine) == {"done": 3, "processing": 1})

    eventually(lambda: count_by_state(engine) == {"done": 3, "canceled": 1})
    assert {job_row(engine, job_id)["attempts"] for job_id in ids} == {1}


def test_an_outcome_whose_row_is_held_is_written_once_the_holder_lets_go(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine)
    job_id = recorder.run(engine, queue)

    with engine.begin() as connection:
        connection.execute(text("SELECT 1 FROM job WHERE id = :id FOR UPDATE"), {"id": job_id})
        recorder.release.set()
        assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
        await_statements(queue.worker_engine(), "outcome_id")  # the pump's tries
        assert job_row(engine, job_id)["state"] == "processing"

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["attempts"] == 1


def test_a_heartbeat_that_fails_for_a_whole_lease_ends_in_a_lost_lease_and_nothing_written(
    engine: Engine, make_queue: MakeQueue
) -> None:
    recorder = BlockingHandler()
    queue = make_queue(engine, lease="600ms", reaper_period="1h")
    job_id = recorder.run(engine, queue)

    with engine.begin() as connection:
        # Every statement of the worker's waits from now on, as on a frozen server.
        connection.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))
        assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)

    assert isinstance(recorder.causes[0], brooq.LeaseLost)
    found = job_row(engine, job_id)
    assert (found["state"], found["attempts"], found["last_error"]) == ("processing", 1, None)


def test_an_execution_that_outlived_its_lease_can_not_touch_the_next_one(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    runs: list[brooq.Claim] = []
    first_may_end, second_may_end = threading.Event(), threading.Event()
    registry = CollectorRegistry()

    def handle(claim: brooq.Claim) -> None:
        runs.append(claim)
        if len(runs) == 1:
            first_may_end.wait(WAIT_TIMEOUT)
            return
        second_may_end.wait(WAIT_TIMEOUT)
        raise ValueError("B")

    queue = make_queue(engine, registry=registry, workers=2, lease="30s", backoff_base="1h", backoff_max="1h")
    queue.register("t", handle)
    queue.start()
    eventually(lambda: len(runs) == 1)
    with engine.begin() as connection:  # the lease runs out, unnoticed by its holder
        connection.execute(text("UPDATE job SET locked_until = now() - interval '1 s'"))

    eventually(lambda: len(runs) == 2)
    first_may_end.set()
    eventually(lambda: registry.get_sample_value("brooq_settle_total", {"topic": "t", "outcome": "lost"}) == 1)
    assert job_row(engine, job_id)["state"] == "processing"
    assert job_row(engine, job_id)["attempts"] == 2
    second_may_end.set()

    found = eventually(lambda: (r := job_row(engine, job_id))["state"] == "failed" and r)
    assert "B" in found["last_error"]
    assert registry.get_sample_value("brooq_settle_total", {"topic": "t", "outcome": "done"}) in (None, 0)


@pytest.mark.slow
def test_a_graceful_drain_keeps_renewing(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler(interruptible=False)
    queue = make_queue(engine, lease=SHORT_LEASE)
    other = make_queue(engine)  # its reaper would take the job if its lease ran out
    other.register("other", lambda claim: None)
    other.start()
    job_id = recorder.run(engine, queue)
    stopping = threading.Thread(target=queue.stop)
    stopping.start()
    first = job_row(engine, job_id)["locked_until"]

    eventually(lambda: job_row(engine, job_id)["locked_until"] - first > SHORT_LEASE)
    recorder.release.set()
    stopping.join(WAIT_TIMEOUT)

    found = job_row(engine, job_id)
    assert (found["state"], found["attempts"], found["requeues"]) == ("done", 1, 0)
