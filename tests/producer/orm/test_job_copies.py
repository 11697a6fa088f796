"""Copied `Job` objects, and SQLAlchemy's bulk methods, which bypass the enqueue path."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable, Sequence
from datetime import timedelta

import pytest
from sqlalchemy import Engine
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.queues import count_rows

pytestmark = pytest.mark.extended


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


def test_copy_of_stored_job_is_not_inserted(engine: Engine) -> None:
    job = Job("t")
    with Session(engine, expire_on_commit=False) as session, session.begin():
        session.add(job)
    duplicate = unpickled(job)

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


@pytest.mark.parametrize("copier", [copy.deepcopy, unpickled])
def test_copy_keeps_delay(session: Session, copier: Callable[[Job], Job]) -> None:
    brooq.enqueue(session, job := copier(Job("t", delay="1h")))

    assert job.available_at - job.updated_at == timedelta(hours=1)
