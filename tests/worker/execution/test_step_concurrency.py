"""Concurrent steps: which ending wins, what is stored, and what they cost."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job, StepFailed
from sqlalchemy_brooq.testing import arolled_back, arun_job, run_job
from tests.support.engines import make_async_engine
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.recording import capture_statements
from tests.support.steps import Declined, Service, finish, replay, soon, throw
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

if TYPE_CHECKING:
    from decimal import Decimal

pytestmark = pytest.mark.extended


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine, max_attempts=3)


@pytest.mark.parametrize(("count", "outcome"), [(1, "failed"), (2, "canceled"), (3, "dead")])
def test_mistake_wins_over_cancel_retry_and_wait(
    session: Session, queue: brooq.Queue, caplog: pytest.LogCaptureFixture, count: int, outcome: str
) -> None:
    async def end(number: int) -> object:
        await asyncio.sleep(0.03 * number)
        return object() if number == 2 else throw([Declined(), brooq.CancelJob()][number])

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        await asyncio.gather(claim.asleep("nap", "1d"), *(claim.astep(str(n), end, n) for n in range(count)))

    assert run_job(session, queue, Job("t")).outcome == outcome
    assert sum(isinstance(record.exc_info[1], Declined) for record in caplog.records if record.exc_info) == 1


@pytest.mark.parametrize("catches", [False, True])
def test_steps_finish_after_the_task_has_ended(session: Session, queue: brooq.Queue, catches: bool) -> None:
    service = Service("a", error=brooq.FailJob)

    async def branch() -> None:
        await service.astep("b", soon())
        await service.astep("after b")

    async def fail_late() -> None:
        await soon().wait()
        raise Declined

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        with suppress(*[StepFailed] * catches):
            await asyncio.gather(service.astep("a"), branch(), claim.astep("c", fail_late))

    job = Job("t")
    assert run_job(session, queue, job).outcome == ("done" if catches else "dead")
    assert service.calls == {"a": 1, "b": 1}
    if not catches:
        service.failing.clear()
        run_job(session, queue, replay(session, job))
        assert (service.calls["a"], service.calls["b"]) == (2, 1)


def test_replay_repeats_a_failure_whose_neighbour_was_retried_later(session: Session, queue: brooq.Queue) -> None:
    final, retried = Service("a", error=brooq.FailJob), Service("b")

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        await final.astep("first")
        for result in await asyncio.gather(final.astep("a"), retried.astep("b"), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    assert run_job(session, queue, job := Job("t")).outcome == "failed"
    retried.failing.clear()
    assert run_job(session, queue, job).outcome == "dead"
    final.failing.clear()
    assert finish(session, queue, replay(session, job)) == ["done"]


def test_concurrent_steps_of_the_last_attempt_all_fail_for_good(session: Session, queue: brooq.Queue) -> None:
    service = Service("a", "b")

    async def slow() -> None:
        await soon().wait()
        service.call("b")

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        await asyncio.gather(service.astep("a"), claim.astep("b", slow), return_exceptions=True)

    assert finish(session, queue, Job("t")) == ["failed", "failed", "done"]
    assert service.calls == {"a": 3, "b": 3}


def test_refund_counts_although_another_branch_has_ended_the_task(session: Session, queue: brooq.Queue) -> None:
    service = Service("ship 0", "ship 1", error=brooq.FailJob)

    async def fulfil(number: int, both_refunding: asyncio.Barrier) -> None:
        async def refund() -> None:
            await both_refunding.wait()
            await asyncio.sleep(0.2 * number)

        try:
            await service.astep(f"ship {number}")
        except StepFailed:
            await brooq.current_claim().astep(f"refund {number}", refund)
            raise

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        barrier = asyncio.Barrier(2)
        await asyncio.gather(fulfil(0, barrier), fulfil(1, barrier))

    finish(session, queue, job := Job("t"))
    service.failing.clear()
    finish(session, queue, replay(session, job))

    assert service.calls == {"ship 0": 1, "ship 1": 1}


def test_failed_nested_step_frees_its_semaphore_for_other_steps(session: Session, queue: brooq.Queue) -> None:
    service = Service("a")

    async def outer(semaphore: asyncio.Semaphore, name: str) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT), semaphore:
            await service.astep(name)

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        semaphore = asyncio.Semaphore()
        await asyncio.gather(*(claim.astep(f"outer {name}", outer, semaphore, name) for name in "ab"))

    assert run_job(session, queue, Job("t")).outcome == "failed"
    assert service.calls == {"a": 1, "b": 1}


def test_task_that_never_gets_the_exception_is_canceled(
    session: Session, queue: brooq.Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.execution.steps._UNWIND_TIMEOUT", 0.05)
    service = Service("a")

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        consumer = asyncio.gather(service.astep("a"), return_exceptions=True)
        await asyncio.sleep(WAIT_TIMEOUT)  # like Queue.join()
        service.call("timed out")
        await consumer

    assert run_job(session, queue, Job("t")).error == "Declined: expired"
    assert service.calls == {"a": 1}


def test_steps_in_threads_finish_before_a_retry(session: Session, queue: brooq.Queue) -> None:
    service = Service("a")

    def slow() -> None:
        service.call("b")
        time.sleep(0.2)

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        if claim.attempt > 1:
            claim.step("b", slow)
            return
        pool.submit(contextvars.copy_context().run, lambda: claim.step("b", slow))
        eventually(lambda: service.calls)
        service.step("a")

    with ThreadPoolExecutor() as pool:
        assert finish(session, queue, Job("t")) == ["failed", "done"]
    assert service.calls == {"a": 1, "b": 1}


def test_time_limit_cancels_a_step_that_the_task_has_left_behind(engine: Engine, make_queue: MakeQueue) -> None:
    queue, canceled = make_queue(engine, attempt_timeout="1s"), []
    started = asyncio.Event()

    async def fail() -> None:
        await started.wait()  # after the failure, the other step would not start
        raise brooq.FailJob

    async def hang() -> None:
        started.set()
        try:
            await asyncio.sleep(WAIT_TIMEOUT)
        finally:
            canceled.append(True)

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        await asyncio.gather(claim.astep("a", fail), claim.astep("b", hang))

    add_jobs(engine, Job("t"))
    queue.start()

    eventually(all_settled(engine))
    eventually(lambda: canceled, timeout=WAIT_TIMEOUT / 2)


def test_concurrent_steps_and_waits_read_the_stored_rows_once(engine: Engine, queue: brooq.Queue) -> None:
    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        steps = [claim.astep(str(number), int) for number in range(30)]
        waits = [claim.areceive(str(number), timeout="-1s") for number in range(30)]
        await asyncio.gather(*steps, *waits, return_exceptions=True)

    add_jobs(engine, Job("t"))
    with capture_statements(engine) as statements, queue:
        eventually(all_settled(engine))

    assert sum(sql.startswith("SELECT brooq_step.name") for sql in statements) == 1
    assert sum(sql.startswith("SELECT brooq_message.name") and sql.count("%(") == 1 for sql in statements) == 1


def test_unresolved_annotation_keeps_no_data_alive(session: Session, queue: brooq.Queue) -> None:
    references: list[weakref.ref[Service]] = []

    def price() -> Decimal | None:
        return None

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        data = Service()
        references.append(weakref.ref(data))
        claim.step("a", price)

    run_job(session, queue, Job("t"))
    gc.collect()

    assert references[0]() is None


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_sync_step_runs_in_a_thread_under_the_test_helpers(
    database_url: URL, make_queue: MakeQueue, driver: str
) -> None:
    queue = make_queue(make_async_engine(database_url.set(drivername=f"postgresql+{driver}")))

    def outer(claim: Claim) -> Any:
        return claim.step("inner", asyncio.run, asyncio.sleep(0, 7))

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        assert await claim.astep("outer", outer, claim) == 7

    async def main() -> None:
        async with arolled_back(queue) as session:
            assert (await arun_job(session, queue, Job("t"))).outcome == "done"

    asyncio.run(main())


def test_shutdown_does_not_release_a_step_that_runs_in_a_thread(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.worker.INTERRUPT_TIMEOUT", 0.3)
    queue, started, release = make_queue(engine, shutdown_grace=0), threading.Event(), threading.Event()

    def block() -> None:
        started.set()
        release.wait(WAIT_TIMEOUT)

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        await claim.astep("block", block)

    (job_id,) = add_jobs(engine, Job("t"))
    queue.start()
    assert started.wait(WAIT_TIMEOUT)
    report = queue.stop()
    release.set()

    assert report is not None
    assert (report.abandoned, job_row(engine, job_id)["state"]) == (1, "processing")
