"""Time limits: handlers that are interrupted, hang, catch their interruption or have no limit."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.handlers import BlockingHandler, sync_and_async
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled
from tests.support.rows import insert_jobs
from tests.support.sync_async import MakeHarness, only_sync
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

NEVER = timedelta.max
MINUTE = timedelta(minutes=1)


@pytest.mark.usefixtures("engine_kind")
@sync_and_async
def test_attempt_timeout_interrupts_and_fails(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    handler = BlockingHandler()
    queue = make_queue(engine, attempt_timeout="200ms", max_attempts=1)
    queue.register("t", handler.for_kind(kind))

    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert row["state"] == "dead"
    assert row["last_error"] == "AttemptTimeout: the attempt exceeded its attempt_timeout of 200ms"
    assert [type(cause) for cause in handler.causes] == [brooq.AttemptTimeout]


def test_earlier_crashes_do_not_count_at_a_timeout(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = insert_jobs(engine, "failed", requeues="1")  # its only attempt has crashed
    handler = BlockingHandler(interruptible=False)
    queue = make_queue(engine, attempt_timeout="50ms", max_execution_timeout="50ms", max_attempts=2)
    queue.register("t", handler.run_sync, backoff_base="1h", backoff_max="1h")

    queue.start()

    error = eventually(lambda: job_row(engine, job_id)["last_error"])
    handler.release.set()
    assert error.startswith("MaxExecutionExceeded")
    assert "{state} {attempts}".format_map(job_row(engine, job_id)) == "failed 2"


def limits(settings: brooq.Config) -> tuple[timedelta, timedelta]:
    return settings.attempt_timeout, settings.max_execution_timeout


def test_settings() -> None:
    unlimited = brooq.Config(attempt_timeout="never")

    assert limits(unlimited) == limits(replace(unlimited, workers=3)) == (NEVER, NEVER)
    assert unlimited == brooq.Config.from_env({"QUEUE_ATTEMPT_TIMEOUT": "never"})
    assert unlimited == replace(brooq.Config(), attempt_timeout="never")
    assert replace(unlimited, attempt_timeout="1m") == brooq.Config()
    assert limits(brooq.Config.from_env({"QUEUE_MAX_EXECUTION_TIMEOUT": "never"})) == (MINUTE, NEVER)
    assert "attempt_timeout='never', max_execution_timeout='never'" in repr(unlimited)


@pytest.mark.parametrize(
    ("settings", "options", "expected"),
    [
        ({"max_execution_timeout": "10m"}, {"attempt_timeout": "never"}, (NEVER, NEVER)),
        ({}, {"max_execution_timeout": "never"}, (MINUTE, NEVER)),
        ({"attempt_timeout": "never"}, {}, (NEVER, NEVER)),
        ({"attempt_timeout": "never"}, {"attempt_timeout": "1m"}, (MINUTE, NEVER)),
        ({"attempt_timeout": "never"}, {"attempt_timeout": "1m", "max_execution_timeout": "1m"}, (MINUTE, MINUTE)),
    ],
)
def test_options(settings: dict[str, Any], options: dict[str, Any], expected: tuple[timedelta, timedelta]) -> None:
    assert limits(brooq.HandlerOptions(**options).resolve(brooq.Config(**settings))) == expected


@pytest.mark.parametrize("cls", [brooq.Config, brooq.HandlerOptions])
def test_second_limit_needs_the_first(cls: Any) -> None:
    with pytest.raises(brooq.ConfigError, match="attempt_timeout: never must not exceed max_execution_timeout"):
        cls(attempt_timeout="never", max_execution_timeout="10m")


@pytest.mark.extended
@sync_and_async
def test_own_timeout_error_is_ordinary_failure(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=1)

    def sync_handler(claim: brooq.Claim) -> None:
        raise TimeoutError("remote api")

    async def async_handler(claim: brooq.Claim) -> None:
        async with asyncio.timeout(0.05):
            await asyncio.sleep(10)

    queue.register("t", sync_handler if kind == "sync" else async_handler)
    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["last_error"].startswith("TimeoutError")


@pytest.mark.extended
def test_async_handler_suppressing_cancellation_succeeds(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, attempt_timeout="100ms")

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None:
        try:
            await asyncio.sleep(10)
        except asyncio.CancelledError:
            await asyncio.sleep(0.1)

    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"]) == ("done", 1)


@pytest.mark.extended
def test_hung_handler_is_reported_and_can_still_succeed(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    registry = CollectorRegistry()
    blocked, other = add_jobs(engine, brooq.Job("blocked"), brooq.Job("other"))
    handler = BlockingHandler(interruptible=False)
    queue = make_queue(engine, registry=registry, workers=2, watchdog_grace="200ms", lease=SHORT_LEASE)
    queue.register("blocked", handler.run_sync, brooq.HandlerOptions(attempt_timeout="100ms"))
    queue.register("other", lambda claim: None)
    queue.start()
    eventually(lambda: job_row(engine, other)["state"] == "done")

    eventually(lambda: registry.get_sample_value("brooq_hung_workers_total", {"topic": "blocked"}) == 1)
    health = queue.health()
    assert health is not None
    assert (health.healthy, health.busy, health.hung) == (True, 1, 1)
    first = job_row(engine, blocked)["locked_until"]
    eventually(lambda: job_row(engine, blocked)["locked_until"] - first > SHORT_LEASE)
    handler.release.set()
    eventually(all_settled(engine))

    row = job_row(engine, blocked)
    assert (row["state"], row["attempts"], row["requeues"]) == ("done", 1, 0)
    events = [getattr(record, "brooq_event", None) for record in caplog.records if record.levelno >= logging.WARNING]
    assert events == ["AttemptTimedOut", "HandlerHung"]


@pytest.mark.extended
def test_all_slots_hung_is_unhealthy_once_their_results_are_ignored(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    ids = add_jobs(engine, brooq.Job("t"), brooq.Job("t"))
    handler = BlockingHandler(interruptible=False)
    queue = make_queue(engine, workers=2, attempt_timeout="50ms", watchdog_grace="50ms")
    queue.register("t", handler.run_sync)
    queue.start()

    try:
        eventually(lambda: (h := queue.health()) is not None and h.hung == 2 and h.healthy)
        assert 'BlockingHandler.run_sync, such as attempt_timeout="1h"' in caplog.text
        with engine.begin() as connection:
            assert all(brooq.cancel(connection, job_id) for job_id in ids)
        eventually(lambda: (h := queue.health()) is not None and not h.healthy)
    finally:
        handler.release.set()
    eventually(lambda: (h := queue.health()) is not None and h.healthy)


@pytest.mark.extended
def test_hung_handler_fails_when_worker_stops(engine: Engine, make_queue: MakeQueue) -> None:
    hangs, blocked = add_jobs(engine, brooq.Job("hangs"), brooq.Job("blocked"))
    handler = BlockingHandler(interruptible=False)
    queue = make_queue(engine, workers=2, watchdog_grace="50ms", shutdown_grace=0, lease="30s")
    queue.register("hangs", handler.run_sync, brooq.HandlerOptions(attempt_timeout="50ms", max_attempts=1))
    queue.register("blocked", handler.run_sync)
    queue.start()
    eventually(lambda: (h := queue.health()) is not None and (h.hung, h.leases) == (1, 2))

    report = queue.stop()

    assert report is not None
    assert (report.abandoned, report.unwritten) == (2, 0)
    row = job_row(engine, hangs)
    assert (row["state"], row["attempts"], row["requeues"]) == ("dead", 1, 0)
    assert row["last_error"].startswith("AttemptTimeout: the handler ignored its attempt_timeout")
    assert job_row(engine, blocked)["state"] == "processing"  # until its lease expires
    handler.release.set()


@pytest.mark.extended
def test_interrupt_raise_stops_cpu_bound_handler(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id, other) = add_jobs(engine, brooq.Job("t"), brooq.Job("other"))
    queue = make_queue(engine, workers=1, attempt_timeout="100ms", max_attempts=1)

    def compute(claim: brooq.Claim) -> None:
        until = time.monotonic() + 20
        while time.monotonic() < until:
            pass

    queue.register("t", compute, brooq.HandlerOptions(interrupt="raise"))
    queue.register("other", lambda claim: None)
    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert (row["state"], row["last_error"].partition(":")[0]) == ("dead", "AttemptTimeout")
    assert job_row(engine, other)["state"] == "done"


@pytest.mark.extended
@only_sync
def test_handlers_outlast_the_limits_of_the_queue(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=4, attempt_timeout="50ms", max_execution_timeout="100ms", max_attempts=1)
    finish, started, causes = threading.Event(), threading.Semaphore(0), {}

    def work(claim: brooq.Claim) -> None:
        started.release()
        finish.wait(WAIT_TIMEOUT)
        causes[claim.topic] = type(claim.cause)

    harness.queue.register("unlimited", work, attempt_timeout="never")
    harness.queue.register("interrupted", work, max_execution_timeout="never")
    harness.queue.register("limited", lambda _: finish.wait(WAIT_TIMEOUT))
    ids = harness.add(brooq.Job("unlimited"), brooq.Job("interrupted"))
    harness.start()
    assert all(started.acquire(timeout=WAIT_TIMEOUT) for _ in ids)

    harness.wait_for_state(harness.add(brooq.Job("limited"))[0], "dead")
    finish.set()

    for job_id in ids:
        harness.wait_for_state(job_id, "done")
    assert causes == {"unlimited": type(None), "interrupted": brooq.AttemptTimeout}


@pytest.mark.extended
@sync_and_async
def test_max_execution_timeout_settles_while_handler_runs(engine: Engine, make_queue: MakeQueue, kind: str) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    finished: list[int] = []
    release = threading.Event()

    def sync_handler(claim: brooq.Claim) -> None:
        if claim.attempt == 1:
            release.wait(WAIT_TIMEOUT)
            finished.append(claim.attempt)

    async def async_handler(claim: brooq.Claim) -> None:
        while claim.attempt == 1 and not release.is_set():
            try:
                await asyncio.sleep(0.01)
            except asyncio.CancelledError:
                continue
        if claim.attempt == 1:
            finished.append(claim.attempt)

    queue = make_queue(engine, workers=2, attempt_timeout="100ms", max_execution_timeout="300ms")
    queue.register("t", sync_handler if kind == "sync" else async_handler)
    queue.start()

    row = eventually(lambda: (r := job_row(engine, job_id))["state"] == "done" and r)
    assert row["attempts"] == 2
    assert row["last_error"].startswith("MaxExecutionExceeded: ")
    assert finished == []
    release.set()
    eventually(lambda: finished == [1])
    eventually(lambda: (h := queue.health()) is not None and h.leases == 0 and h.healthy)
    assert job_row(engine, job_id) == row  # its late return wrote nothing


def test_interruption_is_not_caught_by_except_exception(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, attempt_timeout="100ms", max_attempts=1)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> Any:
        try:
            claim.wait(10)
        except Exception:
            return "caught"
        return None

    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["last_error"].startswith("AttemptTimeout")


@pytest.mark.extended
def test_interrupt_raise_works_under_a_trace_function(engine: Engine, make_queue: MakeQueue) -> None:
    """coverage.py and debuggers set one."""
    queue = make_queue(engine)
    queue.register("t", lambda claim: sys.settrace(lambda *_: None), interrupt="raise")
    add_jobs(engine, brooq.Job("t"))
    queue.start()

    eventually(all_settled(engine))
