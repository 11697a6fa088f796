"""Steps in a real worker: time limits and shutdowns."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import suppress

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows
from tests.support.steps import Service
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

TOPICS = ["async", pytest.param("sync", marks=pytest.mark.extended)]


@pytest.mark.parametrize("topic", TOPICS)
def test_progress_restarts_the_time_limits(engine: Engine, make_queue: MakeQueue, topic: str) -> None:
    queue = make_queue(engine, attempt_timeout="2s", max_execution_timeout="2s", max_attempts=1)
    queue.register("sync", lambda claim: [claim.step(str(number), time.sleep, 0.3) for number in range(8)])

    @queue.handler("async")
    async def handle(claim: Claim) -> None:
        for number in range(8):
            await claim.astep(str(number), asyncio.sleep, 0.3)

    (job_id,) = add_jobs(engine, Job(topic))
    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["state"] == "done"


@pytest.mark.extended
@pytest.mark.parametrize("topic", TOPICS)
def test_time_limit_is_not_a_failure_of_the_step(engine: Engine, make_queue: MakeQueue, topic: str) -> None:
    queue, service = make_queue(engine, attempt_timeout="500ms", max_attempts=1), Service()

    def hang(claim: Claim) -> None:
        with suppress(brooq.Interruption):
            claim.wait(WAIT_TIMEOUT)
        raise ConnectionError  # as some libraries do

    async def ahang() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(WAIT_TIMEOUT)
        raise ConnectionError

    @queue.handler("sync")
    def handle(claim: Claim) -> None:
        with suppress(Exception):
            claim.step("ship", hang, claim)
        service.call("refund")

    @queue.handler("async")
    async def ahandle(claim: Claim) -> None:
        with suppress(Exception):
            await claim.astep("ship", ahang)
        service.call("refund")

    (job_id,) = add_jobs(engine, Job(topic))
    queue.start()

    eventually(all_settled(engine))
    assert job_row(engine, job_id)["last_error"].startswith("AttemptTimeout")
    assert (count_rows(engine, "brooq_step"), service.calls) == (0, {})


@pytest.mark.parametrize("topic", TOPICS)
def test_shutdown_hands_the_job_over_after_its_running_steps(
    engine: Engine, make_queue: MakeQueue, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    queue, service, started = make_queue(engine, shutdown_grace="1h"), Service(), threading.Event()

    def outer() -> None:
        started.set()
        eventually(lambda: "is stopping" in caplog.text)
        time.sleep(0.3)  # so that the other branch is refused first
        service.step("inner")

    async def other_branch() -> None:
        await asyncio.to_thread(eventually, lambda: "is stopping" in caplog.text)
        await service.astep("refused")

    @queue.handler("sync")
    def handle(claim: Claim) -> None:
        claim.step("outer", outer)
        with suppress(BaseException):
            service.step("refused")

    @queue.handler("async")
    async def ahandle(claim: Claim) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(claim.astep("outer", outer))
            group.create_task(claim.asleep("nap", "1d"))
            group.create_task(other_branch())

    caplog.set_level("INFO", "sqlalchemy_brooq.worker")
    (job_id,) = add_jobs(engine, Job(topic))
    enqueued = job_row(engine, job_id)
    queue.start()
    assert started.wait(WAIT_TIMEOUT)
    queue.stop()

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["last_error"]) == ("pending", 0, None)
    assert row["available_at"] == enqueued["available_at"]
    assert service.calls == {"inner": 1}
    assert count_rows(engine, "brooq_step WHERE name IN ('inner', 'outer')") == 2
