"""The entry points that enqueue a job, and the kinds of transaction they can run in."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Connection, Engine, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, Job
from sqlalchemy_brooq.producer import api
from tests.support.host import host_application
from tests.support.rows import insert_jobs

EntryPoint = Callable[[Any, Job], Enqueued]


def via_add(session: Session, job: Job) -> Enqueued:
    session.add(job)
    session.flush()
    return Enqueued(job.id, bool(job.created))


def via_enqueue_many(session: Any, job: Job) -> Enqueued:
    return brooq.enqueue_many(session, [job])[0]


ENTRY_POINTS = [brooq.enqueue, via_enqueue_many]
"""The entry points that also accept a ``Connection``."""
SESSION_ENTRY_POINTS = [via_add, *ENTRY_POINTS]


@contextmanager
def open_transaction(kind: str, engine: Engine) -> Iterator[Any]:
    """Yield a session or connection of the given *kind*, and commit on exit."""
    if kind == "connection":
        with engine.begin() as connection:
            yield connection
    elif kind == "joined":
        with engine.begin() as connection, Session(connection, join_transaction_mode="create_savepoint") as session:
            yield session
            session.commit()
    elif kind == "host":
        with host_application(engine) as host, host.request() as session:
            yield session
    elif kind == "savepoint":
        with Session(engine) as session, session.begin(), session.begin_nested():
            yield session
    elif kind == "scoped_session":
        registry = scoped_session(sessionmaker(engine))
        yield registry
        registry.commit()
        registry.remove()
    else:
        level = {"isolation_level": "AUTOCOMMIT"} if kind == "autocommit" else {}
        with Session(engine.execution_options(**level)) as session, session.begin():
            yield session


def commit(session_like: Any) -> None:
    """Commit early, inside `open_transaction`."""
    if isinstance(session_like, Connection):
        session_like.get_transaction().commit()  # type: ignore[union-attr]
    else:
        session_like.info.get("manager", session_like).commit()


def create_probe_table(engine: Engine) -> Engine:
    """Create an application table for checking that a transaction is still usable."""
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE probe (n int PRIMARY KEY)"))
    return engine


def insert_probe(session_like: Any, n: int) -> None:
    session_like.execute(text("INSERT INTO probe VALUES (:n)"), {"n": n})


def committed_probes(engine: Engine) -> set[int]:
    with engine.connect() as connection:
        return set(connection.scalars(text("SELECT n FROM probe")))


def create_job_in_state(engine: Engine, state: str) -> UUID:
    """Insert a job in *state*, with a number in its payload that a float cannot represent."""
    (job_id,) = insert_jobs(engine, state, payload="'{\"n\": 1.00000000000000000001}'", priority="1")
    return job_id


@pytest.fixture
def session_like(request: pytest.FixtureRequest, engine: Engine) -> Iterator[Any]:
    """An open transaction, of the kind that the test names with an indirect parameter."""
    with open_transaction(request.param, engine) as session_like:
        yield session_like


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use batches of 200 jobs, which is still enough for COPY."""
    monkeypatch.setattr(api, "MAX_CHUNK_JOBS", 200)


def invalid_job() -> Job:
    """Return a job that fails validation only when it is inserted."""
    job = Job("t")
    job.payload["late"] = "\x00"
    return job


def ids(results: list[Enqueued]) -> list[Any]:
    return [result.id for result in results]


@pytest.fixture
def probe_engine(engine: Engine) -> Engine:
    """The test's engine, with the probe table."""
    return create_probe_table(engine)
