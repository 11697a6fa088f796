"""The test helpers and a real worker leave identical rows for the same handlers."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Coroutine, Iterator
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Connection, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import adrain, arolled_back, arun_job, drain, interrupt, rolled_back, run_job
from tests.support.sync_async import MakeHarness, QueueHarness, only_async, only_sync, write_effect
from tests.support.transaction_cases import CASES, TAKEN
from tests.support.waiting import eventually
from tests.testing.handler_cases import HANDLER_CASES, UNREADABLE

pytestmark = pytest.mark.extended

LONG_BACKOFF: dict[str, Any] = {"backoff_base": "1h", "backoff_max": "2h", "max_attempts": 2}
"""Failed jobs are not retried during the test."""


def loads(value: str) -> Any:
    if value == UNREADABLE:
        raise ValueError("it can't be read")
    return json.loads(value)


def topic_of(n: int) -> str:
    return f"handler.{n}"


def register(harness: QueueHarness) -> None:
    for n, handler_case in enumerate(HANDLER_CASES.values()):
        handler_case.register(harness, topic_of(n), n)
    for n, case in enumerate(CASES.values()):
        harness.transactional(f"case.{n}", _handler(case.action, 10_000 + n))
    harness.ordinary("chained", lambda claim: None)
    harness.ordinary("abandoned", lambda claim: claim.requeues, keep_result=True)
    harness.ordinary("poisonous", lambda claim: None, max_requeues=1)


def _handler(action: Callable[[Session], Any], n: int) -> Callable[[brooq.Claim, Session], None]:
    def handle(claim: brooq.Claim, session: Session) -> None:
        write_effect(session, n)
        action(session)

    return handle


def enqueue(session: Session) -> None:
    """Enqueue the jobs of every case, and two whose worker has crashed."""
    session.execute(text("INSERT INTO note VALUES (:n)"), {"n": TAKEN})
    session.add_all(
        job for n, handler_case in enumerate(HANDLER_CASES.values()) for job in handler_case.jobs(topic_of(n))
    )
    session.add_all(Job(f"case.{n}") for n in range(len(CASES)))
    session.add_all([Job("abandoned"), Job("poisonous")])
    session.flush()
    gone = "state = 'processing', attempts = 1, locked_by = 'gone', claimed_at = now() - interval '1h'"
    session.execute(
        text(f"UPDATE job SET {gone}, locked_until = now() - interval '1s' WHERE topic IN ('abandoned', 'poisonous')")
    )
    session.execute(text("UPDATE job SET attempts = 2, requeues = 1 WHERE topic = 'poisonous'"))


ROWS = text("""
    SELECT topic, payload, state, attempts, requeues, priority, last_error, result, idempotency_key, created_at,
        claimed_at, locked_by, locked_until, available_at, updated_at, available_at <= updated_at AS was_due,
        (SELECT topic FROM job chainer WHERE chainer.id::text = job.meta ->> 'chained_by') AS chained_by
    FROM job ORDER BY topic, payload, id
""")


def rows(connection: Connection | Session) -> list[dict[str, Any]]:
    """Return every job's row, without what differs from one run to the next."""
    return [dict(_comparable(row)) for row in connection.execute(ROWS)]


def _comparable(row: Any) -> Iterator[tuple[str, Any]]:
    for name, value in row._mapping.items():
        if name in {"claimed_at", "locked_by", "locked_until"}:
            yield name, value is None
        elif name not in {"created_at", "available_at", "updated_at"}:
            yield name, value
    if row.state == "failed":
        wait = row.available_at - row.updated_at
        is_backoff = timedelta(minutes=30) <= wait <= timedelta(hours=1)
        yield "waits", "as long as the backoff" if is_backoff else wait


def notes(connection: Connection | Session) -> list[int]:
    return list(connection.execute(text("SELECT n FROM note ORDER BY n")).scalars())


Snapshot = tuple[list[dict[str, Any]], list[int]]


def run_inline(harness: QueueHarness) -> Snapshot:
    """Run all jobs with `drain`, and return the rows before they are rolled back."""
    if harness.kind == "async":
        return harness.run(_arun_inline(harness))
    with rolled_back(harness.queue) as session:
        enqueue(session)
        drain(session, harness.queue)
        return rows(session), notes(session)


async def _arun_inline(harness: QueueHarness) -> Snapshot:
    async with arolled_back(harness.queue) as session:
        await session.run_sync(enqueue)
        await adrain(session, harness.queue)
        return await session.run_sync(rows), await session.run_sync(notes)


def run_in_worker(harness: QueueHarness) -> Snapshot:
    """Run all jobs with a real worker."""
    with Session(harness.engine) as session, session.begin():
        enqueue(session)
    harness.start()
    eventually(lambda: harness.scalar(f"SELECT count(*) FROM job WHERE {UNSETTLED}") == 0)
    with harness.engine.connect() as connection:
        return rows(connection), notes(connection)


UNHANDLED_TOPIC = topic_of(list(HANDLER_CASES).index("no handler"))
RUNNABLE = f"state IN ('pending', 'failed') AND available_at <= now() AND topic <> '{UNHANDLED_TOPIC}'"
UNSETTLED = f"state = 'processing' OR ({RUNNABLE})"


@pytest.fixture(autouse=True)
def _long_numbers() -> Iterator[None]:
    limit = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(0)
    yield
    sys.set_int_max_str_digits(limit)


def assert_same(inline: Snapshot, worker: Snapshot) -> None:
    for inline_row, worker_row in zip(inline[0], worker[0], strict=True):
        assert inline_row == worker_row
    assert inline[1] == worker[1]


def test_drain_matches_worker(make_harness: MakeHarness) -> None:
    harness = make_harness(engine_options={"json_deserializer": loads}, reaper_period="50ms", **LONG_BACKOFF)
    register(harness)

    inline = run_inline(harness)
    assert harness.scalar("SELECT count(*) FROM job") == harness.scalar("SELECT count(*) FROM note") == 0
    worker = run_in_worker(harness)

    assert len(inline[0]) > len(HANDLER_CASES) + len(CASES)
    assert_same(inline, worker)


# -- simulated faults


def reraise(error: BaseException) -> None:
    raise error


def swallow(error: BaseException) -> None:
    pass


def fail(error: BaseException) -> None:
    raise ValueError("no") from error


def cancel(error: BaseException) -> None:
    raise brooq.CancelJob("called off")


REACTIONS = (reraise, swallow, fail, cancel)
"""What a handler may do when it is interrupted."""


class BlockingHandlers:
    """Handlers that wait until they are interrupted."""

    def __init__(self, harness: QueueHarness) -> None:
        self.started: set[str] = set()
        for n, reaction in enumerate(REACTIONS):
            harness.queue.register(f"sync.{n}", self._sync(reaction))
            harness.queue.register(f"async.{n}", self._async(reaction))
        harness.queue.register("raise", self._sync(reraise), brooq.HandlerOptions(interrupt="raise"))
        handler = self._transactional if harness.kind == "sync" else self._atransactional
        harness.queue.register("transactional", handler, brooq.HandlerOptions(transactional=True))
        self.topics = sorted(harness.queue.topics)

    def _sync(self, reaction: Callable[[BaseException], None]) -> Callable[[brooq.Claim], None]:
        def handle(claim: brooq.Claim) -> None:
            self.started.add(claim.topic)
            try:
                claim.wait(30)
            except BaseException as error:
                reaction(error)

        return handle

    def _async(self, reaction: Callable[[BaseException], None]) -> Callable[[brooq.Claim], Coroutine[Any, Any, None]]:
        async def handle(claim: brooq.Claim) -> None:
            self.started.add(claim.topic)
            try:
                await asyncio.sleep(30)
            except BaseException as error:
                reaction(error)

        return handle

    def _transactional(self, claim: brooq.Claim, session: Session) -> None:
        write_effect(session, 1)
        self.started.add(claim.topic)
        claim.wait(30)

    async def _atransactional(self, claim: brooq.Claim, session: AsyncSession) -> None:
        await session.run_sync(write_effect, 1)
        self.started.add(claim.topic)
        await asyncio.sleep(30)


def run_with_fault(harness: QueueHarness, topics: list[str], fault: Callable[[], Any]) -> Snapshot:
    """Run one attempt per topic with a simulated fault, and return the resulting rows."""
    if harness.kind == "async":
        return harness.run(_arun_with_fault(harness, topics, fault))
    with rolled_back(harness.queue) as session:
        for topic in topics:
            with fault():
                run_job(session, harness.queue, Job(topic))
        return rows(session), notes(session)


async def _arun_with_fault(harness: QueueHarness, topics: list[str], fault: Callable[[], Any]) -> Snapshot:
    async with arolled_back(harness.queue) as session:
        for topic in topics:
            with fault():
                await arun_job(session, harness.queue, Job(topic))
        return await session.run_sync(rows), await session.run_sync(notes)


@only_sync
def test_simulated_timeout_matches_worker(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=20, attempt_timeout="2s", **LONG_BACKOFF)
    handlers = BlockingHandlers(harness)

    inline = run_with_fault(harness, handlers.topics, lambda: interrupt(brooq.AttemptTimeout))
    harness.add(*map(Job, handlers.topics))
    harness.start()
    eventually(lambda: harness.scalar("SELECT count(*) FROM job WHERE state IN ('pending', 'processing')") == 0)

    with harness.engine.connect() as connection:
        assert_same(inline, (rows(connection), notes(connection)))


@only_async
def test_simulated_shutdown_matches_worker(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=20, shutdown_grace=timedelta(0), **LONG_BACKOFF)
    handlers = BlockingHandlers(harness)

    inline = run_with_fault(harness, handlers.topics, lambda: interrupt(brooq.Shutdown))
    handlers.started.clear()
    harness.add(*map(Job, handlers.topics))
    harness.start()
    eventually(lambda: handlers.started == {*handlers.topics})
    harness.stop()

    with harness.engine.connect() as connection:
        assert_same(inline, (rows(connection), notes(connection)))
