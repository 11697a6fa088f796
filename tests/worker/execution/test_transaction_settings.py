"""Transactional tasks with a strict default isolation level, or with a role or search path of their own."""

from __future__ import annotations

from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin.checks import Level, run_checks
from sqlalchemy_brooq.queue import queue_state
from tests.support.catalogs import run_sql
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import eventually, job_row

ACCEPT = 'Queue(engine.execution_options(isolation_level="READ COMMITTED"))'


@pytest.mark.parametrize(
    "source",
    [
        "engine",
        *(pytest.param(name, marks=pytest.mark.extended) for name in ("option", "database", "login", "sessions")),
    ],
)
def test_strict_isolation_must_be_accepted(engine: Engine, make_queue: MakeQueue, source: str) -> None:
    arguments: dict[str, Any] = {
        "engine": {"isolation_level": "SERIALIZABLE"},
        "option": {"execution_options": {"isolation_level": "REPEATABLE READ"}},
        "login": {"connect_args": {"options": "-cdefault_transaction_isolation=serializable"}},
    }
    application = create_engine(engine.url, poolclass=NullPool, **arguments.get(source, {}))
    options = {
        "login": {"worker_engine": engine},
        "sessions": {"session_factory": sessionmaker(application.execution_options(isolation_level="SERIALIZABLE"))},
    }
    if source == "database":
        run_sql(engine, f"ALTER DATABASE {engine.url.database} SET default_transaction_isolation = serializable")
    refused, accepted = (
        make_queue(each, options=options.get(source))
        for each in (application, application.execution_options(isolation_level="READ COMMITTED"))
    )
    for queue in (refused, accepted):
        queue.register("t", lambda claim, session: None, transactional=True)

    with pytest.raises(brooq.LifecycleError, match="default isolation level") as raised:
        refused.start()
    accepted.start()

    assert ACCEPT in str(raised.value)
    findings = run_checks(application, transactional=[queue_state(each).database for each in (refused, accepted)])
    assert [finding.level for finding in findings if ACCEPT in "".join(finding.advice)] == [Level.PROBLEM]


@pytest.mark.extended
@pytest.mark.skipif(sqlalchemy.__version__.startswith("2.0."), reason="sessions have execution options since 2.1")
def test_strict_isolation_of_sessions_is_refused(engine: Engine, make_queue: MakeQueue) -> None:
    sessions = sessionmaker(engine, execution_options={"isolation_level": "SERIALIZABLE"})
    queue = make_queue(engine, options={"session_factory": sessions})
    queue.register("t", lambda claim, session: None, transactional=True)

    with pytest.raises(brooq.LifecycleError, match="default isolation level"):
        queue.start()


def test_changed_setting_is_restored_or_fails_at_once(engine: Engine, make_queue: MakeQueue) -> None:
    role = "SET LOCAL ROLE pg_monitor"
    cases = {
        "role": ([role], "SET LOCAL ROLE NONE"),
        "chain": ([role], "SET LOCAL ROLE NONE"),
        "path": (["SET LOCAL search_path = pg_catalog"], "SET LOCAL search_path TO DEFAULT"),
        "read-only": (["SET TRANSACTION READ ONLY"], "must not make it read-only"),
        "restored": ([role, "SET LOCAL ROLE NONE"], ""),
    }
    queue = make_queue(engine, workers=1)

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        for statement in cases[claim.payload][0]:
            session.execute(text(statement))
        if claim.payload == "chain":
            claim.chain(brooq.Job("next"))

    ids = add_jobs(engine, *(brooq.Job("t", name) for name in cases))
    with queue:
        eventually(all_settled(engine))

    for job_id, (_, advice) in zip(ids, cases.values(), strict=True):
        row = job_row(engine, job_id)
        assert (row["state"], row["attempts"]) == ("dead" if advice else "done", 1)
        assert advice in (row["last_error"] or "")
