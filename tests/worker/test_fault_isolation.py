"""Unusual rows and application code affect neither the worker nor other jobs."""

from __future__ import annotations

import asyncio
import logging

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


EXTREME_VALUES = {
    "available-minus-infinity": "available_at = '-infinity'",
    "available-bc": "available_at = '0044-03-15 BC'",
    "created-infinity": "created_at = 'infinity'",
    "created-year-20000": "created_at = '20000-01-01'",
    "max-attempts": "attempts = 2147483647",
}


@pytest.mark.parametrize("assignment", EXTREME_VALUES.values(), ids=EXTREME_VALUES)
def test_extreme_column_values_do_not_block_worker(engine: Engine, make_queue: MakeQueue, assignment: str) -> None:
    add_jobs(engine, brooq.Job("odd"))
    with engine.begin() as connection:
        connection.execute(text(f"UPDATE job SET {assignment}"))
    add_jobs(engine, *(brooq.Job("t") for _ in range(5)))
    queue = make_queue(engine)
    for topic in ("odd", "t"):
        queue.register(topic, lambda claim: None)

    queue.start()

    eventually(all_settled(engine))
    assert count_by_state(engine) == {"done": 6}


def test_system_exit_in_child_task_does_not_stop_loop(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, brooq.Job("t", 1), brooq.Job("t", 2))
    queue = make_queue(engine, workers=1)

    async def exit_task() -> None:
        raise SystemExit(3)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None:
        if claim.payload == 1:
            task = asyncio.ensure_future(exit_task())
            task.add_done_callback(lambda task: task.exception())
            await asyncio.wait([task])

    queue.start()

    eventually(all_settled(engine))
    assert count_by_state(engine) == {"done": 2}
    health = queue.health()
    assert health is not None
    assert health.healthy


def test_raising_log_handler_does_not_block_jobs(
    engine: Engine, make_queue: MakeQueue, capsys: pytest.CaptureFixture[str]
) -> None:
    class Broken(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:  # noqa: ARG002
            raise OSError("the log is full")

    def handle(claim: brooq.Claim) -> None:
        if claim.payload == "odd" and claim.attempt == 1:
            raise ValueError("a failure")

    log, broken = logging.getLogger("sqlalchemy_brooq"), Broken(logging.DEBUG)
    log.addHandler(broken)
    level = log.level
    log.setLevel(logging.DEBUG)
    try:
        add_jobs(engine, *(brooq.Job("t", kind) for kind in ["even", "odd"] * 20))
        queue = make_queue(engine)
        queue.register("t", handle)
        queue.start()
        eventually(all_settled(engine))
        report = queue.stop()
    finally:
        log.removeHandler(broken)
        log.setLevel(level)

    assert count_by_state(engine) == {"done": 40}
    assert report is not None
    assert report.clean
    assert "the log is full" in capsys.readouterr().err
