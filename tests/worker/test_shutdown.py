"""Shutdown: interrupted jobs are released, and abandoned handlers are reported."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker import worker
from tests.support.handlers import BlockingHandler, sync_and_async
from tests.support.queues import MakeQueue, add_jobs
from tests.support.waiting import eventually, job_row


@sync_and_async
@pytest.mark.usefixtures("engine_kind")
def test_interrupted_job_is_released_unchanged(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    before = job_row(engine, job_id)
    recorder = BlockingHandler()
    queue = make_queue(engine, shutdown_grace="50ms")
    queue.register("t", recorder.for_kind(kind))
    queue.start()
    eventually(lambda: recorder.started)

    report = queue.stop()

    assert report is not None
    assert report.clean
    assert [type(cause) for cause in recorder.causes] == [brooq.Shutdown]
    after = job_row(engine, job_id)
    changed = {name for name in before if before[name] != after[name]}
    assert changed == {"claimed_at", "updated_at"}


@pytest.mark.parametrize(
    "cause", [brooq.LeaseLost, pytest.param(brooq.MaxExecutionExceeded, marks=pytest.mark.extended)]
)
def test_handler_that_outlives_its_attempt_is_reported(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, cause: type[BaseException]
) -> None:
    monkeypatch.setattr(worker, "INTERRUPT_TIMEOUT", 0.05)
    handler = BlockingHandler(interruptible=False)
    timeout = "5m" if cause is brooq.LeaseLost else "50ms"
    queue = make_queue(engine, shutdown_grace=0, max_attempts=1, attempt_timeout=timeout, max_execution_timeout=timeout)
    queue.register("t", handler.run_sync)
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    reports = []

    def stop() -> None:
        eventually(lambda: handler.started)
        if cause is brooq.LeaseLost:
            with engine.begin() as connection:
                brooq.cancel(connection, job_id)
        eventually(lambda: (health := queue.health()) and not health.leases)
        reports.append(queue.stop())

    report = queue.run(ready=stop)

    handler.release.set()
    assert (report.abandoned, report.clean) == (1, False)
    assert reports == [report]
