"""Shutdown: interrupted jobs are released, and abandoned handlers are reported."""

from __future__ import annotations

import asyncio
import logging
import signal
import threading
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.worker import worker
from sqlalchemy_brooq.worker.claiming import planner
from tests.support.handlers import BlockingHandler, sync_and_async
from tests.support.programs import await_line, program
from tests.support.proxies import muted
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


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


def test_stop_leaves_the_job_of_an_abandoned_handler_to_its_lease(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "INTERRUPT_TIMEOUT", 0.05)
    handler, queue = BlockingHandler(interruptible=False), make_queue(engine, shutdown_grace=0)
    job_id = handler.run(engine, queue)

    queue.stop()

    handler.release.set()
    assert job_row(engine, job_id)["state"] == "processing"


@pytest.mark.extended
def test_abandoned_handler_keeps_lease_and_is_logged(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    recorder = BlockingHandler(interruptible=False)
    queue = make_queue(engine, shutdown_grace="50ms", lease="2s")
    job_id = recorder.run(engine, queue)

    report = queue.stop()

    assert report is not None
    assert (report.abandoned, report.clean) == (1, False)
    assert str(job_id) in caplog.text
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"]) == ("processing", 1)
    other = make_queue(engine)
    other.register("t", lambda claim: None)
    other.start()
    eventually(all_settled(engine))  # its lease expired
    assert job_row(engine, job_id)["requeues"] == 1
    recorder.release.set()
    assert recorder.ended.acquire(timeout=WAIT_TIMEOUT)
    assert job_row(engine, job_id)["attempts"] == 2
    eventually(lambda: queue.metrics.registry.get_sample_value("brooq_worker_busy", {"topic": "t"}) == 0)


@pytest.mark.extended
def test_unresponsive_server_does_not_delay_interruption(engine: Engine, make_queue: MakeQueue) -> None:
    recorder = BlockingHandler()
    with muted(engine.url) as (url, silent):
        queue = make_queue(create_engine(url, poolclass=NullPool), lease="2m", shutdown_grace="100ms")
        recorder.run(engine, queue)
        silent.set()
        eventually(
            lambda: (
                (health := queue.health())
                and max(service.age for service in health.loops if service.name == "dispatcher") > 0.5
            )
        )

        stopping = threading.Thread(target=queue.stop)
        stopping.start()

        assert recorder.ended.acquire(timeout=10)  # well before the statement timeout
        stopping.join()


@pytest.mark.extended
def test_ctrl_c_during_stop_skips_grace_period(engine: Engine, make_queue: MakeQueue) -> None:
    before = set(threading.enumerate())
    recorder = BlockingHandler()
    queue = make_queue(engine, shutdown_grace="60s")
    job_id = recorder.run(engine, queue)

    threading.Timer(0.2, signal.pthread_kill, [threading.get_ident(), signal.SIGINT]).start()
    with pytest.raises(KeyboardInterrupt):
        queue.stop()

    assert job_row(engine, job_id)["state"] == "pending"
    eventually(lambda: set(threading.enumerate()) <= before)


@pytest.mark.extended
def test_health_is_available_while_draining(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    recorder = BlockingHandler(interruptible=False)
    queue = make_queue(engine)
    recorder.run(engine, queue)
    stopping = threading.Thread(target=queue.stop)
    stopping.start()
    eventually(lambda: "is stopping; 1 running handler" in caplog.text)

    health = queue.health()
    recorder.release.set()
    stopping.join(WAIT_TIMEOUT)

    assert health is not None
    assert health.healthy
    assert queue.health() is None


@pytest.mark.extended
@pytest.mark.usefixtures("engine_kind")
def test_job_is_released_when_application_loop_crashes(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=1)
    recorder = BlockingHandler()
    queue.register("t", recorder.run_async)

    async def main() -> None:
        await queue.astart()
        while not recorder.started:
            await asyncio.sleep(0.01)
        raise RuntimeError("application error")

    with pytest.raises(RuntimeError, match="application error"):
        asyncio.run(main())
    report = queue.stop()

    assert report is not None
    assert report.clean
    assert (job_row(engine, job_id)["state"], job_row(engine, job_id)["attempts"]) == ("pending", 0)


UNSTOPPABLE_WORKER = """
    import sys, time
    import sqlalchemy as sa
    import sqlalchemy_brooq as brooq

    queue = brooq.Queue(sa.create_engine(sys.argv[1]), brooq.Config(shutdown_grace="50ms"))

    @queue.handler("t")
    {prefix}def handle(claim):
        print("started", flush=True)
        while True:
            try:
                {sleep}
            except BaseException:
                pass

    print(queue.run().abandoned, flush=True)
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("prefix", "sleep"),
    [("", "time.sleep(0.01)"), ("async ", "await __import__('asyncio').sleep(0.01)"), ("async ", "time.sleep(1000)")],
    ids=["sync", "async", "blocked loop"],
)
def test_abandoned_handler_does_not_block_exit(engine: Engine, database_url: URL, prefix: str, sleep: str) -> None:
    add_jobs(engine, brooq.Job("t"))
    with program(UNSTOPPABLE_WORKER.format(prefix=prefix, sleep=sleep), database_url) as process:
        await_line(process, "started")
        process.terminate()
        out, _ = process.communicate(timeout=WAIT_TIMEOUT)

    assert (process.returncode, out) == (0, "1\n")
    assert count_by_state(engine) == {"processing": 1}


@pytest.mark.extended
def test_jobs_in_application_loop_are_released(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t") for _ in range(3)))
    recorder = BlockingHandler()

    async def main() -> None:
        queue = make_queue(engine, shutdown_grace="50ms")
        queue.register("t", recorder.run_async)
        async with queue:
            while len(recorder.started) < 3:
                await asyncio.sleep(0.01)

    asyncio.run(main())

    assert count_by_state(engine) == {"pending": 3}
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT max(attempts) FROM job")) == 0


@pytest.mark.extended
@pytest.mark.parametrize(("prefetch", "timeout"), [(5, planner.STOP_TIMEOUT), (0, 0.0)], ids=["5-soon", "0-late"])
def test_claim_in_progress_at_shutdown_is_released(
    engine: Engine,
    make_queue: MakeQueue,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    prefetch: int,
    timeout: float,
) -> None:
    monkeypatch.setattr(planner, "STOP_TIMEOUT", timeout)
    caplog.set_level("INFO")
    queue = make_queue(engine, workers=4, prefetch=prefetch, poll_interval="10m", wakeup="poll")
    ran: list[object] = []
    queue.register("t", lambda claim: ran.append(claim.id))
    claiming, resume = threading.Event(), threading.Event()

    def delay_response(connection: object, cursor: object, statement: str, *_: object) -> None:
        if "picked AS" in statement and getattr(cursor, "rowcount", 0) > 0:
            claiming.set()
            resume.wait(WAIT_TIMEOUT)

    event.listen(engine, "after_cursor_execute", delay_response)
    queue.start()
    add_jobs(engine, *(brooq.Job("t") for _ in range(20)))  # a local commit wakes the dispatcher
    assert claiming.wait(WAIT_TIMEOUT)
    stopping = threading.Thread(target=queue.stop)
    stopping.start()
    eventually(lambda: "is stopping" in caplog.text)
    resume.set()
    stopping.join()
    event.remove(engine, "after_cursor_execute", delay_response)

    with engine.connect() as connection:
        rows = connection.execute(text("SELECT DISTINCT state, attempts FROM job")).all()
    assert {tuple(row) for row in rows} <= {("pending", 0), ("done", 1)}
    assert count_by_state(engine).get("done", 0) == len(ran)


@pytest.mark.extended
def test_stop_from_handler_raises(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=1)
    queue.register("t", lambda claim: queue.stop())
    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["last_error"].startswith("LifecycleError: stop() in a handler")


def test_interrupted_handler_that_returns_succeeds(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    started = threading.Event()
    queue = make_queue(engine, shutdown_grace="50ms")

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        started.set()
        while not claim.interrupted:
            threading.Event().wait(0.01)

    queue.start()
    started.wait(WAIT_TIMEOUT)
    queue.stop()

    assert job_row(engine, job_id)["state"] == "done"


@pytest.mark.extended
@pytest.mark.parametrize("moment", ["before", "during"])
def test_notification_that_the_shutdown_cuts_off_is_not_a_warning(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, request: Any, moment: str
) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: 1 / 0, max_attempts=1)
    add_jobs(engine, brooq.Job("t", on_failure="report"))
    is_notifying = threading.Event()

    def wait_for_close(*_: object) -> None:
        if threading.current_thread().name == "brooq-resolver":
            connections = list(queue._state.worker._connections)  # type: ignore[union-attr]
            is_notifying.set()
            eventually(lambda: all(connection._closed for connection in connections))

    def before_statement(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if "pg_notify" in statement:
            wait_for_close()

    if moment == "before":
        request.addfinalizer(notify.subscribe(wait_for_close))
    else:
        event.listen(engine, "before_cursor_execute", before_statement)
        request.addfinalizer(lambda: event.remove(engine, "before_cursor_execute", before_statement))
    with queue:
        assert is_notifying.wait(WAIT_TIMEOUT)

    assert "could not notify" not in caplog.text
