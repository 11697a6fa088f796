"""Durable steps and sleeps, which a retry or a replay does not repeat."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from signal import SIGKILL
from typing import Any
from uuid import UUID, uuid4

import pytest
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job, testing
from sqlalchemy_brooq.testing import advance, crash_everywhere, drain, interrupt, run_job
from sqlalchemy_brooq.worker.execution.steprecords import SAVE_STEP
from tests.support.commands import render_url
from tests.support.faults import crash_before_settle, lose_lease
from tests.support.queues import SHORT_LEASE, MakeQueue, count_rows
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine, max_attempts=1)


def test_retry_gets_stored_json(session: Session, queue: brooq.Queue) -> None:
    calls: list[str] = []
    results: list[Any] = []

    @queue.handler("t", max_attempts=2)
    def handle(claim: Claim) -> None:
        results.append([claim.step("a", calls.append, "a"), claim.step("b", dict, name=(1, 2), function=uuid4())])
        claim.step("c", lambda: 1 / (claim.attempt - 1))

    job = Job("t")
    assert [run_job(session, queue, job).outcome for _ in range(2)] == ["failed", "done"]
    assert results == [[None, {"name": [1, 2], "function": str(results[0][1]["function"])}]] * 2
    assert calls == ["a"]
    run_job(session, queue, brooq.replay(session, job.id).id)
    assert calls == ["a", "a"]


@pytest.mark.extended
def test_misuse(session: Session, queue: brooq.Queue) -> None:
    async def blocking(claim: Claim) -> None:
        claim.step("a", int)

    cases: dict[str, Any] = {
        "used twice": lambda claim: (claim.step("a", int), claim.sleep("a", "1s")),
        "step name": lambda claim: claim.step("", int),
        "PayloadError": lambda claim: claim.step("a", object),
        "ValueError": lambda claim: claim.sleep("a", "soon"),
        "is async": lambda claim: claim.step("a", asyncio.sleep, 0),
        "block the event loop": blocking,
        "transactional": lambda claim, session: claim.sleep("a", "1s"),
    }
    for number, (message, handler) in enumerate(cases.items()):
        queue.register(f"t{number}", handler, transactional=message == "transactional")
        assert message in str(run_job(session, queue, Job(f"t{number}")).error)


def test_lost_lease_records_no_step(session: Session, queue: brooq.Queue) -> None:
    calls: list[str] = []
    queue.register("t", lambda claim: [claim.step(name, calls.append, name) for name in "ab"])
    with lose_lease():
        assert run_job(session, queue, Job("t")).outcome == "lost"

    assert session.scalar(text("SELECT count(*) FROM brooq_step")) == 0
    assert calls == ["a"]


def test_sleep_survives_crash_before_outcome(
    session: Session, queue: brooq.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    durations = iter(["1d", "2d", timedelta(days=-1)])  # as if computed from a deadline
    queue.register("t", lambda claim: claim.sleep("nap", next(durations)))
    job = Job("t")
    with crash_before_settle():
        run_job(session, queue, job)
    advance(session, "10h")

    assert [record.delay for record in drain(session, queue)] == [timedelta(hours=14)]
    assert (job.state, job.attempts - job.requeues, job.last_error) == ("pending", 0, None)
    advance(session, "13h")
    assert drain(session, queue) == []
    advance(session, "1h")
    assert [record.outcome for record in drain(session, queue)] == ["done"]
    assert "raised" not in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize(
    "style",
    [
        "gather",
        pytest.param("return_exceptions", marks=pytest.mark.extended),
        pytest.param("group", marks=pytest.mark.extended),
    ],
)
def test_sleeps_beside_a_step(session: Session, queue: brooq.Queue, style: str) -> None:
    calls = []

    async def slow() -> None:
        calls.append("slow")
        await asyncio.sleep(0.05)

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        nested = claim.astep("outer", claim.asleep, "short", "1h")
        branches = [claim.astep("slow", slow), claim.asleep("long", "3h"), nested]
        if style == "group":
            async with asyncio.TaskGroup() as group:
                for branch in branches:
                    group.create_task(branch)
        else:
            await asyncio.gather(*branches, return_exceptions=style != "gather")

    session.add(Job("t"))
    for hours in (1, 2):
        assert [record.delay for record in drain(session, queue)] == [timedelta(hours=hours)]
        advance(session, f"{hours}h")
    assert [record.outcome for record in drain(session, queue)] == ["done"]
    assert calls == ["slow"]


def test_replay_continues_until_it_restarts(session: Session, queue: brooq.Queue) -> None:
    keys: list[UUID] = []
    seen, is_broken = [], [True]

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        claim.step("charge", keys.append, claim.original_id)
        seen.append(claim.original_id)
        if is_broken:
            raise OSError

    def replay(job_id: UUID, **options: Any) -> UUID:
        return run_job(session, queue, brooq.replay(session, job_id, **options).id).job_id

    first = run_job(session, queue, Job("t")).job_id
    restarted = replay(replay(replay(first)), restart=True)
    is_broken.clear()
    after_success = replay(replay(restarted))

    assert keys == [first, restarted, after_success]
    assert seen == [first] * 3 + [restarted] * 2 + [after_success]


def test_replay_keeps_errors_messages_timeouts_and_the_end_of_sleeps(session: Session, queue: brooq.Queue) -> None:
    calls: list[str] = []

    @queue.handler("t", keep_result=True, retry_on=OSError)
    def handle(claim: Claim) -> Any:
        paid = claim.receive("paid", timeout=0)
        with suppress(brooq.StepFailed):
            claim.step("fail", lambda: calls.append("fail") or int("x"))  # type: ignore[func-returns-value]
        with suppress(TimeoutError):
            claim.receive("review", timeout=0)
        claim.sleep("nap", "3h")
        return paid, claim.receive("unread", timeout=0)

    session.add(job := Job("t"))
    for name in ("paid", "unread"):
        brooq.send(session, job.id, name, name)
    drain(session, queue)
    advance(session, "1h")
    brooq.cancel(session, job.id)
    copy = session.get_one(Job, brooq.replay(session, job.id).id)
    session.execute(text("DELETE FROM brooq_message WHERE job_id = :id"), {"id": job.id})

    assert [brooq.send(session, copy.id, name) for name in ("paid", "review", "unread")] == [False] * 3
    advance(session, "119m")
    assert drain(session, queue) == []
    advance(session, "1m")
    drain(session, queue)
    assert (copy.result, calls) == (["paid", "unread"], ["fail"])


@pytest.mark.extended
@pytest.mark.parametrize(
    "style",
    [
        "group",
        pytest.param("gather", marks=pytest.mark.extended),
        pytest.param("after a step", marks=pytest.mark.extended),
        pytest.param("as a cause", marks=pytest.mark.extended),
    ],
)
def test_concurrent_fatal_waits_start_again(session: Session, queue: brooq.Queue, style: str) -> None:
    names = ["a", "it's \\ b"]

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        with suppress(TimeoutError):
            await claim.areceive("handled", timeout=0)
        await claim.astep("next", int)
        waits = [claim.areceive(name, timeout=0) for name in names]
        try:
            if style != "group":
                await asyncio.gather(*waits)
        except TimeoutError as error:
            if style == "after a step":
                await claim.astep("notify", int)
            if style == "as a cause":
                raise RuntimeError("not approved") from error
            raise
        async with asyncio.TaskGroup() as group:
            for wait in waits:
                group.create_task(wait)

    job = Job("t")
    assert run_job(session, queue, job).outcome == "dead"
    brooq.replay(session, job.id)
    assert not brooq.send(session, job.id, "handled")
    assert [brooq.send(session, job.id, name) for name in names] == [style != "after a step"] * 2


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_concurrent_steps_are_matched_by_name(database_url: URL, make_queue: MakeQueue, driver: str) -> None:
    queue = make_queue(create_async_engine(database_url.set(drivername=f"postgresql+{driver}")))
    calls, results = [], []

    async def work(name: str) -> str:
        calls.append(name)
        return name

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        names = "abc" if claim.attempt == 1 else "cba"
        results.append("".join(await asyncio.gather(*(claim.astep(name, work, name) for name in names))))

    async def main() -> None:
        async with testing.arolled_back(queue) as session:
            with crash_before_settle():
                await testing.arun_job(session, queue, Job("t"))
            await testing.aadvance(session, "1h")
            await testing.adrain(session, queue)
            assert (results, sorted(calls)) == (["abc", "cba"], ["a", "b", "c"])
            await testing.acrash_everywhere(handle, session, queue, Job("t"))

    asyncio.run(main())


@pytest.mark.extended
def test_branches_after_a_sleep_start_with_it(session: Session, queue: brooq.Queue) -> None:
    calls: list[str] = []

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        await asyncio.gather(claim.asleep("a", "1h"), claim.asleep("b", "2h"), claim.astep("c", calls.append, "c"))

    session.add(Job("t"))
    drain(session, queue)
    assert calls == ["c"]
    advance(session, "2h")
    assert [record.outcome for record in drain(session, queue)] == ["done"]


@pytest.mark.extended
def test_sleeping_job_holds_its_key_and_children_and_can_expire(session: Session, queue: brooq.Queue) -> None:
    queue.register("t", lambda claim: claim.payload and claim.sleep("nap", "1d"), fifo=True)
    sleeper = Job("t", True, concurrency_key="a")
    waiting = [Job("t", concurrency_key="a"), Job("t", concurrency_key="b", depends_on=[sleeper])]
    expiring = Job("t", True, concurrency_key="c", expires="1h")
    session.add_all([sleeper, *waiting, expiring])

    assert [record.outcome for record in drain(session, queue)] == ["requeued"] * 2
    advance(session, "1d")
    drain(session, queue)
    assert [job.state for job in (sleeper, *waiting, expiring)] == ["done", "done", "done", "canceled"]


@pytest.mark.extended
def test_crash_everywhere_follows_sleeps(session: Session, queue: brooq.Queue) -> None:
    sent: list[str] = []

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        claim.step("token", uuid4)
        claim.sleep("nap", "1d")
        claim.step("mail", sent.append, "mail")

    report = crash_everywhere(handle, session, queue, Job("t"), side_effects=sent, check=False)

    assert [bool(place.differences) for place in report.places] == [False] * 5 + [True, False]
    assert report.places[5].statement == "(storing a step)"


@pytest.mark.parametrize("wakeup", ["listen", pytest.param("poll", marks=pytest.mark.extended)])
def test_steps_need_no_pooled_connection(engine: Engine, make_queue: MakeQueue, wakeup: str) -> None:
    small = create_engine(engine.url, pool_size=1, max_overflow=0, pool_timeout=1)
    queue = make_queue(small, max_attempts=1, wakeup=wakeup)

    @queue.task(interrupt="raise")
    def work() -> Any:
        with small.connect():
            brooq.current_claim().sleep("nap", "10ms")
            return brooq.current_claim().step("a", int, "7")

    job_id = queue.enqueue(work.job()).id
    with queue:
        assert make_queue(engine).result(job_id) == 7
    small.dispose()


def test_locked_job_delays_step_but_not_the_loop(engine: Engine, queue: brooq.Queue) -> None:
    tries: list[bool] = []
    event.listen(engine, "after_execute", lambda _c, statement, _m, _p, _o, _r: tries.append(statement is SAVE_STEP))

    @queue.task
    async def work() -> Any:
        with engine.begin() as connection:
            connection.execute(text("SELECT FROM job FOR NO KEY UPDATE"))
            step = asyncio.create_task(brooq.current_claim().astep("a", int, "7"))
            while sum(tries) < 2 and not step.done():
                await asyncio.sleep(0.01)
            assert count_rows(engine, "brooq_step") == 0
        return await step

    queue.start()
    assert queue.result(queue.enqueue(work.job()).id) == 7


@pytest.mark.extended
def test_lost_connection_repeats_no_step(engine: Engine, queue: brooq.Queue) -> None:
    calls: list[str] = []

    @event.listens_for(engine, "after_execute", named=True)
    def lose_response(conn: Any, clauseelement: Any, **_: Any) -> None:
        if clauseelement is SAVE_STEP and "lost" not in calls:
            calls.append("lost")
            conn.execute(text("SELECT pg_terminate_backend(pg_backend_pid())"))

    queue.register("t", lambda claim: claim.step("a", calls.append, "a"))
    queue.start()
    queue.result(queue.enqueue(Job("t")).id)

    assert calls == ["a", "lost"]


@pytest.mark.extended
def test_tight_loop_of_steps_keeps_its_lease(engine: Engine, make_queue: MakeQueue) -> None:
    with engine.begin() as connection:  # a slow disk: the job is nearly always locked
        connection.execute(text("ALTER TABLE brooq_step ADD CHECK (pg_sleep(0.2) IS NOT NULL)"))
    queue = make_queue(engine, lease=SHORT_LEASE)

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        end = time.monotonic() + 1.5 * SHORT_LEASE.total_seconds()
        while claim.attempt == 1 and time.monotonic() < end:
            claim.step(str(uuid4()), int)

    job_id = queue.enqueue(Job("t")).id
    queue.start()
    queue.result(job_id)

    assert job_row(engine, job_id)["attempts"] == 1


KILLED_WORKER = """
import os, sys, sqlalchemy, sqlalchemy_brooq as brooq
queue = brooq.Queue(sqlalchemy.create_engine(sys.argv[1]))

@queue.handler("t")
def handle(claim):
    claim.step("a", str, "first")
    try:
        claim.sleep("nap", "1d")
    finally:
        os.kill(os.getpid(), 9)

queue.run()
"""


@pytest.mark.extended
def test_step_and_sleep_survive_sigkill(engine: Engine, queue: brooq.Queue) -> None:
    seen = []

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        seen.append(claim.step("a", str, "second"))
        claim.sleep("nap", "1d")

    job_id = queue.enqueue(Job("t")).id
    command = [sys.executable, "-c", KILLED_WORKER, render_url(engine.url)]
    assert subprocess.run(command, check=False, timeout=WAIT_TIMEOUT).returncode == -SIGKILL
    with engine.begin() as connection:
        advance(connection, "10h")
    queue.start()
    eventually(lambda: seen and job_row(engine, job_id)["state"] == "pending")

    row = job_row(engine, job_id)
    assert timedelta(hours=13) < row["available_at"] - row["updated_at"] < timedelta(hours=14)
    assert seen == ["first"]


@pytest.mark.extended
@pytest.mark.parametrize("winner", ["approved", "rejected"])
def test_task_sees_the_first_of_two_messages(engine: Engine, make_queue: MakeQueue, winner: str) -> None:
    queue = make_queue(engine)

    @queue.handler("t", keep_result=True)
    async def handle(claim: Claim) -> Any:
        waits = [asyncio.create_task(claim.areceive(name, timeout="3d")) for name in ("approved", "rejected")]
        await asyncio.sleep(0)
        for thread in threading.enumerate():
            if thread.name == "brooq-blocking":
                thread.join()  # so that both lookups end in the same iteration of the loop
        (first,), (other,) = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        other.cancel()
        return await claim.astep("act", str, first.result())

    with queue.begin() as session:
        job_id = brooq.enqueue(session, Job("t")).id
        brooq.send(session, job_id, winner, winner)
    queue.start()
    assert queue.result(job_id) == winner


@pytest.mark.extended
def test_logs_hide_the_arguments_of_a_partial(
    session: Session, queue: brooq.Queue, caplog: pytest.LogCaptureFixture
) -> None:
    def send(claim: Claim, api_key: str) -> None:
        claim.check()

    queue.register("t", partial(send, api_key="hunter2"))
    with interrupt(brooq.AttemptTimeout):
        run_job(session, queue, Job("t"))

    assert ".send, such as attempt_timeout=" in caplog.text
    assert "hunter2" not in caplog.text


def test_progress_renews_the_requeues(session: Session, queue: brooq.Queue) -> None:
    steps: list[int] = []
    queue.register("t", lambda claim: [claim.step(str(number), int) for number in steps], max_requeues=1)
    job, states = Job("t"), []

    for is_progress in (True, True, True, False):
        steps += [len(steps)] * is_progress
        with crash_before_settle():
            run_job(session, queue, job)
        advance(session, "1h")
        drain(session, queue, topics=[])
        states.append((job.state, job.attempts, job.requeues))
    assert states == [("pending", 1, 1)] * 3 + [("dead", 2, 1)]
