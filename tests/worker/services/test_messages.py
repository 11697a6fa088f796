"""`Claim.receive` and `brooq.send`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import URL, Engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, scoped_session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job, testing
from sqlalchemy_brooq.testing import advance, crash_everywhere, drain, run_job
from sqlalchemy_brooq.worker.services import messages
from tests.support.catalogs import run_sql
from tests.support.faults import crash_before_settle, lose_lease
from tests.support.graphs import resolve, statuses
from tests.support.messages import HOUR, add, outcomes, send
from tests.support.queues import MakeQueue, count_rows
from tests.support.rows import insert_jobs

SUSPENDED = {"available_at": "now() + interval '1 day'", "receiving": """'["m"]'::jsonb"""}


@pytest.mark.parametrize("value", [{"a": [1e23, "ü"]}, pytest.param(None, marks=pytest.mark.extended)])
def test_first_message_is_delivered(session: Session, queue: brooq.Queue, value: Any) -> None:
    early, late = add(session, "receiver"), add(session, "receiver")
    assert [brooq.send(session, early.id, "m", each) for each in (value, "second")] == [True, False]
    assert outcomes(session, queue) == ["done", "requeued"]
    assert (late.state, late.attempts, late.last_error, late.receiving) == ("pending", 0, None, ["m"])

    assert brooq.send(scoped_session(lambda: session), str(late.id), "other")  # type: ignore[arg-type]
    assert outcomes(session, queue) == []
    assert brooq.send(session.connection(), late.id, "m", value)
    assert outcomes(session, queue) == ["done"]
    assert (early.result, late.result, late.attempts, late.receiving) == ([value], [value], 1, None)
    assert not brooq.send(session, late.id, "after the end")


def test_invalid_send_leaves_the_transaction_usable(session: Session) -> None:
    job = add(session, "receiver")
    with pytest.raises(brooq.JobNotFound):
        brooq.send(session, uuid4(), "m")
    with pytest.raises(brooq.InvalidJob, match="job id"):
        brooq.send(session, "7", "m")
    names: list[Any] = ["", "x" * 256, "a\0", "\ud800", 7]
    for name in names:
        with pytest.raises(brooq.InvalidJob, match="message name"):
            brooq.send(session, job.id, name)
    for value in (object(), float("nan"), "\0"):
        with pytest.raises(brooq.PayloadError, match="the message"):
            brooq.send(session, job.id, "m", value)
    assert brooq.send(session, job.id, "m", {"id": job.id})


def test_timeout_counts_from_the_first_call(session: Session, queue: brooq.Queue) -> None:
    timeouts = iter([10 * HOUR, "1d", -HOUR, -HOUR])
    queue.register("t", lambda claim: claim.receive("m", timeout=next(timeouts)))
    job = Job("t")
    with crash_before_settle():
        run_job(session, queue, job)
    advance(session, "4h")

    assert [record.delay for record in drain(session, queue)] == [6 * HOUR]
    assert run_job(session, queue, job).delay == 6 * HOUR
    advance(session, "6h")
    assert outcomes(session, queue) == ["dead"]
    assert job.last_error == "TimeoutError: the message 'm' did not arrive in time"


def test_locked_and_rejected_jobs_hold_up_no_others(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(messages, "CHUNK_SIZE", 2)
    ids = sorted(insert_jobs(engine, "pending", count=6, **SUSPENDED))
    *locked, rejected, deleted, free = ids
    assert all(send(engine, job_id) for job_id in ids)
    run_sql(engine, f"DELETE FROM job WHERE id = '{deleted}'")
    run_sql(engine, f"ALTER TABLE job ADD CHECK (id <> '{rejected}' OR receiving IS NOT NULL)")

    with engine.begin() as connection:
        connection.execute(text("SELECT FROM job WHERE id = ANY(:ids) FOR UPDATE"), {"ids": locked})
        resolve(engine)
        assert statuses(engine, *locked, rejected, free) == ["blocked"] * 4 + ["ready"]
    resolve(engine)

    assert statuses(engine, *locked) == ["ready"] * 3
    assert count_rows(engine, "brooq_message WHERE NOT resolved") == 1
    assert f"could not resolve job {rejected}" in caplog.text


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_late_message_wins_until_the_timeout_is_recorded(session: Session, queue: brooq.Queue) -> None:
    job = add(session, "receiver")
    drain(session, queue)
    advance(session, "1d")
    assert brooq.send(session, job.id, "m", 1)
    assert (outcomes(session, queue), job.result) == (["done"], [1])


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_message_ends_no_other_wait(session: Session, queue: brooq.Queue) -> None:
    queue.register("sleeper", lambda claim: (claim.sleep("m", "1h"), claim.receive("m", timeout=0)))
    delayed = add(session, "receiver", delay="1h")
    jobs = [delayed, add(session, "receiver", depends_on=[delayed]), add(session, "sleeper")]
    drain(session, queue)
    assert all(brooq.send(session, job.id, "m") for job in jobs)

    assert outcomes(session, queue) == []
    advance(session, "1h")
    assert outcomes(session, queue) == ["done"] * 3


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_lost_lease_records_no_timeout(session: Session, queue: brooq.Queue) -> None:
    job = add(session, "receiver")
    drain(session, queue)
    advance(session, "1d")
    with lose_lease():
        assert run_job(session, queue, job).outcome == "lost"
    assert brooq.send(session, job.id, "m")
