"""The warning that ``--workers`` may be too low."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.worker.services import slotmonitor
from tests.support.handlers import BlockingHandler
from tests.support.queues import MakeQueue, add_jobs
from tests.support.waiting import eventually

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
