"""Features that meet in one job or topic. Most are listed in ``docs/explanation/combinations.md``."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, Final
from uuid import UUID

import pytest
from sqlalchemy import Column, Engine, Integer, MetaData, Table, func, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from sqlalchemy_brooq.admin.bulk import BulkResult, IdList, retry_jobs
from sqlalchemy_brooq.worker.services.watchdog import Watchdog
from tests.support.attempts import raiser
from tests.support.catalogs import run_sql
from tests.support.queues import MakeQueue, add_jobs, count_by_state, count_rows, transactions_on
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended

ITEM: Final = Table("item", MetaData(), Column("id", Integer, primary_key=True), Column("visits", Integer))

Start = Callable[..., brooq.Queue]


def act(claim: brooq.Claim) -> Any:
    """Do what the payload says."""
    if "hold" in claim.payload:
        raise brooq.Snooze("1h", hold=claim.payload["hold"])
    if "fail" in claim.payload:
        raise brooq.FailJob("failed")
    if "wait" in claim.payload:
        return claim.receive("go", timeout=claim.payload["wait"])
    return None


@pytest.fixture
def start(engine: Engine, make_queue: MakeQueue) -> Start:
    """Starts a worker with the given options for the topic ``t``, and with the unlimited topic ``other``."""

    def start_worker(handler: Callable[..., Any] = act, settings: Any = None, **options: Any) -> brooq.Queue:
        queue = make_queue(engine, **(settings or {}))
        queue.register("t", handler, keep_result=True, **options)
        queue.register("other", lambda claim: None)
        queue.start()
        return queue

    return start_worker


def call(engine: Engine, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
    with engine.begin() as connection:
        return function(connection, *args, **options)


def wait_for(engine: Engine, job_id: UUID, state: str) -> None:
    eventually(lambda: job_row(engine, job_id)["state"] == state, message=f"job is not {state}")


def add_waiting(engine: Engine, **options: Any) -> UUID:
    [job_id] = add_jobs(engine, brooq.Job("t", {"wait": "1h"}, **options))
    eventually(lambda: job_row(engine, job_id)["receiving"])
    return job_id


def reach_deadline(engine: Engine, job_id: UUID) -> None:
    run_sql(engine, f"UPDATE brooq_wait SET expires_at = now() WHERE job_id = '{job_id}'")
    run_sql(engine, f"UPDATE job SET available_at = now() WHERE id = '{job_id}'")


def let_worker_run(engine: Engine, topic: str = "other", **options: Any) -> None:
    """Wait until the worker has run a new job, and so has had its chance to claim the older ones."""
    wait_for(engine, add_jobs(engine, brooq.Job(topic, {}, **options))[0], "done")


def create_items(engine: Engine, count: int) -> None:
    ITEM.create(engine)
    with engine.begin() as connection:
        connection.execute(ITEM.insert(), [{"id": n, "visits": 0} for n in range(count)])


def visit_next(claim: brooq.Claim, session: Session) -> None:
    for row in claim.next_batch(session, select(ITEM), size=1):
        session.execute(ITEM.update().where(ITEM.c.id == row.id).values(visits=ITEM.c.visits + 1))


def visits(engine: Engine) -> list[int]:
    with engine.connect() as connection:
        return list(connection.scalars(select(ITEM.c.visits).order_by(ITEM.c.id)))


@pytest.mark.parametrize("options", [{"global_concurrency": 1}, {"key_concurrency": 1}, {"fifo": True}], ids=str)
def test_waiting_job_frees_its_slot_but_keeps_its_place_and_key(engine: Engine, start: Start, options: Any) -> None:
    start(**options)
    first = add_waiting(engine, concurrency_key="a", unique_key="u")
    assert call(engine, brooq.enqueue, brooq.Job("t", {}, unique_key="u")) == (first, False)
    [second] = add_jobs(engine, brooq.Job("t", {}, concurrency_key="a"))
    let_worker_run(engine, "t", concurrency_key="b")
    wait_for(engine, second, "pending" if "fifo" in options else "done")
    assert call(engine, brooq.send, first, "go")
    wait_for(engine, first, "done")
    wait_for(engine, second, "done")


@pytest.mark.parametrize("hold", ["key", "topic"])
def test_only_resume_ends_a_hold(engine: Engine, start: Start, hold: str) -> None:
    start(key_concurrency=1)
    waiting = add_waiting(engine, concurrency_key="a")
    [holder] = add_jobs(engine, brooq.Job("t", {"hold": hold}, concurrency_key="a"))
    eventually(lambda: count_rows(engine, "brooq_hold") + count_rows(engine, "brooq_key"))
    claimed_at = job_row(engine, holder)["claimed_at"]

    counts = BulkResult()
    retry_jobs(transactions_on(engine), IdList([waiting, holder]), counts=counts)
    assert (counts.changed, counts.suspended) == (1, 1)
    call(engine, brooq.send, waiting, "go")
    call(engine, brooq.set_limits, "t", rate_limit="100/s")
    eventually(lambda: not job_row(engine, waiting)["receiving"])
    let_worker_run(engine)
    assert job_row(engine, holder)["claimed_at"] == claimed_at
    call(engine, brooq.cancel, holder)
    let_worker_run(engine)
    assert job_row(engine, waiting)["state"] == "pending"

    call(engine, brooq.resume, "t")
    wait_for(engine, waiting, "done")


def test_hook_is_outside_the_fifo_order_and_keeps_the_failed_job(engine: Engine, start: Start) -> None:
    start(fifo=True, settings={"retention_ttl": "100ms", "retention_period": "100ms"})
    failed, following = add_jobs(
        engine,
        brooq.Job("t", {"fail": True}, concurrency_key="a", unique_key="u", on_failure="unserved"),
        brooq.Job("t", {}, concurrency_key="a"),
    )
    eventually(lambda: not count_rows(engine, f"job WHERE id = '{following}'"))
    assert job_row(engine, eventually(lambda: job_row(engine, failed)["hook_id"]))["state"] == "pending"
    assert call(engine, brooq.enqueue, brooq.Job("t", {}, unique_key="u")).created


def test_replay_does_not_withdraw_a_hook(engine: Engine, start: Start) -> None:
    parent = brooq.Job("t", {}, on_failure="other")
    ids = add_jobs(engine, parent, brooq.Job("t", {}, depends_on=[parent], on_failure="other"))
    call(engine, brooq.cancel, ids[0])
    copy = call(engine, brooq.replay, ids[0])
    start()
    wait_for(engine, copy.id, "done")
    wait_for(engine, ids[1], "done")
    wait_for(engine, eventually(lambda: job_row(engine, ids[0])["hook_id"]), "done")


def test_override_limits_the_batches_of_one_job(engine: Engine, start: Start) -> None:
    create_items(engine, 4)
    call(engine, brooq.set_limits, "t", rate_limit="1/h")
    [job_id] = add_jobs(engine, brooq.Job("t", {}, concurrency_key="a"))
    start(visit_next, transactional=True, key_rate_limit="5/s")
    eventually(lambda: visits(engine)[0])
    let_worker_run(engine)
    assert visits(engine) == [1, 0, 0, 0]
    call(engine, brooq.set_limits, "t")
    wait_for(engine, job_id, "done")
    assert visits(engine) == [1] * 4


def test_open_transaction_delays_only_the_jobs_that_it_has_changed(engine: Engine, start: Start) -> None:
    start(key_rate_limit="100/s")
    canceled, receiver = add_waiting(engine), add_waiting(engine)
    call(engine, brooq.set_limits, "t", global_concurrency=5)
    [failed] = add_jobs(engine, brooq.Job("unserved", {}, on_failure="other"))

    with engine.begin() as connection:
        assert brooq.send(connection, receiver, "go", 1)
        brooq.enqueue(connection, brooq.Job("t", {}, unique_key="u", depends_on=[receiver]))
        brooq.cancel(connection, canceled)
        brooq.cancel(connection, failed)
        brooq.replay(connection, failed)
        brooq.set_limits(connection, "t", rate_limit="50/s")
        brooq.pause(connection, "t")
        assert call(engine, brooq.send, canceled, "go")
        claimed_at = job_row(engine, receiver)["claimed_at"]
        reach_deadline(engine, receiver)
        eventually(lambda: job_row(engine, receiver)["claimed_at"] != claimed_at)
        let_worker_run(engine, "t")
        assert job_row(engine, canceled)["state"] == "pending"
        assert job_row(engine, failed)["hook_id"] is None
        brooq.resume(connection, "t")

    wait_for(engine, receiver, "done")
    wait_for(engine, eventually(lambda: job_row(engine, failed)["hook_id"]), "done")
    eventually(lambda: count_rows(engine, "job WHERE unique_key = 'u' AND state = 'done'"))


def test_keyed_job_starts_when_a_cancel_is_rolled_back(
    engine: Engine, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.claiming.limits.FALLBACK_INTERVAL", 3_600)
    [job_id] = add_jobs(engine, brooq.Job("t", {}, concurrency_key="a"))
    with engine.connect() as connection:
        brooq.cancel(connection, job_id)
        start(fifo=True)
        let_worker_run(engine)
        connection.execute(select(func.pg_sleep(1)))  # for the worker to find the job locked, and pass over it
        connection.rollback()
    eventually(lambda: job_row(engine, job_id)["state"] == "done", timeout=10)


@pytest.mark.parametrize("first", ["watchdog", "free slot"])
def test_prefetched_job_expires_but_running_job_does_not(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    queue, finish = make_queue(engine, workers=1, prefetch=1), threading.Event()
    started = []

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        started.append(claim.id)
        finish.wait(WAIT_TIMEOUT)
        claim.check()

    queue.start()
    running, waiting = add_jobs(engine, brooq.Job("t", expires="4s", priority=1), brooq.Job("t", expires="4s"))
    eventually(lambda: count_by_state(engine) == {"processing": 2})
    if first == "free slot":
        with monkeypatch.context() as patch:
            patch.setattr(Watchdog, "run_once", lambda _: 0.05)
            eventually(lambda: job_row(engine, waiting)["expires_at"].timestamp() < time.time())
            finish.set()
            eventually(lambda: job_row(engine, running)["state"] == "done")
    eventually(lambda: job_row(engine, waiting)["state"] != "processing")
    finish.set()

    eventually(lambda: job_row(engine, running)["state"] == "done")
    row = job_row(engine, waiting)
    assert (row["state"], row["attempts"], "expired" in row["last_error"], started) == ("canceled", 0, True, [running])


def test_paused_limited_and_blocked_jobs_expire(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.handler("paused")(lambda _: None)
    queue.handler("fifo", fifo=True)(raiser(brooq.Snooze("1d")))
    brooq.pause(session, "paused")
    head = brooq.Job("fifo", concurrency_key="k")
    brooq.enqueue(session, head)
    blocked = brooq.Job("t", depends_on=[head], expires="1h")
    waiting = [blocked, brooq.Job("paused", expires="1h"), brooq.Job("fifo", concurrency_key="k", expires="1h")]
    child = brooq.Job("t", depends_on=[blocked])
    session.add_all([*waiting, child])
    testing.drain(session, queue)

    testing.advance(session, "1h")
    testing.drain(session, queue)

    assert {(job.state, job.attempts, "expired" in str(job.last_error)) for job in waiting} == {("canceled", 0, True)}
    assert (head.state, child.state) == ("pending", "canceled")
