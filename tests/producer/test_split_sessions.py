"""Sessions that read from other servers than they write to, as SQLAlchemy's documentation shows under "Custom
Vertical Partitioning".
"""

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
def split(engine: Engine, empty_engine: Engine) -> Callable[[], Session]:
    """Sessions on two databases: the one that they read from has the consumer's tables, and no table of ours."""

    class SplitSession(Session):
        def get_bind(self, *_: Any, clause: Any = None, **__: Any) -> Engine:
            return engine if self._flushing or isinstance(clause, Update | Delete) else empty_engine

    Base.metadata.create_all(engine)
    Base.metadata.create_all(empty_engine)
    return sessionmaker(class_=SplitSession)


def added_before_a_query(session: Session) -> None:
    session.add(Job("t"))
    session.scalars(select(Note)).all()


WAYS: dict[str, Callable[[Session], Any]] = {
    "added": lambda session: session.add(Job("t")),
    "added before a query": added_before_a_query,
    "enqueued": lambda session: brooq.enqueue(session, Job("t")),
    "many": lambda session: brooq.enqueue_many(session, [Job("t")]),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_job_is_written_where_the_note_is(
    engine: Engine, database_url: URL, split: Callable[[], Session], way: str
) -> None:
    with capture_notifications(database_url) as heard, split() as session:
        session.scalars(select(Note)).all()
        session.add(Note(n=1))
        WAYS[way](session)
        session.commit()

        assert heard() == ["t"]
    with Session(engine) as session:
        assert session.get(Note, 1) is not None
    assert [job.topic for job in committed_jobs(engine)] == ["t"]


@pytest.mark.parametrize("way", ["added", "enqueued", "many"])
def test_a_session_that_chooses_a_database_for_each_class_is_told_the_class(
    engine: Engine, empty_engine: Engine, way: str
) -> None:
    class ByClass(Session):
        def get_bind(self, mapper: Any = None, **_: Any) -> Engine:
            return engine if mapper is not None and mapper.class_ is Job else empty_engine

    with ByClass() as session, session.begin():
        WAYS[way](session)

    assert [job.topic for job in committed_jobs(engine)] == ["t"]


def test_operators_change_the_jobs_that_are_written(engine: Engine, split: Callable[[], Session]) -> None:
    pending, dead = create_job_in_state(engine, "pending"), create_job_in_state(engine, "dead")

    with split() as session, session.begin():
        assert brooq.cancel(session, pending)
        assert brooq.replay(session, dead).created

    assert job_row(engine, pending)["state"] == "canceled"


def test_an_effect_is_written_with_its_outcome(
    engine: Engine, make_queue: MakeQueue, split: Callable[[], Session]
) -> None:
    queue = make_queue(engine, options={"session_factory": split})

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


@pytest.mark.parametrize("way", ["added", "enqueued", "many"])
def test_the_bind_key_of_our_metadata_names_the_database_of_the_jobs_to_flask_sqlalchemy(
    engine: Engine, empty_engine: Engine, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    monkeypatch.setitem(brooq.metadata.info, "bind_key", "shop")
    app, db = Flask("shop"), SQLAlchemy()
    app.config.update(SQLALCHEMY_DATABASE_URI=empty_engine.url, SQLALCHEMY_BINDS={"shop": engine.url})
    db.init_app(app)

    with app.app_context():
        WAYS[way](db.session())
        assert db.session.scalars(select(Job.topic)).all() == ["t"]
        db.session.commit()
        for one in db.engines.values():
            one.dispose()

    assert [job.topic for job in committed_jobs(engine)] == ["t"]
