"""Copied `Job` objects, and SQLAlchemy's bulk methods, which bypass the enqueue path."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable, Sequence
from datetime import timedelta

import pytest
from sqlalchemy import Engine, insert, select
from sqlalchemy.exc import IntegrityError, ProgrammingError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.queues import count_rows
from tests.support.recording import capture_notifications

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


each_copier = pytest.mark.parametrize("copier", [copy.deepcopy, unpickled])
each_entry_point = pytest.mark.parametrize("entry_point", [add, enqueue, enqueue_many, connection])


@each_copier
@each_entry_point
@pytest.mark.parametrize("key", [None, "K"])
def test_copy_is_same_job(
    engine: Engine, copier: Callable[[Job], Job], entry_point: EnqueueAll, key: str | None
) -> None:
    job = Job("t", {"a": 1}, idempotency_key=key)
    duplicate = copier(job)

    with Session(engine) as session, session.begin():
        assert entry_point(session, [job, duplicate]) == [True, False]
        assert duplicate.id == job.id

    assert count_rows(engine, "job") == 1


@each_copier
@each_entry_point
def test_copy_is_same_job_in_later_transaction(
    engine: Engine, copier: Callable[[Job], Job], entry_point: EnqueueAll
) -> None:
    job = Job("t")
    duplicate = copier(job)

    with Session(engine) as session, session.begin():
        assert entry_point(session, [job]) == [True]
    with Session(engine) as session, session.begin():
        assert entry_point(session, [duplicate]) == [False]

    assert count_rows(engine, "job") == 1


@each_copier
def test_copy_of_stored_job_is_not_inserted(engine: Engine, copier: Callable[[Job], Job]) -> None:
    job = Job("t")
    with Session(engine, expire_on_commit=False) as session, session.begin():
        session.add(job)
    duplicate = copier(job)

    with Session(engine) as session, session.begin():
        session.add(duplicate)
        session.flush()

    assert count_rows(engine, "job") == 1


def test_bulk_save_objects_does_not_deduplicate(engine: Engine) -> None:
    job = Job("t", idempotency_key="K")
    with Session(engine) as session, session.begin():
        session.bulk_save_objects([job])

    assert (job.created, count_rows(engine, "job")) == (None, 1)
    with pytest.raises(IntegrityError), Session(engine) as session, session.begin():
        session.bulk_save_objects([Job("t", idempotency_key="K")])


def test_bulk_save_objects_rejects_delay(engine: Engine) -> None:
    with pytest.raises(ProgrammingError), Session(engine) as session, session.begin():
        session.bulk_save_objects([Job("t", delay="1h")])


def test_core_insert_skips_validation(engine: Engine) -> None:
    with Session(engine) as session, session.begin():
        session.execute(insert(Job), [{"topic": "No Topic", "idempotency_key": ""}])
        job = session.scalars(select(Job)).one()
        assert (job.topic, job.idempotency_key) == ("No Topic", "")

    with pytest.raises(IntegrityError), Session(engine) as session, session.begin():
        session.execute(insert(Job), [{"topic": "No Topic", "idempotency_key": ""}])
    with pytest.raises(IntegrityError), Session(engine) as session, session.begin():
        session.execute(insert(Job), [{"topic": "t", "priority": 3}])


def test_bulk_methods_do_not_notify(engine: Engine) -> None:
    with capture_notifications(engine.url) as notifications:
        with Session(engine) as session, session.begin():
            session.bulk_save_objects([Job("t")])
            session.execute(insert(Job), [{"topic": "t"}])
        assert notifications() == []
        with Session(engine) as session, session.begin():
            session.add(Job("t"))
        assert notifications() == ["t"]


@each_copier
def test_copy_keeps_delay(session: Session, copier: Callable[[Job], Job]) -> None:
    brooq.enqueue(session, job := copier(Job("t", delay="1h")))

    assert job.available_at - job.updated_at == timedelta(hours=1)
