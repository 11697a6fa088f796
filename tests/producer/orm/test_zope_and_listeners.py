"""In an application with extensions and listeners of its own, a job that was reported as enqueued is enqueued."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest
import venusian
import zope.sqlalchemy
from sqlalchemy import URL, Engine, create_engine, event, text, update
from sqlalchemy.orm import ORMExecuteState, Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job, testing
from tests.support.catalogs import run_sql
from tests.support.entry_points import create_job_in_state, invalid_job, open_transaction, via_enqueue_many
from tests.support.host import Host
from tests.support.producer_app import Order
from tests.support.queues import count_rows
from tests.support.recording import capture_notifications, committed_jobs


@pytest.mark.parametrize(
    ("enqueue", "options"),
    [
        (brooq.enqueue, {}),
        pytest.param(Session.add, {"debounce_key": "k"}, marks=pytest.mark.extended),
        pytest.param(via_enqueue_many, {}, marks=pytest.mark.extended),
    ],
)
def test_job_as_only_write_is_committed(host: Host, enqueue: Any, options: dict[str, Any]) -> None:
    for number in (1, 2):
        with host.request() as session:
            enqueue(session, host.tasks[-1].using(**options).job(number))
            if enqueue is not Session.add:
                session.expire_all()

    assert [job.payload["number"] for job in committed_jobs(host.engine)] == ([2] if options else [1, 2])


@pytest.mark.parametrize("as_function", [False, pytest.param(True, marks=pytest.mark.extended)])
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


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    ("enqueue", "has_work"),
    [
        (Session.add, True),
        (brooq.enqueue, False),
        pytest.param(via_enqueue_many, True, marks=pytest.mark.extended),
        pytest.param(Session.add, False, marks=pytest.mark.extended),
    ],
)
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


@pytest.mark.extended
@pytest.mark.parametrize(
    "enqueue",
    [
        Session.add,
        pytest.param(brooq.enqueue, marks=pytest.mark.extended),
        pytest.param(lambda session, job: brooq.enqueue_many(session, [job]), marks=pytest.mark.extended),
    ],
)
def test_job_added_after_savepoint_belongs_to_outer_transaction(engine: Engine, session: Session, enqueue: Any) -> None:
    for end in (session.rollback, session.commit):
        with session.begin_nested():
            session.execute(text("SELECT 1"))
            event.listen(session, "after_commit", lambda each: enqueue(each, Job("t")), once=True)
        assert committed_jobs(engine) == []
        end()

    assert len(committed_jobs(engine)) == 1


def test_error_after_commit_is_logged(engine: Engine, session: Session, caplog: pytest.LogCaptureFixture) -> None:
    job = invalid_job()
    event.listen(session, "after_commit", lambda each: each.add(job))
    session.add(Job("t"))

    session.commit()

    assert [row.topic for row in committed_jobs(engine)] == ["t"]
    assert [record.levelno for record in caplog.records if str(job.id) in record.getMessage()] == [logging.ERROR]


def test_job_added_during_rollback_is_reported(session: Session, caplog: pytest.LogCaptureFixture) -> None:
    session.execute(text("SELECT 1"))
    event.listen(session, "after_rollback", lambda each: each.add(Job("cleanup")), once=True)

    session.rollback()

    [warning] = warnings_in(caplog)
    assert "cleanup" in warning


@pytest.mark.extended
def test_job_enqueued_on_connection_of_session_is_committed(host: Host) -> None:
    with host.request() as session:
        brooq.enqueue(session.connection(), Job("t"))
    with host.request() as session, session.begin_nested():
        brooq.enqueue_many(session.connection(), [Job("t")])

    assert len(committed_jobs(host.engine)) == 2


@pytest.mark.extended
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


@pytest.mark.extended
def test_job_enqueued_after_savepoint_is_committed(host: Host) -> None:
    with host.request() as session, session.begin_nested():
        session.execute(text("SELECT 1"))
        event.listen(session, "after_commit", lambda each: brooq.enqueue(each, Job("t")), once=True)

    assert len(committed_jobs(host.engine)) == 1


@pytest.mark.extended
def test_execute_listener_can_enqueue(shop: Engine, session: Session) -> None:
    @event.listens_for(session, "do_orm_execute")
    def reindex(state: ORMExecuteState) -> None:
        if state.is_update:
            brooq.enqueue(session, Job("reindex", debounce_key="k"))

    session.execute(update(Order).values(payload=b""))
    session.commit()

    assert len(committed_jobs(shop)) == 1


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["joined", "autocommit", "host"])
def test_after_commit_in_each_kind_of_transaction(engine: Engine, kind: str) -> None:
    with open_transaction(kind, engine) as session:
        event.listen(session, "after_commit", lambda each: each.add(Job("purge")))
        session.add(Job("t"))

    assert [job.topic for job in committed_jobs(engine)] == ["t", "purge"]


@pytest.mark.extended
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


def scan(queue: brooq.Queue, function: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, **options: Any) -> None:
    """Register *function* as Pyramid's ``config.scan()`` would."""
    module = ModuleType("scanned")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    vars(module).update(venusian=venusian, task=function, register=lambda *_: queue.task(**options)(function))
    exec("venusian.attach(task, register, depth=0)", vars(module))  # noqa: S102 - venusian inspects the calling module
    venusian.Scanner().scan(module)


@pytest.mark.extended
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
