"""In an application with extensions and listeners of its own, a job that was reported as enqueued is enqueued."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest
import venusian
import zope.sqlalchemy
from sqlalchemy import URL, Engine, create_engine, event, text, update
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import ORMExecuteState, Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, testing
from tests.support.catalogs import run_sql
from tests.support.entry_points import create_job_in_state, invalid_job, open_transaction
from tests.support.host import Host, managed_session
from tests.support.producer_app import Order
from tests.support.queues import MakeQueue, all_settled, count_rows
from tests.support.recording import capture_notifications, capture_statements, committed_jobs
from tests.support.waiting import eventually

ENQUEUE: list[Callable[[Session, Job], object]] = [
    Session.add,
    brooq.enqueue,
    lambda session, job: brooq.enqueue_many(session, [job]),
]

# -- zope.sqlalchemy


@pytest.mark.parametrize("enqueue", ENQUEUE)
@pytest.mark.parametrize("options", [{}, {"debounce_key": "k"}])
def test_job_as_only_write_is_committed(host: Host, enqueue: Any, options: dict[str, Any]) -> None:
    for number in (1, 2):
        with host.request() as session:
            enqueue(session, host.tasks[-1].using(**options).job(number))
            if enqueue is not Session.add:
                session.expire_all()

    assert [job.payload["number"] for job in committed_jobs(host.engine)] == ([2] if options else [1, 2])


def test_job_enqueued_on_connection_of_session_is_committed(host: Host) -> None:
    with host.request() as session:
        brooq.enqueue(session.connection(), Job("t"))
    with host.request() as session, session.begin_nested():
        brooq.enqueue_many(session.connection(), [Job("t")])

    assert len(committed_jobs(host.engine)) == 2


def test_connection_does_not_revive_session_that_had_joined_it(engine: Engine) -> None:
    seen: list[ORMExecuteState] = []
    with engine.begin() as connection, Session(connection) as session:
        event.listen(session, "do_orm_execute", seen.append)
        session.connection()
        session.commit()

        brooq.enqueue(connection, Job("t"))

        assert (seen, session.in_transaction()) == ([], False)


def test_other_writes_are_committed(host: Host) -> None:
    job_id = create_job_in_state(host.engine, "pending")

    with host.request() as session:
        brooq.cancel(session, job_id)
    with host.request() as session:
        brooq.replay(session, job_id)
    with host.request() as session:
        brooq.pause(session, "t")
    assert count_rows(host.engine, "brooq_pause") == 1
    with host.request() as session:
        brooq.resume(session, "t")

    assert [job.state for job in committed_jobs(host.engine)] == ["canceled", "pending"]
    assert count_rows(host.engine, "brooq_pause") == 0


def test_aborted_request_enqueues_nothing(host: Host) -> None:
    with pytest.raises(ZeroDivisionError), host.request() as session, capture_statements(host.engine) as statements:
        brooq.enqueue(session, Job("t"))
        _ = 1 / 0

    assert (len(statements), committed_jobs(host.engine)) == (1, [])


def test_sharded_session_commits(engine: Engine) -> None:
    def fail(*_: object, **__: object) -> Any:
        raise AssertionError

    options = {"shard_chooser": lambda *_, **__: "a", "identity_chooser": fail, "execute_chooser": fail}
    with managed_session(None, class_=ShardedSession, shards={"a": engine}, **options) as session:
        brooq.enqueue(session, Job("t"))

    assert len(committed_jobs(engine)) == 1


def test_job_enqueued_after_savepoint_is_committed(host: Host) -> None:
    with host.request() as session, session.begin_nested():
        session.execute(text("SELECT 1"))
        event.listen(session, "after_commit", lambda each: brooq.enqueue(each, Job("t")), once=True)

    assert len(committed_jobs(host.engine)) == 1


def test_execute_listener_can_enqueue(shop: Engine, session: Session) -> None:
    @event.listens_for(session, "do_orm_execute")
    def reindex(state: ORMExecuteState) -> None:
        if state.is_update:
            brooq.enqueue(session, Job("reindex", debounce_key="k"))

    session.execute(update(Order).values(payload=b""))
    session.commit()

    assert len(committed_jobs(shop)) == 1


def test_task_runs_inside_middleware(host: Host) -> None:
    with host.request() as session:
        job_id, _ = brooq.enqueue(session, host.tasks[7].job(1))

    with host.queue:
        assert host.queue.result(job_id, timeout="2m") == [1, "host.task7"]


@pytest.mark.parametrize("as_function", [False, True])
def test_managed_session_factory_is_refused(engine: Engine, session: Session, as_function: bool) -> None:
    def create_session() -> Session:
        zope.sqlalchemy.register(created := Session(engine))
        return created

    zope.sqlalchemy.register(sessions := sessionmaker(engine))
    queue = brooq.Queue(engine, session_factory=create_session if as_function else sessions)
    queue.task("t", transactional=True)(lambda session: None)

    for start in (queue.start, lambda: testing.drain(session, queue)):
        with pytest.raises(brooq.LifecycleError, match="session_factory"):
            start()
    queue.close()


# -- after_commit


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("enqueue", ENQUEUE)
@pytest.mark.parametrize("has_work", [False, True])
def test_job_is_enqueued_after_commit(
    shop: Engine, database_url: URL, caplog: pytest.LogCaptureFixture, enqueue: Any, has_work: bool
) -> None:
    engine = create_engine(database_url, pool_size=1, max_overflow=0)
    with capture_notifications(database_url) as notifications:
        for _ in range(2):
            with Session(engine) as session:
                event.listen(session, "after_commit", lambda each: enqueue(each, Job("purge")))
                session.add_all([Order()] if has_work else [])
                session.commit()
                assert not session.in_transaction()
        assert set(notifications()) == {"purge"}
    engine.dispose()

    assert [job.topic for job in committed_jobs(shop)] == ["purge", "purge"]
    [warning] = warnings_in(caplog)
    assert "not atomic" in warning
    assert "before_commit" in warning


@pytest.mark.parametrize("kind", ["session", "joined", "autocommit", "host"])
def test_after_commit_in_each_kind_of_transaction(engine: Engine, kind: str) -> None:
    with open_transaction(kind, engine) as session:
        event.listen(session, "after_commit", lambda each: each.add(Job("purge")))
        session.add(Job("t"))

    assert [job.topic for job in committed_jobs(engine)] == ["t", "purge"]


@pytest.mark.parametrize("enqueue", ENQUEUE)
def test_job_added_after_savepoint_belongs_to_outer_transaction(engine: Engine, session: Session, enqueue: Any) -> None:
    for end in (session.rollback, session.commit):
        with session.begin_nested():
            session.execute(text("SELECT 1"))
            event.listen(session, "after_commit", lambda each: enqueue(each, Job("t")), once=True)
        assert committed_jobs(engine) == []
        end()

    assert len(committed_jobs(engine)) == 1


def test_after_commit_of_async_session(engine: Engine, database_url: URL) -> None:
    async def main() -> None:
        async_engine = create_async_engine(database_url.set(drivername="postgresql+asyncpg"))
        async with AsyncSession(async_engine) as session, session.begin():
            event.listen(session.sync_session, "after_commit", lambda each: each.add(Job("purge")))
            session.add(Job("t"))
        await async_engine.dispose()

    asyncio.run(main())

    assert [job.topic for job in committed_jobs(engine)] == ["t", "purge"]


def test_after_commit_of_transactional_task(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    purge = queue.task("purge")(lambda: None)

    @queue.task(transactional=True)
    def edit(session: Session) -> None:
        event.listen(session, "after_commit", lambda each: each.add(purge.job()))
        brooq.current_claim().chain(purge.using(idempotency_key="needs a savepoint").job())

    queue.enqueue(edit.job())
    with queue:
        eventually(lambda: len(committed_jobs(engine)) >= 3 and all_settled(engine)())

    assert [(job.state, job.attempts) for job in committed_jobs(engine)] == [("done", 1)] * 3


@pytest.mark.parametrize("selected_by", ["listener", "option"])
def test_job_added_after_commit_keeps_its_tenant(engine: Engine, session: Session, selected_by: str) -> None:
    run_sql(engine, "CREATE SCHEMA tea")
    options = {"schema_translate_map": {None: "tea"}}
    brooq.metadata.create_all(engine.execution_options(**options))
    if selected_by == "listener":
        event.listen(session, "after_begin", lambda *args: args[2].execute(text("SET LOCAL search_path = tea")))
    session.connection(execution_options=options if selected_by == "option" else None)
    event.listen(session, "after_commit", lambda each: each.add(Job("purge")))

    session.commit()

    assert (count_rows(engine, "tea.job"), count_rows(engine, "public.job")) == (1, 0)


def test_error_after_commit_is_logged(engine: Engine, session: Session, caplog: pytest.LogCaptureFixture) -> None:
    job = invalid_job()
    event.listen(session, "after_commit", lambda each: each.add(job))
    session.add(Job("t"))

    session.commit()

    assert [row.topic for row in committed_jobs(engine)] == ["t"]
    assert [record.levelno for record in caplog.records if str(job.id) in record.getMessage()] == [logging.ERROR]


def test_job_added_after_prepare_is_enqueued(two_phase_url: URL) -> None:
    engine = create_engine(two_phase_url)
    with Session(engine, twophase=True) as session:
        session.add(Job("t"))
        session.prepare()
        session.add(Job("late"))
        session.commit()

    assert [job.topic for job in committed_jobs(engine)] == ["t", "late"]
    engine.dispose()


def test_job_added_during_rollback_is_reported(session: Session, caplog: pytest.LogCaptureFixture) -> None:
    session.execute(text("SELECT 1"))
    event.listen(session, "after_rollback", lambda each: each.add(Job("cleanup")), once=True)

    session.rollback()

    [warning] = warnings_in(caplog)
    assert "cleanup" in warning


# -- import scanners


def scan(queue: brooq.Queue, function: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, **options: Any) -> None:
    """Register *function* as Pyramid's ``config.scan()`` would."""
    module = ModuleType("scanned")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    vars(module).update(venusian=venusian, task=function, register=lambda *_: queue.task(**options)(function))
    exec("venusian.attach(task, register, depth=0)", vars(module))  # noqa: S102 - venusian inspects the calling module
    venusian.Scanner().scan(module)


def test_scanner_does_not_skip_invalid_task(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    queue = brooq.Queue()
    scan(queue, lambda: None, monkeypatch, topic="valid")
    assert queue.topics == {"valid"}

    with pytest.raises(brooq.RegistrationError):
        scan(queue, lambda *args: None, monkeypatch, topic="t")
    with pytest.raises(brooq.ConfigError):
        scan(queue, lambda: None, monkeypatch, topic="t", max_attempts=0)
    scan(queue, lambda: None, monkeypatch, topic="Not Valid")
    assert [record.levelno for record in caplog.records if "Not Valid" in record.getMessage()] == [logging.ERROR]
