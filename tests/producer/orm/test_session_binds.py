"""Sessions with a custom ``get_bind()``, such as those that read from a replica or use shards."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import URL, Delete, Engine, Update, select
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.entry_points import SESSION_ENTRY_POINTS, EntryPoint, create_job_in_state, invalid_job
from tests.support.producer_app import listen_once
from tests.support.queues import MakeQueue
from tests.support.recording import capture_notifications, committed_jobs
from tests.support.transaction_cases import Base, Note
from tests.support.waiting import eventually, job_row

pytestmark = pytest.mark.extended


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


def test_flask_sqlalchemy_bind_key(engine: Engine, empty_engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(brooq.metadata.info, "bind_key", "shop")
    app, db = Flask("shop"), SQLAlchemy()
    app.config.update(SQLALCHEMY_DATABASE_URI=empty_engine.url, SQLALCHEMY_BINDS={"shop": engine.url})
    db.init_app(app)

    with app.app_context():
        db.session.add(Job("t"))
        assert db.session.scalars(select(Job.topic)).all() == ["t"]
        db.session.commit()
        for item in db.engines.values():
            item.dispose()

    assert [job.topic for job in committed_jobs(engine)] == ["t"]


@pytest.fixture
def shards(engine: Engine, empty_engine: Engine) -> dict[str, Engine]:
    brooq.metadata.create_all(empty_engine)
    return {"eu": engine, "us": empty_engine}


@pytest.fixture
def sharded(shards: dict[str, Any]) -> Iterator[Session]:
    """A session that writes a job to the shard that its payload names."""

    def choose_shard(mapper: Any, instance: Any, clause: Any = None) -> str:
        return "us" if instance.payload == "us" else "eu"

    def all_shards(*_: Any, **__: Any) -> list[str]:
        return list(shards)

    with ShardedSession(choose_shard, all_shards, all_shards, shards) as session:
        yield session


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_job_is_written_to_its_shard(shards: dict[str, Engine], sharded: Session, entry_point: EntryPoint) -> None:
    jobs = [Job("t", shard, idempotency_key="K") for shard in ("us", "eu", "us")]
    with capture_notifications(shards["eu"].url) as eu, capture_notifications(shards["us"].url) as us:
        assert [entry_point(sharded, job).created for job in jobs] == [True, True, False]
        with sharded.begin_nested() as savepoint:
            entry_point(sharded, Job("rolled.back", "us"))
            savepoint.rollback()
        entry_point(sharded, Job("u", "us"))
        sharded.commit()

        assert (eu(), us()) == (["t"], ["t", "u"])
    assert jobs[0].id == jobs[2].id
    assert [[row.payload for row in committed_jobs(shard)] for shard in shards.values()] == [["eu"], ["us", "us"]]


def test_flush_spans_shards(shards: dict[str, Engine], sharded: Session) -> None:
    sharded.add_all([Job("a", "us"), Job("b", "eu")])
    listen_once(sharded, "before_flush", lambda: sharded.add(Job("c", "us")))
    with capture_notifications(shards["us"].url) as notifications:
        sharded.commit()
        assert notifications() == ["a", "c"]

    assert [[row.topic for row in committed_jobs(shard)] for shard in shards.values()] == [["b"], ["a", "c"]]


@pytest.mark.usefixtures("small_batches")
def test_enqueue_many_spans_shards(shards: dict[str, Engine], sharded: Session) -> None:
    with pytest.raises(brooq.PayloadError):
        brooq.enqueue_many(sharded, [*(Job("undone", shard) for shard in ["us", "eu"] * 100), invalid_job()])
    results = brooq.enqueue_many(sharded, [Job("t", shard) for shard in ["us", "eu"] * 110])
    sharded.commit()

    assert [row.id for row in committed_jobs(shards["us"])] == [result.id for result in results[::2]]
    assert [row.id for row in committed_jobs(shards["eu"])] == [result.id for result in results[1::2]]


def test_cancel_and_replay_find_shard(shards: dict[str, Engine], sharded: Session) -> None:
    dead = create_job_in_state(shards["us"], "dead")
    sharded.add(job := Job("added", "us"))

    with capture_notifications(shards["us"].url) as notifications:
        assert brooq.cancel(sharded, job.id)
        assert job.state == "canceled"
        replayed = brooq.replay(sharded, dead)
        with pytest.raises(brooq.JobNotFound):
            brooq.cancel(sharded, Job("t").id)
        sharded.commit()
        assert notifications() == ["added", "t"]

    assert job_row(shards["us"], replayed.id)["state"] == "pending"
