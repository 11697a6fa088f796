"""Listeners of the consumer's that see, change, add and enqueue jobs while a flush is running."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, event, inspect, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, PayloadError
from tests.support.producer_app import Batch, Order, committed, keyed, listen
from tests.support.recording import capture_statements, committed_jobs

pytestmark = pytest.mark.usefixtures("shop")


def test_listeners_of_the_consumers_find_new_jobs_and_may_change_them(shop: Engine) -> None:
    class TenantSession(Session):
        pass

    flushed: list[int] = []

    @event.listens_for(TenantSession, "before_flush")
    def stamp(session: Session, *_: Any) -> None:
        for job in [one for one in session.new if isinstance(one, Job)]:
            job.payload["tenant"] = 7
            if job.topic == "t":
                session.add(Job("audit", {}, idempotency_key=str(job.id)))

    event.listen(TenantSession, "after_flush", lambda *_: flushed.append(1))
    there = committed(shop)

    with TenantSession(shop) as session, session.begin():
        session.add_all([Job("t", {}) for _ in range(10)])
        with capture_statements(shop) as statements:
            session.flush()
        session.add(keyed(payload={}))  # a flush of nothing but what is there already is one all the same

    assert len(statements) == 1
    assert len(flushed) == 2
    written = [one for one in committed_jobs(shop) if one.id != there]
    assert [one.topic for one in written] == ["t"] * 10 + ["audit"] * 11
    assert all(one.payload == {"tenant": 7} for one in written if one.topic == "t")


@pytest.mark.parametrize("name", ["before_flush", "after_flush"])
@pytest.mark.parametrize("seen", [False, True])
def test_jobs_of_a_flush_listener_are_written_once(shop: Engine, session: Session, name: str, seen: bool) -> None:
    there = committed(shop)
    made = [Job("t"), keyed(), keyed("new"), keyed("new"), Job("t", delay="1m")]
    listen(session, name, lambda: session.add_all(made))
    if seen:
        session.add(Job("first"))
    session.add(Order())

    session.commit()

    assert [job.created for job in made] == [True, False, True, False, True]
    assert {one.id for one in committed_jobs(shop) if one.topic == "t"} == {there, made[0].id, made[2].id, made[4].id}


@pytest.mark.parametrize("name", ["before_flush", "after_flush"])
@pytest.mark.parametrize("seen", [False, True])
def test_a_flush_listener_may_enqueue(shop: Engine, session: Session, name: str, seen: bool) -> None:
    there = committed(shop)
    made = [Job("t"), keyed(), keyed("new")]
    answers: list[Any] = []
    listen(session, name, lambda: answers.extend(brooq.enqueue(session, job) for job in [*made, *made]))
    if seen:
        session.add(Job("first"))
    session.add(Order())

    session.flush()
    written = session.scalars(select(Job.id).where(Job.topic == "t")).all()
    session.commit()

    expected = [(made[0].id, True), (there, False), (made[2].id, True)]
    assert answers == [*expected, *((job_id, False) for job_id, _ in expected)]
    assert (
        set(written) == {there, made[0].id, made[2].id} == {one.id for one in committed_jobs(shop) if one.topic == "t"}
    )


@pytest.mark.parametrize("make", [lambda: Job("t"), keyed, lambda: keyed("new"), lambda: Job("t", delay="1h")])
def test_a_mapper_listener_may_enqueue(shop: Engine, session: Session, make: Callable[[], Job]) -> None:
    there = committed(shop)
    made: list[tuple[Job, brooq.Enqueued]] = []

    def enqueue(*_: object) -> None:
        job = make()
        made.append((job, brooq.enqueue(session, job)))

    event.listen(Order, "after_insert", enqueue)
    try:
        session.add(Order())
        session.commit()
    finally:
        event.remove(Order, "after_insert", enqueue)

    ((job, answer),) = made
    assert inspect(job).persistent
    assert answer == (job.id, job.created)
    assert {one.id for one in committed_jobs(shop)} == {there, job.id}


@pytest.mark.parametrize(("entry_point", "seen"), [(Session.add, False), (brooq.enqueue, True)])
def test_a_flush_listener_is_told_at_once_that_its_job_is_refused(
    shop: Engine, session: Session, entry_point: Any, seen: bool
) -> None:
    spoiled = Job("t", {})
    spoiled.payload["late"] = "\x00"

    def make() -> None:
        with pytest.raises(PayloadError):
            entry_point(session, spoiled)

    listen(session, "before_flush", make)
    session.add_all([Order(), *([Job("first")] if seen else [])])
    session.commit()

    assert [one.topic for one in committed_jobs(shop)] == (["first"] if seen else [])


def test_a_flush_listener_may_add_what_was_written_before(shop: Engine, session: Session) -> None:
    job = Job("t")
    brooq.enqueue_many(session, [job])
    listen(session, "before_flush", lambda: session.add(job))
    session.add(Order())
    session.commit()

    assert job.created is False
    assert [one.id for one in committed_jobs(shop)] == [job.id]


def test_after_a_flush_listener_that_raised_each_job_is_its_own_again(shop: Engine, session: Session) -> None:
    first, second = keyed(payload=1), keyed(payload=2)

    def make() -> None:
        session.add_all([first, second])
        raise RuntimeError

    listen(session, "before_flush", make)
    with pytest.raises(RuntimeError), session.begin_nested():
        session.add(Order())
        session.flush()
    order = Order(job=second)
    session.add(order)
    session.commit()

    assert order.job is second
    assert [one.payload for one in committed_jobs(shop)] == [2]


def test_a_delay_from_a_flush_listener_is_as_long_in_a_zone_with_summer_time(shop: Engine, session: Session) -> None:
    delays = [timedelta(days=n) for n in range(0, 366, 60)]  # some of them over a change
    session.execute(text("SET LOCAL TIME ZONE 'Europe/Berlin'"))
    listen(session, "before_flush", lambda: session.add_all([Job("t", delay=delay) for delay in delays]))
    session.add(Order())
    session.commit()

    assert [one.available_at - one.created_at for one in committed_jobs(shop)] == delays


def test_a_flush_listener_may_cancel_and_then_change_a_new_job(shop: Engine, session: Session) -> None:
    there = committed(shop)
    job = Job("t", {})

    def make() -> None:
        brooq.cancel(session, there)
        job.payload["late"] = 1

    listen(session, "before_flush", make)
    session.add(job)
    session.commit()

    assert [(one.state, one.payload) for one in committed_jobs(shop)] == [
        ("canceled", "theirs"),
        ("pending", {"late": 1}),
    ]


def test_plain_jobs_of_a_flush_listener_are_one_statement(shop: Engine, session: Session) -> None:
    made = [Job("t") for _ in range(100)]
    listen(session, "before_flush", lambda: session.add_all(made))
    session.add(Order())

    with capture_statements(shop) as statements:
        session.flush()

    assert len([one for one in statements if "INSERT INTO job" in one]) == 1
    session.rollback()
    assert all(inspect(job).transient and job.created is None for job in made)
    assert all("state" not in job.__dict__ for job in made)


@pytest.mark.parametrize("exists", [False, True])
def test_what_points_at_a_job_of_a_flush_listener_points_at_the_right_one(
    shop: Engine, session: Session, exists: bool
) -> None:
    if exists:
        committed(shop)
    orders, batch = [Order(), Order(), Order()], Batch()

    def make() -> None:
        for order in orders:
            order.job = keyed()
        batch.jobs.append(keyed())
        batch.jobs.append(keyed())

    listen(session, "before_flush", make)
    session.add_all([*orders, batch])
    session.commit()

    (job,) = committed_jobs(shop)
    assert [order.job_id for order in orders] == [job.id] * 3
    assert [one.id for one in batch.jobs] == [job.id]
