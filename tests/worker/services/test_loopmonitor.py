"""A worker whose event loop is blocked says so, and the jobs that could not start keep their attempts."""

from __future__ import annotations

import math
import threading
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.worker.services import loopmonitor
from tests.support.commands import RunningWorker, command_after, render_url
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


def is_healthy(queue: brooq.Queue) -> bool:
    health = queue.health()
    return health is not None and health.healthy


def test_jobs_behind_a_blocked_loop_keep_their_attempts(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loopmonitor.LoopMonitor, "period", 0.02)
    monkeypatch.setattr(loopmonitor, "BLOCKED_AFTER", math.inf)
    queue = make_queue(engine, workers=3, max_attempts=1)
    is_blocked, may_continue = threading.Event(), threading.Event()
    runs: list[int] = []

    @queue.task
    async def call_blocking_library() -> None:
        is_blocked.set()
        may_continue.wait(2 * WAIT_TIMEOUT)

    @queue.task
    async def fetch() -> None:
        runs.append(brooq.current_claim().attempt)

    @queue.task
    def compute() -> None: ...

    add_jobs(engine, call_blocking_library.job())
    with queue:
        try:
            assert is_blocked.wait(WAIT_TIMEOUT)
            (job_id,) = add_jobs(engine, fetch.job())
            eventually(lambda: (health := queue.health()) and health.busy == 2)
            monkeypatch.setattr(loopmonitor, "BLOCKED_AFTER", 0)
            released = eventually(lambda: (row := job_row(engine, job_id))["state"] == "pending" and row)
            queue.result(queue.enqueue(compute.job()).id)
            assert job_row(engine, job_id) == released
        finally:
            monkeypatch.setattr(loopmonitor, "BLOCKED_AFTER", math.inf)
            may_continue.set()
        eventually(all_settled(engine))

    assert runs == [1]


@pytest.mark.extended
@pytest.mark.parametrize("limits", [{}, {"local_concurrency": 5}], ids=["plain", "limited"])
def test_blocked_event_loop(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, limits: dict[str, Any]
) -> None:
    queue = make_queue(engine, workers=3, prefetch=2, max_attempts=1)
    is_blocked, may_continue = threading.Event(), threading.Event()
    runs: list[int] = []

    @queue.task
    async def call_blocking_library() -> None:
        is_blocked.set()
        may_continue.wait(WAIT_TIMEOUT)

    async def fetch(number: int) -> None:
        runs.append(number)

    fetch_task = queue.task(attempt_timeout="1s", max_execution_timeout="1s", **limits)(fetch)

    @queue.task
    def compute() -> None: ...

    add_jobs(engine, call_blocking_library.job())
    with queue:
        try:
            assert is_blocked.wait(WAIT_TIMEOUT)
            ids = add_jobs(engine, *map(fetch_task.job, range(8)))
            eventually(lambda: not is_healthy(queue), timeout=30)
            eventually(lambda: count_by_state(engine) == {"processing": 1, "pending": 8})
            claimed_at = [job_row(engine, job_id)["claimed_at"] for job_id in ids]
            for _ in range(3):
                queue.result(queue.enqueue(compute.job()).id, "2m")
            assert [job_row(engine, job_id)["claimed_at"] for job_id in ids] == claimed_at
        finally:
            may_continue.set()
        eventually(all_settled(engine))
        eventually(lambda: is_healthy(queue))

    assert sorted(runs) == list(range(8))
    assert {(row["state"], row["attempts"]) for row in (job_row(engine, job_id) for job_id in ids)} == {("done", 1)}
    assert "in call_blocking_library\n    may_continue.wait(" in caplog.text


BLOCKING_APPLICATION = """
import time
import sqlalchemy_brooq as brooq

queue = brooq.Queue(None, brooq.Config(attempt_timeout="100ms", watchdog_grace="100ms", shutdown_grace="0"))

@queue.task
async def block():
    time.sleep(600)
"""


@pytest.mark.extended
def test_process_is_replaced_if_a_hung_handler_blocks_the_loop(tmp_path: Path, engine: Engine) -> None:
    (tmp_path / "shop.py").write_text(BLOCKING_APPLICATION)
    add_jobs(engine, Job("block"))
    command = command_after("from sqlalchemy_brooq.worker.services import loopmonitor; loopmonitor.STUCK_AFTER = 1")

    with RunningWorker(
        "run", "shop:queue", cwd=tmp_path, command=command, DATABASE_URL=render_url(engine.url)
    ) as worker:
        eventually(lambda: "exited with code 1; restarting" in worker.err)
        assert "Error: a hung handler blocks the event loop" in worker.err
