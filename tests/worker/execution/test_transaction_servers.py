"""Transactional handlers on a server of their own: with two-phase commit, and with a frozen backend."""

from __future__ import annotations

import os
import signal

import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.migrations import migrate
from tests.support.local_postgres import LocalPostgres
from tests.support.queues import (
    MakeQueue,
    add_jobs,
    all_settled,
    count_rows,
)
from tests.support.session_actions import WRITES, connect, run_actions
from tests.support.transaction_cases import Note
from tests.support.waiting import eventually, job_row

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_two_phase_session_can_write_to_second_bind(make_queue: MakeQueue, driver: str) -> None:
    with LocalPostgres(durable=False, settings={"max_prepared_transactions": "4"}) as server:
        engine = create_engine(server.url(), poolclass=NullPool)
        migrate(engine)
        Note.metadata.create_all(engine)

        results = run_actions(
            engine, make_queue, driver, WRITES, binds={Note: connect(engine.url, driver)}, twophase=True
        )

        assert results == dict.fromkeys(WRITES, "done")
        assert count_rows(engine, "note") == len(WRITES)


def test_frozen_backend_during_settle_is_abandoned(postgres_server: LocalPostgres, make_queue: MakeQueue) -> None:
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
