"""A job that gets no connection from the application's pool keeps its attempt."""

from __future__ import annotations

import threading

import asyncpg
import pytest
from sqlalchemy import Engine, NullPool, create_engine, event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.worker.services import watchdog
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.sync_async import MakeHarness
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


@pytest.mark.extended
def test_job_waiting_for_a_connection_is_requeued_at_shutdown(engine: Engine, make_queue: MakeQueue) -> None:
    application = create_engine(engine.url, pool_size=1, max_overflow=0, pool_timeout=WAIT_TIMEOUT)
    queue = make_queue(application, shutdown_grace="1s")
    runs: list[Session] = []

    @queue.task(transactional=True)
    def post(session: Session) -> None:
        runs.append(session)

    threads = set(threading.enumerate())
    queue.start()
    with application.connect():
        (job_id,) = add_jobs(engine, post.job())
        eventually(lambda: (health := queue.health()) and health.busy)
        report = queue.stop()
    eventually(lambda: set(threading.enumerate()) <= threads)

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], runs) == ("pending", 0, [])
    assert report is not None
    assert report.clean
    application.dispose()


@pytest.mark.parametrize(
    ("make_harness", "pool_timeout", "error"),
    [
        ("sync", 0.1, "TimeoutError: QueuePool"),
        pytest.param("sync", 600, "AttemptTimeout: ", marks=pytest.mark.extended),
        pytest.param("async", 600, "AttemptTimeout: ", marks=pytest.mark.extended),
    ],
    indirect=["make_harness"],
)
def test_job_that_gets_no_connection_keeps_its_attempt(
    make_harness: MakeHarness, monkeypatch: pytest.MonkeyPatch, pool_timeout: float, error: str
) -> None:
    monkeypatch.setattr(watchdog, "CONNECT_TIMEOUT", 0)
    pool = {"pool_size": 1, "max_overflow": 0, "pool_timeout": pool_timeout}
    harness = make_harness(engine_options=pool, workers=2, max_attempts=1)
    holds_pool, may_continue = threading.Event(), threading.Event()
    runs: list[int] = []

    def hold(_claim: brooq.Claim, _session: Session) -> None:
        holds_pool.set()
        harness.wait(may_continue)

    harness.transactional("hold", hold)
    timeout = "1s" if pool_timeout > 1 else "5m"
    harness.transactional("post", lambda claim, _: runs.append(claim.attempt), attempt_timeout=timeout)
    harness.add(Job("hold"))
    harness.start()
    assert holds_pool.wait(WAIT_TIMEOUT)

    (job_id,) = harness.add(Job("post"))
    last_error = eventually(lambda: job_row(harness.engine, job_id)["last_error"])
    may_continue.set()

    assert last_error.startswith(error)
    assert harness.wait_for_state(job_id, "done", "dead")["state"] == "done"
    assert runs == [1]


@pytest.mark.extended
def test_job_keeps_its_attempt_if_the_driver_s_error_is_not_wrapped(engine: Engine, make_queue: MakeQueue) -> None:
    """SQLAlchemy 2.0 does not wrap the errors that asyncpg raises while connecting."""
    application = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"), poolclass=NullPool)
    queue = make_queue(application, options={"worker_engine": engine}, max_attempts=1)
    errors = [asyncpg.TooManyConnectionsError("too many clients"), asyncpg.CannotConnectNowError("starting up")]

    @event.listens_for(application.sync_engine, "do_connect")
    def refuse(*_: object) -> None:
        if errors:
            raise errors.pop()

    @queue.task(transactional=True)
    async def post(session: AsyncSession) -> None: ...

    (job_id,) = add_jobs(engine, post.job())
    with queue:
        eventually(all_settled(engine))

    assert job_row(engine, job_id)["state"] == "done"
