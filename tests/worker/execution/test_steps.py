"""Durable steps and sleeps, which a retry or a replay does not repeat."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import advance, drain, run_job
from tests.support.faults import crash_before_settle, lose_lease
from tests.support.queues import MakeQueue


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
