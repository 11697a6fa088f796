"""The doors by which jobs come in, and the places that a producer may work in."""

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
from tests.support.rows import insert_jobs

EntryPoint = Callable[[Any, Job], Enqueued]


def via_add(session: Session, job: Job) -> Enqueued:
    session.add(job)
    session.flush()
    return Enqueued(job.id, bool(job.created))


def via_enqueue_many(session: Any, job: Job) -> Enqueued:
    return brooq.enqueue_many(session, [job])[0]


ENTRY_POINTS = [brooq.enqueue, via_enqueue_many]
"""Those that also take a bare connection."""
SESSION_ENTRY_POINTS = [via_add, *ENTRY_POINTS]
TRANSACTION_KINDS = ["session", "savepoint", "scoped_session", "connection", "autocommit"]


@contextmanager
def open_transaction(kind: str, engine: Engine) -> Iterator[Any]:
    """Everything that a producer may work in; what was done there is committed at the end."""
    if kind == "connection":
        with engine.begin() as connection:
            yield connection
    elif kind == "joined":
        with engine.begin() as connection, Session(connection, join_transaction_mode="create_savepoint") as session:
            yield session
            session.commit()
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


def commit(place: Any) -> None:
    """Commit, also where a context manager would: with what is left to do, that works."""
    if isinstance(place, Connection):
        place.get_transaction().commit()  # type: ignore[union-attr]
    else:
        place.commit()


def create_probe_table(engine: Engine) -> Engine:
    """Give the database the consumer's own table ``probe``."""
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE probe (n int PRIMARY KEY)"))
    return engine


def insert_probe(place: Any, n: int) -> None:
    place.execute(text("INSERT INTO probe VALUES (:n)"), {"n": n})


def committed_probes(engine: Engine) -> set[int]:
    with engine.connect() as connection:
        return set(connection.scalars(text("SELECT n FROM probe")))


def create_job_in_state(engine: Engine, state: str) -> UUID:
    """Store a job in *state* whose payload has a number that Python can't hold."""
    (job_id,) = insert_jobs(engine, state, payload="'{\"n\": 1.00000000000000000001}'", priority="1")
    return job_id


@pytest.fixture(params=TRANSACTION_KINDS)
def place(request: pytest.FixtureRequest, engine: Engine) -> Iterator[Any]:
    """Lets a test run once in each place that a producer may work in."""
    with open_transaction(request.param, engine) as place:
        yield place


@pytest.fixture
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Slices of 200 jobs, so that a few hundred are several, and still go by COPY."""
    monkeypatch.setattr(api, "MAX_BATCH_JOBS", 200)


def invalid_job() -> Job:
    """Return a job that is refused only when it is written."""
    job = Job("t")
    job.payload["late"] = "\x00"
    return job


def ids(answers: list[Enqueued]) -> list[Any]:
    return [answer.id for answer in answers]


@pytest.fixture
def probed(engine: Engine) -> Engine:
    """The test's engine, with the consumer's table ``probe``."""
    return create_probe_table(engine)
