"""``session.add(Job(...))``: the resulting rows, objects and relationships."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable, Sequence
from datetime import timedelta

import pytest
from sqlalchemy import Column, Engine, ForeignKey, MetaData, Table, event, inspect, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, metadata
from tests.support.producer_app import Batch, Entry, LoggedJob, Order, Parcel, commit_keyed_job, keyed_job
from tests.support.queues import count_rows
from tests.support.recording import capture_statements, committed_jobs

pytestmark = pytest.mark.usefixtures("shop")


def test_flush_loads_all_columns(shop: Engine, session: Session) -> None:
    job = Job("t")
    session.add(job)

    with capture_statements(shop) as statements:
        session.flush()
        assert (job.state, job.attempts, job.locked_by, job.result) == ("pending", 0, None, None)
        assert job.available_at == job.created_at == job.updated_at
        values = {column.name: getattr(job, column.name) for column in metadata.tables["job"].c}

    assert len(statements) == 1
    session.commit()
    assert values == committed_jobs(shop)[0]._asdict()


@pytest.mark.parametrize("expires", [True, False])
def test_job_inserted_by_commit_is_readable(shop: Engine, expires: bool) -> None:
    seen: list[tuple[timedelta, Job]] = []

    def record_delays(*_: object) -> None:
        seen.extend((job.available_at - job.updated_at, job) for job in [late, *many])

    with Session(shop, expire_on_commit=expires) as session:
        event.listen(session, "after_flush_postexec", record_delays, once=True)
        late, *many = [Job("t", delay="1h"), *(Job("t") for _ in range(3))]
        session.add(late)
        session.add_all(many)
        session.commit()
        with capture_statements(shop) as statements:
            values = [(job.available_at - job.updated_at, job) for job in [late, *many]]

    hour, none = timedelta(hours=1), timedelta(0)
    assert seen == values == [(hour, late), *((none, job) for job in many)]
    assert [row.available_at for row in committed_jobs(shop)] == [job.available_at for job in [late, *many]]
    assert len(statements) == (4 if expires else 0)


def test_duplicate_key_attaches_existing_row(shop: Engine, session: Session) -> None:
    existing = commit_keyed_job(shop)
    job = keyed_job(payload="new")
    original_id = job.id
    order = Order(job=job)
    session.add(order)

    with capture_statements(shop) as statements:
        session.flush()
        assert (job.id, job.topic, job.idempotency_key, job.created) == (existing, "t", "K", False)

    assert original_id != existing
    assert len(statements) == 3  # the skipped INSERT, the lookup and the order
    assert inspect(job).persistent
    assert job.payload == "existing"
    session.commit()
    assert order.job_id == existing
    assert [row.id for row in committed_jobs(shop)] == [existing]


@pytest.mark.extended
def test_duplicate_within_flush_is_replaced_in_relationships(shop: Engine, session: Session) -> None:
    first, second = keyed_job(payload=1), keyed_job(payload=2)
    orders = [Order(job=first), Order(job=second)]
    batches = [Batch(jobs=[Job("t"), second, Job("t")]), Batch(jobs=[second, first]), Batch(group={second})]
    session.add_all([*orders, *batches])

    session.flush()

    assert (first.created, second.created) == (True, False)
    assert second.id == first.id
    assert inspect(second).transient
    for _ in range(2):
        assert [order.job for order in orders] == [first, first]
        assert first in batches[0].jobs
        assert len(batches[0].jobs) == 3
        assert batches[1].jobs == [first]
        assert batches[2].group == {first}
        session.commit()
    assert len(committed_jobs(shop)) == 3


def test_loaded_object_replaces_duplicate(shop: Engine, session: Session) -> None:
    loaded = session.get_one(Job, commit_keyed_job(shop))
    old_order = Order()
    session.add(old_order)
    session.flush()

    duplicate = keyed_job()
    old_order.job = duplicate
    new_order = Order(job=duplicate)
    session.add(new_order)
    session.commit()

    assert (duplicate.id, duplicate.created, inspect(duplicate).transient) == (loaded.id, False, True)
    assert old_order.job is loaded
    assert new_order.job is loaded

    another = keyed_job()
    batch = Batch(group={another})
    session.add(batch)
    assert brooq.enqueue(session, another) == (loaded.id, False)
    assert batch.group == {loaded}


@pytest.mark.extended
def test_key_of_job_marked_for_deletion_is_free(shop: Engine, session: Session) -> None:
    existing = commit_keyed_job(shop)
    session.delete(session.get_one(Job, existing))
    session.add(new := keyed_job())
    session.commit()

    assert [row.id for row in committed_jobs(shop)] == [new.id] != [existing]


@pytest.mark.extended
def test_referenced_duplicate_of_job_marked_for_deletion_is_rejected(shop: Engine, session: Session) -> None:
    existing = commit_keyed_job(shop)
    session.delete(session.get_one(Job, existing))
    order = Order(job=(new := keyed_job()))
    session.add(order)

    for _ in range(2):
        with pytest.raises(InvalidJob, match="marked for deletion; flush the deletion first"):
            session.commit()

    session.expunge(order)
    session.expunge(new)
    session.flush()
    session.add(order)
    session.commit()
    assert [row.id for row in committed_jobs(shop)] == [new.id]
    assert new.id != existing


@pytest.mark.extended
def test_new_job_can_be_merged(shop: Engine, session: Session) -> None:
    merged = session.merge(keyed_job(payload=5))
    again = session.merge(keyed_job(payload=6))
    session.flush()
    late = session.merge(Job("t", 7, delay="1h"))
    session.commit()

    assert merged.created
    assert again.created is False
    assert [row.payload for row in committed_jobs(shop)] == [5, 7]
    assert late.available_at - late.updated_at == timedelta(hours=1)
    moved = Job("t", 8, delay="2h")
    moved.id = late.id
    session.merge(moved)
    session.commit()
    assert timedelta(hours=2) <= late.available_at - late.updated_at < timedelta(hours=3)


class JoinedJob(Job):
    __table__ = Table("joined_job", MetaData(), Column("id", ForeignKey(Job.id), primary_key=True))


@pytest.mark.extended
def test_subclass_with_own_table_is_rejected(session: Session) -> None:
    session.add(JoinedJob("t"))

    with pytest.raises(InvalidJob, match=r"JoinedJob .* joined_job\.id"):
        session.commit()


@pytest.mark.extended
@pytest.mark.parametrize(("exists", "loaded"), [(False, False), (True, False), (True, True)])
def test_delete_orphan_children_move_to_existing_job(
    shop: Engine, session: Session, exists: bool, loaded: bool
) -> None:
    existing = commit_keyed_job(shop) if exists else None
    holder = session.get(LoggedJob, existing) if exists and loaded else None
    first, second = (LoggedJob("t", idempotency_key="K") for _ in range(2))
    first.parcels.append(Parcel(id=1))
    session.add_all([first, Parcel(id=2, job=second)])

    session.commit()

    parcels = session.scalars(select(Parcel).order_by(Parcel.id)).all()
    assert [parcel.id for parcel in parcels] == [1, 2]
    assert {parcel.job for parcel in parcels} == {holder or first}
    assert [row.id for row in committed_jobs(shop)] == [existing or first.id]


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:Object of type <Parcel> not in session")
@pytest.mark.parametrize("key", [None, "K"])
def test_inserting_job_does_not_add_related_objects_to_session(session: Session, key: str | None) -> None:
    job = LoggedJob("t", idempotency_key=key)
    job.parcels += [Parcel(id=1), expunged := Parcel(id=2)]
    session.add(job)
    session.expunge(expunged)
    Parcel(id=3, job=job)  # a backref does not cascade

    session.commit()

    assert session.scalars(select(Parcel.id)).all() == [1]


@pytest.mark.extended
@pytest.mark.filterwarnings("error")
def test_collections_are_usable_after_rollback(session: Session) -> None:
    job = LoggedJob("t")
    job.parcels.append(Parcel())
    job.receipt = Entry()
    session.add(job)
    session.flush()
    session.rollback()

    job.parcels.append(Parcel())
    session.add(job)
    session.commit()

    assert len(session.scalars(select(Parcel).where(Parcel.job_id == job.id)).all()) == 2
    assert session.scalars(select(Entry.job_id)).all() == [job.id]


@pytest.mark.extended
def test_clearing_info_loses_no_job(shop: Engine, session: Session) -> None:
    commit_keyed_job(shop)
    session.add(job := keyed_job())
    session.info.clear()
    session.commit()

    assert job.created is False


EnqueueAll = Callable[[Session, Sequence[Job]], list[bool | None]]


def unpickled(job: Job) -> Job:
    return pickle.loads(pickle.dumps(job))  # type: ignore[no-any-return]  # noqa: S301 - pickled here


def add(session: Session, jobs: Sequence[Job]) -> list[bool | None]:
    session.add_all(jobs)
    session.flush()
    return [job.created for job in jobs]


def enqueue(session: Session, jobs: Sequence[Job]) -> list[bool | None]:
    return [brooq.enqueue(session, job).created for job in jobs]


def enqueue_many(session: Session, jobs: Sequence[Job]) -> list[bool | None]:
    return [result.created for result in brooq.enqueue_many(session, jobs)]


def connection(session: Session, jobs: Sequence[Job]) -> list[bool | None]:
    return [brooq.enqueue(session.connection(), job).created for job in jobs]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("copier", "entry_point", "key"),
    [
        (copy.deepcopy, add, None),
        (unpickled, add, "K"),
        (unpickled, enqueue, None),
        (copy.deepcopy, enqueue_many, None),
        (copy.deepcopy, connection, "K"),
    ],
)
def test_copy_is_same_job(
    engine: Engine, copier: Callable[[Job], Job], entry_point: EnqueueAll, key: str | None
) -> None:
    job = Job("t", {"a": 1}, idempotency_key=key)
    duplicate = copier(job)

    with Session(engine) as session, session.begin():
        assert entry_point(session, [job, duplicate]) == [True, False]
        assert duplicate.id == job.id

    assert count_rows(engine, "job") == 1


@pytest.mark.extended
@pytest.mark.parametrize("copier", [copy.deepcopy, unpickled])
def test_copy_keeps_delay(session: Session, copier: Callable[[Job], Job]) -> None:
    brooq.enqueue(session, job := copier(Job("t", delay="1h")))

    assert job.available_at - job.updated_at == timedelta(hours=1)
