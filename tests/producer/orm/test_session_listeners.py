"""Application listeners that inspect, change, add and enqueue jobs during a flush."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine, event, inspect, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, PayloadError
from tests.support.entry_points import invalid_job
from tests.support.producer_app import Batch, Order, commit_keyed_job, keyed_job, listen_once
from tests.support.recording import capture_statements, committed_jobs

pytestmark = pytest.mark.usefixtures("shop")


def test_listener_can_see_and_change_new_jobs(shop: Engine) -> None:
    class TenantSession(Session):
        pass

    flushed: list[int] = []

    @event.listens_for(TenantSession, "before_flush")
    def stamp(session: Session, *_: Any) -> None:
        for job in [item for item in session.new if isinstance(item, Job)]:
            job.payload["tenant"] = 7
            if job.topic == "t":
                session.add(Job("audit", {}, idempotency_key=str(job.id)))

    event.listen(TenantSession, "after_flush", lambda *_: flushed.append(1))
    existing = commit_keyed_job(shop)

    with TenantSession(shop) as session, session.begin():
        session.add_all([Job("t", {}) for _ in range(10)])
        with capture_statements(shop) as statements:
            session.flush()
        session.add(keyed_job(payload={}))  # a flush with only duplicates also calls the listeners

    assert len(statements) == 1
    assert len(flushed) == 2
    written = [row for row in committed_jobs(shop) if row.id != existing]
    assert [row.topic for row in written] == ["t"] * 10 + ["audit"] * 11
    assert all(row.payload == {"tenant": 7} for row in written if row.topic == "t")


@pytest.mark.parametrize(
    ("name", "has_earlier_job"),
    [
        ("before_flush", False),
        ("after_flush", True),
        pytest.param("before_flush", True, marks=pytest.mark.extended),
        pytest.param("after_flush", False, marks=pytest.mark.extended),
    ],
)
def test_jobs_added_by_listener_are_inserted_once(
    shop: Engine, session: Session, name: str, has_earlier_job: bool
) -> None:
    existing = commit_keyed_job(shop)
    jobs = [Job("t"), keyed_job(), keyed_job("new"), keyed_job("new"), Job("t", delay="1m")]
    listen_once(session, name, lambda: session.add_all(jobs))
    if has_earlier_job:
        session.add(Job("first"))
    session.add(Order())

    session.commit()

    assert [job.created for job in jobs] == [True, False, True, False, True]
    assert {row.id for row in committed_jobs(shop) if row.topic == "t"} == {
        existing,
        jobs[0].id,
        jobs[2].id,
        jobs[4].id,
    }


@pytest.mark.parametrize(("name", "has_earlier_job"), [("before_flush", True), ("after_flush", False)])
def test_flush_listener_can_enqueue(shop: Engine, session: Session, name: str, has_earlier_job: bool) -> None:
    existing = commit_keyed_job(shop)
    jobs = [Job("t"), keyed_job(), keyed_job("new")]
    results: list[Any] = []
    listen_once(session, name, lambda: results.extend(brooq.enqueue(session, job) for job in [*jobs, *jobs]))
    if has_earlier_job:
        session.add(Job("first"))
    session.add(Order())

    session.flush()
    written = session.scalars(select(Job.id).where(Job.topic == "t")).all()
    session.commit()

    expected = [(jobs[0].id, True), (existing, False), (jobs[2].id, True)]
    assert results == [*expected, *((job_id, False) for job_id, _ in expected)]
    assert (
        set(written)
        == {existing, jobs[0].id, jobs[2].id}
        == {row.id for row in committed_jobs(shop) if row.topic == "t"}
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    "listener",
    [
        lambda: Job("t"),
        pytest.param(keyed_job, marks=pytest.mark.extended),
        pytest.param(lambda: keyed_job("new"), marks=pytest.mark.extended),
    ],
)
def test_mapper_listener_can_enqueue(shop: Engine, session: Session, listener: Callable[[], Job]) -> None:
    existing = commit_keyed_job(shop)
    jobs: list[tuple[Job, brooq.Enqueued]] = []

    def enqueue(*_: object) -> None:
        job = listener()
        jobs.append((job, brooq.enqueue(session, job)))

    event.listen(Order, "after_insert", enqueue)
    try:
        session.add(Order())
        session.commit()
    finally:
        event.remove(Order, "after_insert", enqueue)

    ((job, result),) = jobs
    assert inspect(job).persistent
    assert result == (job.id, job.created)
    assert {row.id for row in committed_jobs(shop)} == {existing, job.id}


@pytest.mark.extended
def test_listener_error_resets_duplicates(shop: Engine, session: Session) -> None:
    first, second = keyed_job(payload=1), keyed_job(payload=2)

    def listener() -> None:
        session.add_all([first, second])
        raise RuntimeError

    listen_once(session, "before_flush", listener)
    with pytest.raises(RuntimeError), session.begin_nested():
        session.add(Order())
        session.flush()
    order = Order(job=second)
    session.add(order)
    session.commit()

    assert order.job is second
    assert [row.payload for row in committed_jobs(shop)] == [2]


@pytest.mark.extended
@pytest.mark.parametrize("exists", [pytest.param(False, marks=pytest.mark.extended), True])
def test_references_to_duplicates_from_listener_are_replaced(shop: Engine, session: Session, exists: bool) -> None:
    if exists:
        commit_keyed_job(shop)
    orders, batch = [Order(), Order(), Order()], Batch()

    def listener() -> None:
        for order in orders:
            order.job = keyed_job()
        batch.jobs.append(keyed_job())
        batch.jobs.append(keyed_job())

    listen_once(session, "before_flush", listener)
    session.add_all([*orders, batch])
    session.commit()

    (job,) = committed_jobs(shop)
    assert [order.job_id for order in orders] == [job.id] * 3
    assert [item.id for item in batch.jobs] == [job.id]


@pytest.mark.parametrize("key", [None, pytest.param("K", marks=pytest.mark.extended)])
def test_invalid_job_added_by_listener_blocks_commit(shop: Engine, session: Session, key: str | None) -> None:
    job = invalid_job()
    job.idempotency_key = key
    listen_once(session, "before_flush", lambda: session.add(job))
    session.add(Order())

    for _ in range(2):
        with pytest.raises(PayloadError):
            session.commit()

    job.payload = "fixed"
    session.commit()
    assert [row.payload for row in committed_jobs(shop)] == ["fixed"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("entry_point", "make_job", "has_earlier_job", "flushes"),
    [
        (Session.add, lambda: Job("t"), False, False),
        (Session.add, keyed_job, True, True),
        (Session.add, keyed_job, False, False),
        pytest.param(Session.add, lambda: Job("t"), True, True, marks=pytest.mark.extended),
        pytest.param(brooq.enqueue, lambda: Job("t"), False, True, marks=pytest.mark.extended),
        pytest.param(brooq.enqueue, keyed_job, True, False, marks=pytest.mark.extended),
    ],
)
def test_job_from_the_flush_before_a_savepoint_survives_its_rollback(
    shop: Engine, session: Session, entry_point: Any, make_job: Callable[[], Job], has_earlier_job: bool, flushes: bool
) -> None:
    job = make_job()
    listen_once(session, "after_flush", lambda: entry_point(session, job))
    if has_earlier_job:
        session.add(Job("first"))
    session.add(Order())

    savepoint = session.begin_nested()
    session.add(Job("t"))
    if flushes:
        session.flush()
    savepoint.rollback()
    session.commit()

    assert [row.id for row in committed_jobs(shop) if row.topic == "t"] == [job.id]


@pytest.mark.extended
@pytest.mark.parametrize("is_savepoint", [False, True])
def test_job_from_the_flush_before_a_savepoint_is_rolled_back_with_its_own_transaction(
    shop: Engine, session: Session, is_savepoint: bool
) -> None:
    outer = session.begin_nested() if is_savepoint else session.begin()
    listen_once(session, "after_flush", lambda: session.add(Job("t")))
    session.add(Order())

    session.begin_nested().rollback()
    outer.rollback()
    session.commit()

    assert committed_jobs(shop) == []
