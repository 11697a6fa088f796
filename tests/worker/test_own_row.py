"""x"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from tests.support.local_postgres import LocalPostgres
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows, create_probe_table
from tests.support.waiting import eventually, job_row

OWN_ROW_CHANGES: dict[str, Callable[[Session, brooq.Claim], object]] = {
    "cancel": lambda session, claim: brooq.cancel(session, claim.id),
    "delete": lambda session, claim: session.execute(text("DELETE FROM job WHERE id = :id"), {"id": claim.id}),
    "done": lambda session, claim: session.execute(
        text("UPDATE job SET state = 'done' WHERE id = :id"), {"id": claim.id}
    ),
}


@pytest.mark.parametrize("name", OWN_ROW_CHANGES)
def test_handler_modifying_own_row_is_rolled_back(
    engine: Engine, make_queue: MakeQueue, name: str
) -> None:
    create_probe_table(engine)
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, max_attempts=2)

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        session.execute(text("INSERT INTO probe (n) VALUES (1)"))
        OWN_ROW_CHANGES[name](session, claim)

    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"]) == ("dead", 2, 0)
    assert "raise brooq.CancelJob" in row["last_error"]
    assert count_rows(engine) == 0


@pytest.mark.slow
def test_frozen_backend_during_settle_is_abandoned(
    postgres_server: LocalPostgres, make_queue: MakeQueue
) -> None:
    # Use a local server: the backend PID of a remote one could be any process on this machine.
    migrate(postgres_server.url())
    engine, worker_engine = (create_engine(postgres_server.url()) for _ in range(2))
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    frozen: list[int] = []
    queue = make_queue(worker_engine, lease="2s", max_attempts=5)

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        if not frozen:
            frozen.append(session.execute(text("SELECT pg_backend_pid()")).scalar_one())
            os.kill(frozen[0], signal.SIGSTOP)

    queue.start()
    try:
        eventually(all_settled(engine))
        row = job_row(engine, job_id)
        assert (row["state"], row["attempts"]) == ("done", 2)
        assert row["last_error"].startswith("OperationalError")
    finally:
        for process in frozen:
            os.kill(process, signal.SIGCONT)
        queue.close()
        worker_engine.dispose()
        engine.dispose()
