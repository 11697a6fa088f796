"""Sessions with a custom ``get_bind()``, such as those that read from a replica."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import URL, Delete, Engine, Update, select
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.entry_points import create_job_in_state
from tests.support.queues import MakeQueue
from tests.support.recording import capture_notifications, committed_jobs
from tests.support.transaction_cases import Base, Note
from tests.support.waiting import eventually, job_row


@pytest.fixture
def routing_session(engine: Engine, empty_engine: Engine) -> Callable[[], Session]:
    """A factory for sessions that read from a second database, which has no job table."""

    class RoutingSession(Session):
        def get_bind(self, *_: Any, clause: Any = None, **__: Any) -> Engine:
            return engine if self._flushing or isinstance(clause, Update | Delete) else empty_engine

    Base.metadata.create_all(engine)
    Base.metadata.create_all(empty_engine)
    return sessionmaker(class_=RoutingSession)


def added_before_a_query(session: Session) -> None:
    session.add(Job("t"))
    session.scalars(select(Note)).all()


ENQUEUE_METHODS: dict[str, Callable[[Session], Any]] = {
    "added": lambda session: session.add(Job("t")),
    "added before a query": added_before_a_query,
    "enqueued": lambda session: brooq.enqueue(session, Job("t")),
    "many": lambda session: brooq.enqueue_many(session, [Job("t")]),
}


@pytest.mark.parametrize("method", ENQUEUE_METHODS)
def test_job_is_written_to_primary(
    engine: Engine, database_url: URL, routing_session: Callable[[], Session], method: str
) -> None:
    with capture_notifications(database_url) as notifications, routing_session() as session:
        session.scalars(select(Note)).all()
        session.add(Note(n=1))
        ENQUEUE_METHODS[method](session)
        session.commit()

        assert notifications() == ["t"]
    with Session(engine) as session:
        assert session.get(Note, 1) is not None
    assert [job.topic for job in committed_jobs(engine)] == ["t"]


@pytest.mark.parametrize("method", ["added", "enqueued", "many"])
def test_get_bind_receives_job_mapper(engine: Engine, empty_engine: Engine, method: str) -> None:
    class ByClass(Session):
        def get_bind(self, mapper: Any = None, **_: Any) -> Engine:
            return engine if mapper is not None and mapper.class_ is Job else empty_engine

    with ByClass() as session, session.begin():
        ENQUEUE_METHODS[method](session)

    assert [job.topic for job in committed_jobs(engine)] == ["t"]


def test_cancel_and_replay_use_primary(engine: Engine, routing_session: Callable[[], Session]) -> None:
    pending, dead = create_job_in_state(engine, "pending"), create_job_in_state(engine, "dead")

    with routing_session() as session, session.begin():
        assert brooq.cancel(session, pending)
        assert brooq.replay(session, dead).created

    assert job_row(engine, pending)["state"] == "canceled"


def test_transactional_handler_uses_primary(
    engine: Engine, make_queue: MakeQueue, routing_session: Callable[[], Session]
) -> None:
    queue = make_queue(engine, options={"session_factory": routing_session})

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        session.add(Note(n=1))
        claim.chain(Job("next"))

    job_id = queue.enqueue(Job("t")).id
    with queue:
        eventually(lambda: job_row(engine, job_id)["state"] == "done")

    with Session(engine) as session:
        assert session.get(Note, 1) is not None
    assert {job.topic for job in committed_jobs(engine)} == {"t", "next"}


@pytest.mark.parametrize("method", ["added", "enqueued", "many"])
def test_flask_sqlalchemy_bind_key(
    engine: Engine, empty_engine: Engine, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setitem(brooq.metadata.info, "bind_key", "shop")
    app, db = Flask("shop"), SQLAlchemy()
    app.config.update(SQLALCHEMY_DATABASE_URI=empty_engine.url, SQLALCHEMY_BINDS={"shop": engine.url})
    db.init_app(app)

    with app.app_context():
        ENQUEUE_METHODS[method](db.session())
        assert db.session.scalars(select(Job.topic)).all() == ["t"]
        db.session.commit()
        for item in db.engines.values():
            item.dispose()

    assert [job.topic for job in committed_jobs(engine)] == ["t"]
