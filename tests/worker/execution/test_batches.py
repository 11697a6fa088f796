"""Jobs that work through a query in batches. `tests.db.test_keyset` has the statements and keys."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import advance, drain, run_job
from tests.support.backfills import ONCE, ROWS, Item, counters, increment, outcomes
from tests.support.faults import crash_before_settle, lose_lease
from tests.support.queues import MakeQueue

pytestmark = pytest.mark.usefixtures("items")


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine, max_attempts=2)


def test_job_is_pending_between_batches(session: Session, queue: brooq.Queue) -> None:
    queue.register("t", increment, transactional=True, keep_result=True, keep_payload=False)
    queue.register("child", lambda claim: claim.parents()[0].result, keep_result=True)
    job = Job("t", {"a": 1}, debounce_key="k")
    session.add(child := Job("child", depends_on=[job]))

    assert run_job(session, queue, job).outcome == "requeued"
    assert (job.state, job.attempts, job.locked_by, job.result, job.payload) == ("pending", 0, None, None, {"a": 1})
    assert job.progress == {"done": 3, "total": None, "message": None}
    assert counters(session) == [1, 1, 1, 0, 0, 0, 0]
    assert brooq.enqueue(session, successor := Job("t", debounce_key="k", delay="1h")).created

    assert [record.topic for record in drain(session, queue)] == ["t", "t", "child"]
    assert (job.state, job.attempts, job.payload, job.progress["done"]) == ("done", 1, {}, ROWS)
    assert (job.result, child.result, successor.state, counters(session)) == ([7], [7], "pending", ONCE)


def test_each_batch_has_its_own_attempts(session: Session, queue: brooq.Queue) -> None:
    errors = [ValueError(), None, brooq.Snooze("1s"), brooq.RetryLater("1s"), None, ValueError("last"), None]

    @queue.handler("t", transactional=True)
    def handle(claim: Claim, session: Session) -> None:
        session.add(Job("mail", increment(claim, session)))
        session.flush()
        if error := errors.pop(0):
            raise error

    session.add(job := Job("t"))
    with crash_before_settle():
        errors.insert(0, None)
        assert outcomes(session, queue) == ["crashed"]
    while errors:
        advance(session, "1h")
        drain(session, queue)

    assert (job.state, job.attempts, job.requeues, job.last_error) == ("done", 2, 0, "ValueError: last")
    assert counters(session) == ONCE
    mails = session.scalars(select(Job.payload).where(Job.topic == "mail").order_by(Job.id)).all()
    assert mails == [[1, 2, 3], [4, 5, 6], [7]]


def test_lost_lease_commits_nothing(session: Session, queue: brooq.Queue) -> None:
    queue.register("t", increment, transactional=True)
    session.add(Job("t"))

    with lose_lease():
        assert outcomes(session, queue) == ["lost", "requeued", "requeued", "done"]

    assert counters(session) == ONCE


def test_misuse_is_dead_at_once(engine: Engine, session: Session, queue: brooq.Queue) -> None:
    def swallow(claim: Claim, session: Session | None = None) -> None:
        with contextlib.suppress(Exception):
            claim.next_batch(session, select(Item).limit(1))  # type: ignore[arg-type]

    async def blocking(claim: Claim) -> None:
        await claim.anext_batch(None, select(Item))  # type: ignore[arg-type]

    cases: list[tuple[str, Callable[..., Any]]] = [
        ("called twice", lambda claim, session: (increment(claim, session), increment(claim, session))),
        ("use session.add()", lambda claim, session: (increment(claim, session, 100), claim.chain(Job("x")))),
        ("depends_on", lambda claim, session: (claim.on_success(print), increment(claim, session))),
        ("session that was passed", lambda claim, _: increment(claim, Session(engine))),
        ("inside a handler", lambda claim, _: claim.on_success(lambda session: increment(claim, session))),
        ("has a LIMIT", swallow),
        ("transactional=True", swallow),
        ("transactional=True", blocking),
    ]
    for number, (message, handler) in enumerate(cases):
        queue.register(f"t{number}", handler, transactional=message != "transactional=True")
        record = run_job(session, queue, Job(f"t{number}"))
        assert (record.outcome, message in str(record.error)) == ("dead", True), record
    assert not any(counters(session))
