"""After any kind of rollback, jobs are restored and can be added again."""

from __future__ import annotations

from collections.abc import Callable
from uuid import uuid4

import pytest
from sqlalchemy import Engine, inspect, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.producer_app import Batch, Entry, LoggedJob, Order, commit_keyed_job, keyed_job
from tests.support.recording import committed_jobs

pytestmark = pytest.mark.usefixtures("shop")


@pytest.fixture
def run_and_roll_back(request: pytest.FixtureRequest, session: Session) -> Callable[[Callable[[], None]], None]:
    """A function that runs its argument and rolls it back, in the way that the parameter names."""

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
@pytest.mark.parametrize(
    ("run_and_roll_back", "entry_point", "exists"),
    [
        ("rollback", "add", False),
        pytest.param("close", "enqueue", True, marks=pytest.mark.extended),
        ("savepoint", "add", True),
        ("released savepoint", "enqueue", False),
        pytest.param("failed flush", "add", True, marks=pytest.mark.extended),
        pytest.param("failed flush in a savepoint", "add", False, marks=pytest.mark.extended),
        pytest.param("rollback", "enqueue", True, marks=pytest.mark.extended),
        pytest.param("close", "add", False, marks=pytest.mark.extended),
    ],
    indirect=["run_and_roll_back"],
)
def test_rolled_back_job_can_be_added_again(
    shop: Engine, session: Session, run_and_roll_back: Callable[..., None], entry_point: str, exists: bool
) -> None:
    existing = commit_keyed_job(shop) if exists else None
    plain, unique, duplicate = Job("t", 1, delay="1h"), keyed_job(payload=2), keyed_job(payload=3)
    jobs = [plain, unique, duplicate]
    before = [{**job.__dict__, "_sa_instance_state": None} for job in jobs]

    def work() -> None:
        if entry_point == "add":
            session.add_all(jobs)
            session.flush()
        else:
            for job in jobs:
                brooq.enqueue(session, job)
        assert plain.state == "pending"
        assert duplicate.created is False
        session.expire_all()

    run_and_roll_back(work)

    assert all(inspect(job).transient for job in jobs)
    assert [{**job.__dict__, "_sa_instance_state": None} for job in jobs] == before
    session.add_all(jobs)
    session.commit()
    if exists:
        with shop.begin() as connection:
            connection.execute(text("DELETE FROM job WHERE id = :id"), {"id": existing})
        assert [row.payload for row in committed_jobs(shop)] == [1]
    else:
        assert [(row.id, row.payload) for row in committed_jobs(shop)] == [(plain.id, 1), (unique.id, 2)]


def test_released_savepoint_keeps_job(shop: Engine, session: Session) -> None:
    with session.begin_nested():
        job = keyed_job()
        session.add(job)
    with session.begin_nested() as other:
        session.add(Job("t"))
        session.flush()
        other.rollback()

    assert inspect(job).persistent
    session.commit()
    assert [row.id for row in committed_jobs(shop)] == [job.id]


@pytest.mark.extended
def test_change_between_rollbacks_is_kept(session: Session) -> None:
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


@pytest.mark.extended
@pytest.mark.parametrize("fails", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_foreign_keys_follow_restored_id(shop: Engine, session: Session, fails: bool) -> None:
    commit_keyed_job(shop)
    order, entry = Order(job=keyed_job()), Entry()
    batch = Batch(jobs=[keyed_job()])  # after a rollback, SQLAlchemy doesn't write a collection again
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
