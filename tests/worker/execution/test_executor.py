"""Without a thread or an event loop, jobs wait or are released, but never get stuck. No database is needed."""

from __future__ import annotations

import asyncio
import math
import threading
from datetime import UTC, datetime
from typing import Any, cast

import pytest
from prometheus_client import CollectorRegistry

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.config.options import HandlerOptions
from sqlalchemy_brooq.states import Event
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.util.uuid7 import new_id
from sqlalchemy_brooq.worker.claiming.limits import LimitedTopics
from sqlalchemy_brooq.worker.claiming.prefetch import Prefetch
from sqlalchemy_brooq.worker.execution.attempt import Attempt, Handler, outcome_of
from sqlalchemy_brooq.worker.execution.eventloop import HandlerLoop
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.execution.runner import Runner
from sqlalchemy_brooq.worker.execution.threads import DaemonThreadPool
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from tests.support.threads import brooq_threads, fail_thread_start
from tests.support.waiting import WAIT_TIMEOUT

NOW = datetime(2026, 1, 1, tzinfo=UTC)


def test_work_waits_for_idle_thread_at_thread_limit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pool = DaemonThreadPool("test", max_threads=100)
    release, ran = threading.Event(), threading.Semaphore(0)

    def work() -> None:
        release.wait(WAIT_TIMEOUT)
        ran.release()

    pool.submit(work)
    fail_thread_start(monkeypatch, "brooq-test-1")

    pool.submit(ran.release)
    pool.submit(ran.release)
    assert not ran.acquire(blocking=False)
    release.set()

    for _ in range(3):
        assert ran.acquire(timeout=WAIT_TIMEOUT)
    assert caplog.text.count("threads are limited to 1") == 1
    pool.close(10)
    assert "brooq-test-0" not in brooq_threads()


async def unreachable_handler(_: brooq.Claim) -> None:
    raise AssertionError("no handler can run in a closed loop")


def test_all_waiting_jobs_are_released_when_loop_is_closed() -> None:
    loop = asyncio.new_event_loop()
    loop.close()
    tracker = AttemptTracker(
        "w", EventReporter(Metrics(CollectorRegistry())), threading.Event(), threading.Event(), LimitedTopics()
    )
    runner = Runner(tracker, cast(Any, None), None, None, cast(Any, None))
    executor = Executor(tracker, runner, HandlerLoop(loop), slots=1, prefetch=Prefetch(3000))
    handler = Handler("t", unreachable_handler, HandlerOptions().resolve(Config()), is_async=True)
    claims = [Claim(new_id(), "t", None, 1, 0, 0, NOW, NOW, NOW, "w", NOW) for _ in range(3000)]
    attempts = [Attempt(claim, handler, math.inf) for claim in claims]

    executor.submit(attempts)

    assert len(tracker.outcomes) == 3000
    assert {outcome_of(attempt).event for attempt in attempts} == {Event.REQUEUED}
    assert executor.running() == []
    assert executor.capacity().room() == 0
