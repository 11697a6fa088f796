"""Enqueue the jobs that an ``after_commit`` listener adds, as is usual with a broker.

The session has committed, so these jobs get a transaction of their own. It runs on the connection that the session
still holds, because that connection has the session's execution options, and the pool may be exhausted.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import groupby
from typing import Final, TypeGuard
from weakref import WeakSet

from sqlalchemy import Connection, Dialect, Engine, event
from sqlalchemy.orm import Session, SessionTransaction

from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.models import Job, use_tables
from sqlalchemy_brooq.producer import insert, notify, shards
from sqlalchemy_brooq.producer.orm import zope
from sqlalchemy_brooq.states import Enqueued
from sqlalchemy_brooq.util.compat import fire_after_begin, json_serializer
from sqlalchemy_brooq.util.log import late_logger

_LOGGER_NAME: Final = "sqlalchemy_brooq.producer.after_commit"  # applications may have configured this name
_CONNECTIONS: Final = "_brooq_connections"
"""The name of the session attribute that holds the connections of the transaction, by engine."""
_COMMITTED: Final = "_brooq_committed"
"""The name of a session attribute that exists between the commit of a transaction or savepoint and its end."""

_warned: Final[WeakSet[Dialect]] = WeakSet()


def is_running(target: Session | Connection) -> TypeGuard[Session]:
    """Return whether *target* is a session that is calling its ``after_commit`` listeners."""
    return isinstance(target, Session) and _COMMITTED in vars(target)


def session_connections(session: Session) -> Mapping[Engine, Connection]:
    """Return the connections that the current transaction of *session* has used, by engine."""
    connections: Mapping[Engine, Connection] = vars(session).get(_CONNECTIONS, {})
    return connections


def add(session: Session, job: Job) -> None:
    """Take *job* out of *session* and `enqueue` it. An error is logged, because the session's commit has succeeded."""
    if job in session:
        session.expunge(job)
    try:
        enqueue(session, [job])
    except Exception as error:  # noqa: BLE001 - the application's listeners may raise anything
        message = "%r was added after the commit, and could not be enqueued: %s"
        late_logger(_LOGGER_NAME).error(message, job, format_error(error))


def enqueue(session: Session, jobs: Sequence[Job]) -> list[Enqueued]:
    """Enqueue *jobs* without the transaction of *session*. The objects stay transient."""
    shards.check_jobs(session, jobs)
    results = []
    for bind, group in groupby(jobs, partial(shards.get_bind, session)):
        use_tables(bind.dialect)
        rows = [insert.prepare(job, json_serializer(bind.dialect)) for job in group]
        changes = notify.JobChanges()
        with _connect(session, bind) as connection:
            with _begin(session, connection, rows[0].topic):
                results += insert.insert_transient(connection, rows, changes)[: len(rows)]
                changes.find_table(connection)
            notify.report(connection, changes)
    return results


@contextmanager
def _connect(session: Session, bind: Engine | Connection) -> Iterator[Connection]:
    with ExitStack() as stack:
        connection = bind if isinstance(bind, Connection) else session_connections(session).get(bind)
        if connection is None or connection.closed:
            connection = stack.enter_context(bind.engine.connect())
            connection.execution_options(**getattr(session, "execution_options", {}))  # since SQLAlchemy 2.1
        yield connection


@contextmanager
def _begin(session: Session, connection: Connection, topic: str) -> Iterator[None]:
    if connection.in_transaction():  # the session has committed a savepoint, or has joined an outer transaction
        with insert.savepoint(connection):
            yield
        return
    if connection.dialect not in _warned:
        _warned.add(connection.dialect)
        late_logger(_LOGGER_NAME).warning(
            "a job of topic %s was enqueued after the commit, which is not atomic: a crash in between loses it;"
            " add it before the commit, or in a before_commit listener",
            topic,
        )
    with connection.begin():
        fire_after_begin(session, connection)  # a listener may select the tenant's schema or role with SET LOCAL
        yield


@event.listens_for(Session, "after_begin")
def _after_begin(session: Session, transaction: SessionTransaction | None, connection: Connection) -> None:
    vars(session).setdefault(_CONNECTIONS, {})[connection.engine] = connection
    if transaction is not None:
        zope.track_connection(transaction, connection)


@event.listens_for(Session, "after_commit", insert=True)
def _after_commit(session: Session) -> None:
    vars(session)[_COMMITTED] = True


@event.listens_for(Session, "after_transaction_end", insert=True)
def _after_transaction_end(session: Session, ended: SessionTransaction) -> None:
    vars(session).pop(_COMMITTED, None)
    if ended.parent is None:
        vars(session).pop(_CONNECTIONS, None)
