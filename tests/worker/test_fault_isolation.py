"""Unusual rows and application code affect neither the worker nor other jobs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import eventually, job_row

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


class RaisingFilter(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        if "attempt 1 raised" in record.getMessage():
            raise RuntimeError("broken filter")
        return True


@pytest.fixture
def raising_filter() -> Iterator[None]:
    logger, log_filter = logging.getLogger("sqlalchemy_brooq.worker"), RaisingFilter()
    logger.addFilter(log_filter)
    yield
    logger.removeFilter(log_filter)


@pytest.mark.usefixtures("raising_filter")
def test_raising_log_filter_does_not_lose_outcome(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=1)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        raise ValueError("no")

    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["last_error"] == "ValueError: no"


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


def test_handler_stopping_loop_does_not_affect_others(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t", number) for number in range(6)))
    queue = make_queue(engine, workers=2)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None:
        if claim.payload % 2:
            asyncio.get_running_loop().stop()
        await asyncio.sleep(0.01)

    queue.start()
    eventually(all_settled(engine))
    report = queue.stop()

    assert count_by_state(engine) == {"done": 6}
    assert report is not None
    assert report.clean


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


def test_handler_that_cancels_itself_fails(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=1)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(1)

    async def main() -> None:
        async with queue:
            while job_row(engine, job_id)["state"] in ("pending", "processing"):
                await asyncio.sleep(0.01)

    asyncio.run(main())

    assert (job_row(engine, job_id)["state"], job_row(engine, job_id)["last_error"]) == ("dead", "CancelledError")
