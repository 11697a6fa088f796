"""Actions of clients other than workers: producers, operators and transactions that lock rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from enum import Enum, auto
from typing import Final
from uuid import UUID

from sqlalchemy import Connection, Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.sql.leases import reap
from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.states import Event
from tests.protocol.changes import Row
from tests.protocol.harness import OpenTransaction
from tests.protocol.strategies import Obstacle

Spec = tuple[str, str | None, int, timedelta]
"""A job to enqueue: topic, idempotency key, priority and delay."""
CANCELED: Final = Outcome(Event.CANCELED)


class EntryPoint(Enum):
    ADD = auto()
    ENQUEUE = auto()
    ENQUEUE_MANY = auto()
    CONNECTION = auto()
    SQL = auto()


class Operation(Enum):
    """An operator's action on a job."""

    CANCEL = auto()
    CANCEL_ON_CONNECTION = auto()
    CANCEL_BY_SQL = auto()
    REPLAY = auto()
    RESTART = auto()
    DELETE = auto()


class Blocker(Enum):
    """The kind of statement with which an open transaction locks rows."""

    LOCK = auto()
    CANCEL = auto()
    REAP = auto()


def enqueue_jobs(entry_point: EntryPoint, session: Session, specs: Sequence[Spec]) -> list[brooq.Enqueued]:
    if entry_point is EntryPoint.SQL:
        return [insert_with_sql(session, spec) for spec in specs]
    jobs = [brooq.Job(topic, {"n": 1}, idempotency_key=k, priority=p, delay=d) for topic, k, p, d in specs]
    return enqueue_objects(entry_point, session, jobs)


def enqueue_objects(entry_point: EntryPoint, session: Session, jobs: Sequence[brooq.Job]) -> list[brooq.Enqueued]:
    match entry_point:
        case EntryPoint.ADD:
            session.add_all(jobs)
            session.flush()
            return [brooq.Enqueued(job.id, bool(job.created)) for job in jobs]
        case EntryPoint.ENQUEUE:
            return [brooq.enqueue(session, job) for job in jobs]
        case EntryPoint.ENQUEUE_MANY:
            return brooq.enqueue_many(session, jobs)
    assert entry_point is EntryPoint.CONNECTION
    return brooq.enqueue_many(session.connection(), jobs)


def insert_with_sql(session: Session, spec: Spec) -> brooq.Enqueued:
    parameters = dict(zip(("topic", "key", "priority", "delay"), spec, strict=True))
    insert = text(
        "INSERT INTO job (topic, idempotency_key, priority, available_at) VALUES (:topic, :key, :priority,"
        " CASE WHEN :delay > interval '0' THEN statement_timestamp() + :delay ELSE now() END)"
        " ON CONFLICT (topic, idempotency_key) WHERE idempotency_key IS NOT NULL DO NOTHING"
        " RETURNING id"
    )
    if created := session.scalar(insert, parameters):
        return brooq.Enqueued(created, created=True)
    find = text("SELECT id FROM job WHERE topic = :topic AND idempotency_key = :key")
    return brooq.Enqueued(session.scalars(find, parameters).one(), created=False)


def cancel_job(operation: Operation, session: Session, job_id: UUID) -> bool:
    """Return whether the job was canceled."""
    if operation is Operation.CANCEL:
        return brooq.cancel(session, job_id)
    if operation is Operation.CANCEL_ON_CONNECTION:
        return brooq.cancel(session.connection(), job_id)
    statement = (
        "UPDATE job SET state = 'canceled', updated_at = now()"
        " WHERE id = :id AND state IN ('pending','failed','processing') RETURNING id"
    )
    return session.execute(text(statement), {"id": job_id}).one_or_none() is not None


@contextmanager
def obstructed(engine: Engine, topic: str, obstacle: Obstacle | None) -> Iterator[None]:
    """Pause or limit *topic* during the block."""
    with engine.begin() as connection:
        if obstacle is Obstacle.PAUSE:
            brooq.pause(connection, topic)
        elif obstacle is Obstacle.OVERRIDE:
            brooq.set_limits(connection, topic, global_concurrency=1)
    yield
    with engine.begin() as connection:
        brooq.resume(connection, topic)
        brooq.set_limits(connection, topic)


def lock_rows(blocker: Blocker, connection: Connection, rows: Sequence[Row]) -> OpenTransaction:
    """Lock *rows* and leave the transaction open."""
    ids = [row.id for row in rows]
    match blocker:
        case Blocker.LOCK:
            connection.execute(text("SELECT FROM job WHERE id = ANY(:ids) FOR UPDATE"), {"ids": ids})
        case Blocker.CANCEL:
            assert all(brooq.cancel(connection, id_) for id_ in ids)
            return OpenTransaction(connection, lambda change: CANCELED if change.id in ids else None)
        case Blocker.REAP:
            jobs = connection.execute(reap(), {"chunk_size": 3, "requeue_topic": [], "requeue_limit": []}).all()
            return OpenTransaction(connection, reaps=frozenset(job.id for job in jobs))
    return OpenTransaction(connection)
