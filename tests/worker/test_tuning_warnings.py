"""The log lines that tell a user which setting to change."""

from __future__ import annotations

from threading import current_thread

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.telemetry.metrics import SampleCache, SampleKind
from sqlalchemy_brooq.worker.services import slotmonitor
from sqlalchemy_brooq.worker.services.maintenance import Sampler
from tests.support.handlers import BlockingHandler
from tests.support.queues import MakeQueue, add_jobs, count_rows, transactions_on
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


def test_busy_slots_are_logged_once_if_jobs_wait(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slotmonitor, "BUSY_TIME", 0.05)
    monkeypatch.setattr(slotmonitor.SlotMonitor, "period", 0.01)
    iterations, run_once = [], slotmonitor.SlotMonitor.run_once
    monkeypatch.setattr(slotmonitor.SlotMonitor, "run_once", lambda self: iterations.append(1) or run_once(self))  # type: ignore[func-returns-value]

    def count_warnings() -> int:
        goal = len(iterations) + 10
        eventually(lambda: len(iterations) > goal)
        return caplog.text.count("--workers may be too low")

    handler, queue = BlockingHandler(), make_queue(engine, workers=1)
    queue.register("t", handler.run_sync)
    queue.register("limited", handler.run_sync, global_concurrency=1)
    add_jobs(engine, Job("t"), Job("t", delay="1h"), Job("unserved"))
    queue.start()
    try:
        eventually(lambda: (health := queue.health()) and health.busy)
        add_jobs(engine, Job("limited"))
        assert count_warnings() == 0
        add_jobs(engine, Job("t"))
        eventually(count_warnings)
        assert count_warnings() == 1
    finally:
        handler.release.set()


def test_topic_without_any_handler_is_logged_once(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    other = make_queue(engine)
    other.register("elsewhere", lambda _: None, global_concurrency=1)
    insert_jobs(engine, "processing", topic="elsewhere")
    other.start()
    eventually(lambda: count_rows(engine, "brooq_worker"))
    for topic in ("forgotten", "elsewhere", "here"):
        insert_jobs(engine, "pending", topic=topic, available_at="now() - interval '1 minute'")

    sampler = Sampler(transactions_on(engine), SampleCache(), handled=["here"])
    for _ in range(2):
        sampler.sample(SampleKind.READY_AGES, timeout=WAIT_TIMEOUT)
    messages = [record.getMessage() for record in caplog.records if record.threadName == current_thread().name]
    assert [message for message in messages if "no worker" in message] == [
        "no worker has a handler for the ready jobs of ['forgotten']: import the module that registers it"
    ]
