"""Messages beside other waits, with async drivers, after crashes, and when misused."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import URL, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job, testing
from sqlalchemy_brooq.testing import advance, crash_everywhere, drain, run_job
from tests.support.faults import lose_lease
from tests.support.messages import HOUR, add, outcomes
from tests.support.queues import MakeQueue

pytestmark = pytest.mark.extended


def test_misuse_is_dead_at_once(session: Session, queue: brooq.Queue) -> None:
    async def blocking(claim: Claim) -> None:
        claim.receive("m", timeout="1s")

    cases: dict[str, Any] = {
        "used twice": lambda claim: [claim.receive("m", timeout="1s") for _ in range(2)],
        "message name": lambda claim: claim.receive("", timeout="1s"),
        "has no unit": lambda claim: claim.receive("m", timeout=30),
        "claim.areceive": blocking,
        "transactional": lambda claim, session: claim.receive("m", timeout="1s"),
    }
    for number, (message, handler) in enumerate(cases.items()):
        queue.register(f"t{number}", handler, transactional=message == "transactional")
        job = add(session, f"t{number}")
        brooq.send(session, job.id, "m")
        record = run_job(session, queue, job)
        assert (record.outcome, message in str(record.error)) == ("dead", True), record


def test_names_are_separate_from_steps_and_sleeps(session: Session, queue: brooq.Queue) -> None:
    @queue.handler("t", keep_result=True)
    def handle(claim: Claim) -> Any:
        values = [claim.step("a", str, "step"), claim.receive("a", timeout="1h"), claim.receive("b", timeout="1h")]
        claim.sleep("b", "2h")
        return values

    job = add(session, "t")
    for name in "ab":
        assert [record.delay for record in drain(session, queue)] == [HOUR]
        brooq.send(session, job.id, name, name)
    assert [record.delay for record in drain(session, queue)] == [2 * HOUR]
    advance(session, "2h")
    drain(session, queue)
    assert job.result == ["step", "a", "b"]


def test_late_message_wins_until_the_timeout_is_recorded(session: Session, queue: brooq.Queue) -> None:
    job = add(session, "receiver")
    drain(session, queue)
    advance(session, "1d")
    assert brooq.send(session, job.id, "m", 1)
    assert (outcomes(session, queue), job.result) == (["done"], [1])


def test_caught_timeout_is_final_until_a_restart(session: Session, queue: brooq.Queue) -> None:
    @queue.handler("t", max_attempts=2, keep_result=True)
    def handle(claim: Claim) -> Any:
        first = claim.receive("first", timeout="1h")
        try:
            return first + claim.receive("second", timeout=0)
        except TimeoutError as error:
            raise OSError("could not escalate") from error

    job = add(session, "t")
    brooq.send(session, job.id, "first", 1)
    assert outcomes(session, queue) == ["failed"]
    assert not brooq.send(session, job.id, "second", 2)
    advance(session, "1m")
    assert outcomes(session, queue) == ["dead"]

    replay = brooq.replay(session, job.id, restart=True).id
    assert outcomes(session, queue) == ["requeued"]
    assert [brooq.send(session, replay, name, 5) for name in ("first", "second")] == [True, True]
    drain(session, queue)
    assert session.get_one(Job, replay).result == 10


def fail() -> None:
    raise OSError


def snooze() -> None:
    raise brooq.Snooze("1h")


@pytest.mark.parametrize("end_attempt", [fail, snooze])
def test_task_cannot_replace_a_wait_with_another_delay(
    session: Session, queue: brooq.Queue, end_attempt: Callable[[], None]
) -> None:
    @queue.handler("t", backoff=["1h"])
    def handle(claim: Claim) -> None:
        try:
            claim.receive("m", timeout="1h")
        except brooq.Suspended:
            end_attempt()

    job = add(session, "t")
    drain(session, queue)
    brooq.send(session, job.id, "m")
    assert outcomes(session, queue) == ["done"]


def test_message_ends_no_other_wait(session: Session, queue: brooq.Queue) -> None:
    queue.register("sleeper", lambda claim: (claim.sleep("m", "1h"), claim.receive("m", timeout=0)))
    delayed = add(session, "receiver", delay="1h")
    jobs = [delayed, add(session, "receiver", depends_on=[delayed]), add(session, "sleeper")]
    drain(session, queue)
    assert all(brooq.send(session, job.id, "m") for job in jobs)

    assert outcomes(session, queue) == []
    advance(session, "1h")
    assert outcomes(session, queue) == ["done"] * 3


@pytest.mark.parametrize("style", ["gather", "return_exceptions", "group"])
def test_concurrent_waits(session: Session, queue: brooq.Queue, style: str) -> None:
    calls: list[str] = []

    async def slow() -> None:
        calls.append("slow")
        await asyncio.sleep(0.05)

    @queue.handler("t")
    async def handle(claim: Claim) -> None:
        async def receive(name: str, hours: int) -> None:
            await claim.astep(name, calls.append, await claim.areceive(name, timeout=hours * HOUR))

        branches = [receive("a", 1), receive("b", 3), claim.asleep("nap", "2h"), claim.astep("slow", slow)]
        if style == "group":
            async with asyncio.TaskGroup() as group:
                for branch in branches:
                    group.create_task(branch)
        else:
            await asyncio.gather(*branches, return_exceptions=style != "gather")

    job = add(session, "t")
    assert [record.delay for record in drain(session, queue)] == [HOUR]
    for name, delay in (("b", HOUR), ("a", 2 * HOUR)):
        brooq.send(session, job.id, name, name)
        assert [record.delay for record in drain(session, queue)] == [delay]
        assert calls[-1] == name
    advance(session, "2h")
    assert (outcomes(session, queue), calls) == (["done"], ["slow", "b", "a"])


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_async_drivers(database_url: URL, make_queue: MakeQueue, driver: str) -> None:
    queue = make_queue(create_async_engine(database_url.set(drivername=f"postgresql+{driver}")))

    @queue.task
    async def wait() -> Any:
        return await brooq.current_claim().areceive("m", timeout="1h")

    async def main() -> None:
        async with testing.arolled_back(queue) as session:
            session.add_all(jobs := [wait.job(), wait.job()])
            await testing.adrain(session, queue)
            assert await brooq.asend(session, jobs[0].id, "m", {"a": 1})
            assert not await brooq.asend(await session.connection(), jobs[0].id, "m")
            await testing.adrain(session, queue)
            await testing.aadvance(session, "1h")
            await testing.adrain(session, queue)
            assert [(job.state, job.result) for job in jobs] == [("done", {"a": 1}), ("dead", None)]

    asyncio.run(main())


@pytest.mark.parametrize("is_sent", [True, False])
def test_crash_everywhere(session: Session, queue: brooq.Queue, is_sent: bool) -> None:
    seen: set[str] = set()

    @queue.handler("t")
    def handle(claim: Claim) -> None:
        try:
            seen.add(claim.receive("m", timeout="1d"))
        except TimeoutError:
            seen.add("timed out")

    job = add(session, "t")
    if is_sent:
        brooq.send(session, job.id, "m", "sent")
    lock_timeout = session.scalar(text("SHOW lock_timeout"))

    report = crash_everywhere(handle, session, queue, job, side_effects=seen)

    assert seen == {"sent" if is_sent else "timed out"}
    assert ("(storing a timeout)" in [place.statement for place in report.places]) is not is_sent
    drain(session, queue)
    advance(session, "1d")
    drain(session, queue)
    assert (job.state, session.scalar(text("SHOW lock_timeout"))) == ("done", lock_timeout)


def test_lost_lease_records_no_timeout(session: Session, queue: brooq.Queue) -> None:
    job = add(session, "receiver")
    drain(session, queue)
    advance(session, "1d")
    with lose_lease():
        assert run_job(session, queue, job).outcome == "lost"
    assert brooq.send(session, job.id, "m")
