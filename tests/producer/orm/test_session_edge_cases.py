"""Rare uses of jobs in a session: merges, copies, relationships, subclasses and the state of the session."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable, Sequence
from datetime import timedelta

import pytest
from sqlalchemy import Column, Engine, ForeignKey, MetaData, Table, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job
from tests.support.producer_app import Entry, LoggedJob, Parcel, commit_keyed_job, keyed_job
from tests.support.queues import count_rows
from tests.support.recording import committed_jobs

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("shop")]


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


def test_subclass_with_own_table_is_rejected(session: Session) -> None:
    session.add(JoinedJob("t"))

    with pytest.raises(InvalidJob, match=r"JoinedJob .* joined_job\.id"):
        session.commit()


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


@pytest.mark.parametrize("copier", [copy.deepcopy, unpickled])
def test_copy_keeps_delay(session: Session, copier: Callable[[Job], Job]) -> None:
    brooq.enqueue(session, job := copier(Job("t", delay="1h")))

    assert job.available_at - job.updated_at == timedelta(hours=1)
