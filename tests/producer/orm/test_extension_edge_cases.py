"""Rare combinations of zope.sqlalchemy, ``after_commit`` listeners and import scanners with the queue."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest
import venusian
from sqlalchemy import Engine, event, text, update
from sqlalchemy.orm import ORMExecuteState, Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.catalogs import run_sql
from tests.support.entry_points import create_job_in_state, open_transaction
from tests.support.host import Host
from tests.support.producer_app import Order
from tests.support.queues import count_rows
from tests.support.recording import committed_jobs

pytestmark = pytest.mark.extended


def test_job_enqueued_on_connection_of_session_is_committed(host: Host) -> None:
    with host.request() as session:
        brooq.enqueue(session.connection(), Job("t"))
    with host.request() as session, session.begin_nested():
        brooq.enqueue_many(session.connection(), [Job("t")])

    assert len(committed_jobs(host.engine)) == 2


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


@pytest.mark.parametrize("kind", ["joined", "autocommit", "host"])
def test_after_commit_in_each_kind_of_transaction(engine: Engine, kind: str) -> None:
    with open_transaction(kind, engine) as session:
        event.listen(session, "after_commit", lambda each: each.add(Job("purge")))
        session.add(Job("t"))

    assert [job.topic for job in committed_jobs(engine)] == ["t", "purge"]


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
