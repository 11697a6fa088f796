"""Application models that reference jobs, and helpers for the producer tests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Column, Engine, ForeignKey, Table, event
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, Job
from sqlalchemy_brooq.producer.notify import JobChanges


class Base(DeclarativeBase):
    pass


batch_job = Table(
    "batch_job",
    Base.metadata,
    Column("batch_id", ForeignKey("batch.id"), primary_key=True),
    Column("job_id", ForeignKey(Job.id), primary_key=True),
)


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[UUID | None] = mapped_column(ForeignKey(Job.id))
    job: Mapped[Job | None] = relationship(Job)
    payload: Mapped[bytes | None]


class Batch(Base):
    __tablename__ = "batch"

    id: Mapped[int] = mapped_column(primary_key=True)
    jobs: Mapped[list[Job]] = relationship(Job, secondary=batch_job)
    group: Mapped[set[Job]] = relationship(Job, secondary=batch_job, overlaps="jobs")


class Entry(Base):
    __tablename__ = "entry"

    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[UUID] = mapped_column(ForeignKey(Job.id))


class Parcel(Base):
    """A child of a job, with a delete-orphan cascade."""

    __tablename__ = "parcel"

    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[UUID] = mapped_column(ForeignKey(Job.id))
    job: Mapped[LoggedJob] = relationship(lambda: LoggedJob, back_populates="parcels")


class LoggedJob(Job):
    """A subclass of `Job` with its own relationships."""

    entries: Mapped[list[Entry]] = relationship(Entry)
    receipt: Mapped[Entry | None] = relationship(Entry, overlaps="entries")
    parcels: Mapped[list[Parcel]] = relationship(Parcel, back_populates="job", cascade="all, delete-orphan")


@pytest.fixture
def shop(engine: Engine) -> Engine:
    """The test's engine, with the application's tables."""
    Base.metadata.create_all(engine)
    return engine


def keyed_job(key: str = "K", payload: Any = None) -> Job:
    return Job("t", payload, idempotency_key=key)


def unique_job(payload: Any = 0, key: str = "k", **options: Any) -> Job:
    return Job("t", payload, unique_key=key, **options)


def debounced_job(version: int = 0, key: str = "k", **options: Any) -> Job:
    return Job("reindex", version, debounce_key=key, **options)


def enqueue_and_commit(engine: Engine, entry_point: Callable[[Any, Job], Enqueued]) -> Enqueued:
    with Session(engine) as session, session.begin():
        return entry_point(session, keyed_job())


def commit_keyed_job(engine: Engine, key: str = "K") -> UUID:
    with Session(engine) as session, session.begin():
        return brooq.enqueue(session, keyed_job(key, "existing")).id


def listen_once(session: Session, name: str, listener: Callable[[], object]) -> None:
    event.listen(session, name, lambda *_: listener(), once=True)


def counts(commits: list[JobChanges]) -> list[dict[tuple[str, bool], int]]:
    """Return the number of jobs in each commit, by topic and by whether they were created."""
    return [dict(changes.counts) for changes in commits]
