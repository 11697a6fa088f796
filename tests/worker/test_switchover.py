"""Connections whose server has become read-only are replaced, and cost a job no attempt."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows, create_probe_table
from tests.support.session_actions import connect
from tests.support.waiting import eventually, job_row

INSERT = text("INSERT INTO probe (n) VALUES (1)")
PID = text("SELECT pg_backend_pid()")


def demote_pool(engine: Engine) -> None:
    """Leave three connections in the pool that behave like those of a former primary."""
    with contextlib.ExitStack() as stack:
        for connection in [stack.enter_context(engine.connect()) for _ in range(3)]:
            connection.execute(text("SET default_transaction_read_only = on"))
            connection.commit()


@pytest.mark.parametrize(
    ("driver", "kind"),
    [
        ("psycopg", "own session"),
        *(
            pytest.param(*case, marks=pytest.mark.extended)
            for case in [
                ("psycopg", "transactional"),
                ("psycopg", "step"),
                ("psycopg2", "swallowed"),
                ("psycopg2", "own session"),
                ("psycopg_async", "transactional"),
                ("asyncpg", "transactional"),
                ("asyncpg", "own session"),
            ]
        ),
    ],
)
def test_job_succeeds_after_switchover(engine: Engine, make_queue: MakeQueue, driver: str, kind: str) -> None:
    create_probe_table(engine)
    application = connect(engine.url, driver)
    sync_engine = getattr(application, "sync_engine", application)
    queue = make_queue(application, options={"worker_engine": engine}, max_attempts=1)
    errors: list[object] = []
    event.listen(sync_engine, "handle_error", errors.append)

    def write() -> None:
        with Session(sync_engine) as session, session.begin():
            session.execute(INSERT)

    def swallow(_: brooq.Claim, session: Session) -> None:
        with contextlib.suppress(DBAPIError):
            session.execute(INSERT)

    async def awrite(_: brooq.Claim) -> None:
        await greenlet_spawn(write)

    async def atransactional(_: brooq.Claim, session: AsyncSession) -> None:
        await session.execute(INSERT)

    handlers: dict[str, Any] = {
        "own session": awrite if "async" in driver else lambda _: write(),
        "transactional": atransactional if "async" in driver else lambda _, session: session.execute(INSERT),
        "swallowed": swallow,
        "step": lambda claim: claim.step("write", write),
    }
    queue.register("t", handlers[kind], transactional=kind in ("transactional", "swallowed"), retry_on=KeyError)
    (job_id,) = add_jobs(engine, brooq.Job("t"))

    async def main() -> None:
        await greenlet_spawn(demote_pool, sync_engine)
        async with queue:
            await asyncio.to_thread(eventually, all_settled(engine))
        await greenlet_spawn(sync_engine.dispose)

    asyncio.run(main())

    assert (job_row(engine, job_id)["state"], count_rows(engine)) == ("done", 1)
    assert len(errors) == (2 if kind == "swallowed" else 1)  # the other two connections were never used


def test_transaction_can_still_read_after_a_rejected_write(engine: Engine, make_queue: MakeQueue) -> None:
    create_probe_table(engine)
    make_queue(engine)
    demote_pool(engine)

    with engine.connect() as connection:
        pid = connection.scalar(PID)
        with pytest.raises(DBAPIError, match="read-only"), connection.begin_nested():
            connection.execute(INSERT)

        assert connection.scalar(PID) == pid


def test_read_only_transactions_and_other_engines_keep_their_connections(engine: Engine, make_queue: MakeQueue) -> None:
    def fail_to_write(connection: Connection) -> None:
        connection.execute(text("SET TRANSACTION READ ONLY"))
        with pytest.raises(DBAPIError, match="read-only"):
            connection.execute(INSERT)

    create_probe_table(engine)
    make_queue(engine)
    replica = connect(engine.url.update_query_dict({"options": "-cdefault_transaction_read_only=on"}), "psycopg")

    for each in (engine, replica):
        with each.connect() as connection:
            pid = connection.scalar(PID)
            fail_to_write(connection)
        with each.connect() as connection:
            assert connection.scalar(PID) == pid
    replica.dispose()
