"""What was rolled back, in any way: the objects are as they were, and can be added again."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Engine, create_engine, inspect, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.producer_app import Batch, Entry, LoggedJob, Order, committed, keyed
from tests.support.recording import capture_statements, committed_jobs

pytestmark = pytest.mark.usefixtures("shop")


@pytest.fixture(
    params=["rollback", "close", "savepoint", "released savepoint", "failed flush", "failed flush in a savepoint"]
)
def undone(request: pytest.FixtureRequest, session: Session) -> Callable[[Callable[[], None]], None]:
    """Every way in which what was done in a session comes to nothing."""

    def undo(work: Callable[[], None]) -> None:
        if request.param == "savepoint":
            with session.begin_nested() as savepoint:
                work()
                savepoint.rollback()
        elif request.param == "released savepoint":
            with session.begin_nested() as savepoint:
                with session.begin_nested():
                    work()
                savepoint.rollback()
        elif request.param == "failed flush":
            work()
            session.add_all([Order(id=1), Order(id=1)])
            with pytest.raises(Exception, match=r"orders_pkey|conflicts with persistent"):
                session.flush()
            session.rollback()
        elif request.param == "failed flush in a savepoint":
            with pytest.raises(IntegrityError), session.begin_nested():
                work()
                session.add(Entry(job_id=uuid4()))
                session.flush()
        else:
            work()
            getattr(session, request.param)()

    return undo


@pytest.mark.filterwarnings("ignore:New instance .* with identity key:sqlalchemy.exc.SAWarning")
@pytest.mark.parametrize("entry_point", ["add", "enqueue"])
@pytest.mark.parametrize("exists", [False, True])
def test_what_was_rolled_back_is_inserted_when_added_again(
    shop: Engine, session: Session, undone: Callable[..., None], entry_point: str, exists: bool
) -> None:
    there = committed(shop) if exists else None
    plain, unique, twin = Job("t", 1, delay="1h"), keyed(payload=2), keyed(payload=3)
    given = [plain, unique, twin]
    before = [{**job.__dict__, "_sa_instance_state": None} for job in given]

    def work() -> None:
        if entry_point == "add":
            session.add_all(given)
            session.flush()
        else:
            for job in given:
                brooq.enqueue(session, job)
        assert plain.state == "pending"
        assert twin.created is False
        session.expire_all()

    undone(work)

    assert all(inspect(job).transient for job in given)
    assert [{**job.__dict__, "_sa_instance_state": None} for job in given] == before
    session.add_all(given)
    session.commit()
    if exists:
        with shop.begin() as connection:
            connection.execute(text("DELETE FROM job WHERE id = :id"), {"id": there})
        assert [one.payload for one in committed_jobs(shop)] == [1]
    else:
        assert [(one.id, one.payload) for one in committed_jobs(shop)] == [(plain.id, 1), (unique.id, 2)]


def test_a_released_savepoint_is_no_rollback(shop: Engine, session: Session) -> None:
    with session.begin_nested():
        job = keyed()
        session.add(job)
    with session.begin_nested() as other:
        session.add(Job("t"))
        session.flush()
        other.rollback()

    assert inspect(job).persistent
    session.commit()
    assert [one.id for one in committed_jobs(shop)] == [job.id]


def test_what_was_changed_between_two_rollbacks_stays_changed(session: Session) -> None:
    job = Job("t", "first")
    with session.begin_nested() as savepoint:
        session.add(job)
        session.flush()
        savepoint.rollback()

    job.payload = "second"
    session.add(job)
    session.flush()
    session.rollback()

    assert job.payload == "second"


def test_after_a_commit_that_failed_the_session_begins_anew(shop: Engine, session: Session) -> None:
    brooq.enqueue(session, Job("t"))
    session.commit()
    session.add_all([Order(id=1), Order(id=1)])
    with pytest.raises(Exception, match=r"orders_pkey|conflicts with persistent"):
        session.commit()
    session.rollback()

    with capture_statements(shop) as statements:
        job = Job("t")
        brooq.enqueue(session, job)
        assert job.created_at is not None

    assert len(statements) == 1  # as long as no commit has begun, nobody is woken, and what is written can be read


def test_a_relationship_survives_the_rollback_of_its_job(shop: Engine, session: Session) -> None:
    order = Order(job=keyed())
    session.add(order)
    session.flush()
    session.rollback()

    session.add(order)
    session.commit()

    assert order.job_id == committed_jobs(shop)[0].id


@pytest.mark.parametrize("fails", [False, True])
def test_what_points_at_a_job_follows_it_when_the_row_that_it_stood_for_is_gone(
    shop: Engine, session: Session, fails: bool
) -> None:
    committed(shop)
    order, entry = Order(job=keyed()), Entry()
    batch = Batch(jobs=[keyed()])  # after a rollback, SQLAlchemy doesn't write a collection again
    logged = LoggedJob("t", idempotency_key="K")
    logged.entries.append(entry)
    session.add_all([order, batch, logged])
    session.flush()
    if fails:
        session.add(Entry(job_id=uuid4()))
        with pytest.raises(IntegrityError):
            session.flush()
    session.rollback()
    with shop.begin() as connection:
        connection.execute(text("DELETE FROM job"))

    session.add_all([order, batch, logged])
    session.commit()

    assert order.job_id == entry.job_id == committed_jobs(shop)[0].id


def test_on_an_autocommit_engine_the_retry_finds_what_was_written(database_url: Any) -> None:
    engine = create_engine(database_url, isolation_level="AUTOCOMMIT")
    with Session(engine) as session:
        job = Job("t")
        session.add(job)
        session.flush()
        session.rollback()  # in vain
        session.add(job)
        session.commit()
        assert job.created is False

    assert len(committed_jobs(engine)) == 1
    engine.dispose()
