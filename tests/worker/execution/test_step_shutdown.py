"""A stopping worker starts only the steps that it expects to finish."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq import Claim, Job
from tests.support.queues import MakeQueue, add_jobs
from tests.support.waiting import WAIT_TIMEOUT, job_row

pytestmark = pytest.mark.extended


GRACE = 1.0


@pytest.mark.parametrize("topic", ["sync", "async", "raise"])
def test_job_is_released_between_steps(engine: Engine, make_queue: MakeQueue, topic: str) -> None:
    queue, slow_step_ended = make_queue(engine, shutdown_grace=f"{GRACE}s"), threading.Event()
    cut_off: set[int] = set()

    def call(claim: Claim, number: int) -> None:
        cut_off.add(number)
        claim.wait(GRACE if number == 0 else 0.2)
        cut_off.remove(number)
        slow_step_ended.set()

    def handle(claim: Claim) -> None:
        for number in itertools.count():
            claim.step(f"call {number}", call, claim, number)

    @queue.handler("async")
    async def ahandle(claim: Claim) -> None:
        for number in itertools.count():
            await claim.astep(f"call {number}", asyncio.to_thread, call, claim, number)

    queue.handler("sync")(handle)
    queue.handler("raise", interrupt="raise")(handle)
    (job_id,) = add_jobs(engine, Job(topic))
    queue.start()
    assert slow_step_ended.wait(WAIT_TIMEOUT)
    queue.stop()

    row = job_row(engine, job_id)
    assert (row["state"], row["last_error"], cut_off) == ("pending", None, set())


def test_steps_that_fit_into_the_grace_period_still_run(engine: Engine, make_queue: MakeQueue) -> None:
    queue, started = make_queue(engine, shutdown_grace="1m"), threading.Event()

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        started.set()
        for number in range(5):
            claim.step(f"call {number}", time.sleep, 0.05)

    (job_id,) = add_jobs(engine, Job("t"))
    queue.start()
    assert started.wait(WAIT_TIMEOUT)
    queue.stop()

    assert job_row(engine, job_id)["state"] == "done"


def test_shutdown_does_not_release_a_step_that_runs_in_a_thread(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.worker.INTERRUPT_TIMEOUT", 0.3)
    queue, started, finish = make_queue(engine, shutdown_grace=0), threading.Event(), threading.Event()

    def block() -> None:
        started.set()
        finish.wait(WAIT_TIMEOUT)

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        await claim.astep("block", block)

    (job_id,) = add_jobs(engine, Job("t"))
    queue.start()
    assert started.wait(WAIT_TIMEOUT)
    report = queue.stop()
    finish.set()

    assert report is not None
    assert (report.abandoned, job_row(engine, job_id)["state"]) == (1, "processing")
