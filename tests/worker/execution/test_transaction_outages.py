"""Transactional handlers when the server stops responding, a connection is lost or a commit is interrupted."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from uuid import UUID

import psycopg
import pytest
from sqlalchemy import URL, Connection, Engine, NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import greenlet_spawn

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.execution.guard import GuardedSession
from tests.support.commit_faults import AtFirstCommit, terminate_backend
from tests.support.host import host_process
from tests.support.proxies import firewall, muted
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.sync_async import MakeHarness, only_async
from tests.support.waiting import eventually, job_row

pytestmark = pytest.mark.extended


drivers = pytest.mark.parametrize("driver", ["psycopg", "psycopg_async", "asyncpg"])


@contextlib.contextmanager
def unresponsive_server(
    engine: Engine, make_queue: MakeQueue, driver: str, body: Callable[[Session], object], **changes: Any
) -> Iterator[UUID]:
    """Run a transactional handler that calls *body* after the server stops responding. Yield the job's ID."""
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    with muted(engine.url) as (url, silent):
        port = int(str(url.query["port"]))
        proxy_url = url.set(drivername=f"postgresql+{driver}", host="127.0.0.1", port=port, query={})

        def sync_handler(claim: brooq.Claim, session: Session) -> None:
            session.connection()
            silent.set()
            body(session)

        async def async_handler(claim: brooq.Claim, session: AsyncSession) -> None:
            await session.run_sync(partial(sync_handler, claim))

        options: dict[str, Any] = {"worker_engine": engine}
        if driver == "psycopg":
            options["session_factory"] = sessionmaker(create_engine(proxy_url, poolclass=NullPool))
        queue_engine = engine if driver == "psycopg" else create_async_engine(proxy_url, poolclass=NullPool)
        settings = {"workers": 1, "max_attempts": 1, "lease": SHORT_LEASE, "reaper_period": "1m"}
        queue = make_queue(queue_engine, options=options, **(settings | changes))
        queue.register(
            "t", sync_handler if driver == "psycopg" else async_handler, brooq.HandlerOptions(transactional=True)
        )
        queue.start()
        yield job_id
        queue.close()


@drivers
def test_unresponsive_server_does_not_block_settling(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, driver: str
) -> None:
    with unresponsive_server(engine, make_queue, driver, lambda _: None):
        eventually(lambda: "attempt 1 raised" in caplog.text)
    assert "attempt_timeout" not in caplog.text  # the handler had returned


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_unresponsive_server_does_not_mask_handler_exception(
    engine: Engine, make_queue: MakeQueue, driver: str
) -> None:
    def body(_: Session) -> None:
        raise brooq.CancelJob("not any more")

    with unresponsive_server(engine, make_queue, driver, body) as job_id:
        eventually(all_settled(engine))
    assert job_row(engine, job_id)["last_error"] == "CancelJob: not any more"


@drivers
def test_unresponsive_server_does_not_hold_slot(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    if driver == "psycopg_async" and not psycopg.capabilities.has_cancel_safe():
        pytest.skip("before libpq 17, a cancel request holds the GIL, which the test's proxy needs")
    finished = threading.Event()

    def body(session: Session) -> None:
        try:
            session.execute(text("SELECT 1"))
        finally:
            finished.set()

    # Long enough to connect and begin: a handler that never began has nothing to wait for.
    limits = {"attempt_timeout": "2s", "max_execution_timeout": "2500ms", "watchdog_grace": "300ms"}
    with unresponsive_server(engine, make_queue, driver, body, **limits) as job_id:
        eventually(all_settled(engine))
        eventually(finished.is_set)
    assert job_row(engine, job_id)["last_error"].startswith("MaxExecutionExceeded: ")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async", "asyncpg"])
def test_silently_dropped_connection_is_replaced(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, driver: str
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.execution.transaction.CONNECT_TIMEOUT", 1)
    monkeypatch.setattr("sqlalchemy_brooq.db.connecting.PING_AFTER", 0)

    async def async_handler(claim: brooq.Claim, session: AsyncSession) -> None:
        pass

    async def main(url: URL, drop: Callable[[], None]) -> None:
        pooled: Any = (create_async_engine if "async" in driver else create_engine)(url)
        queue = make_queue(pooled, options={"worker_engine": engine}, lease="10m", attempt_timeout="5m")
        queue.register("t", async_handler if "async" in driver else lambda claim, session: None, transactional=True)
        async with queue:
            for count in (1, 2):
                drop()
                add_jobs(engine, brooq.Job("t"))
                await asyncio.to_thread(eventually, lambda: all_settled(engine)() and not pooled.pool.checkedout())
                assert count_by_state(engine) == {"done": count}
        await greenlet_spawn(getattr(pooled, "sync_engine", pooled).dispose)

    with firewall(engine.url) as (url, drop):
        port = int(str(url.query["port"]))
        query = {"ssl": "disable"} if driver == "asyncpg" else {"sslmode": "disable"}
        asyncio.run(main(url.set(drivername=f"postgresql+{driver}", host="127.0.0.1", port=port, query=query), drop))
    with engine.connect() as connection:
        assert connection.scalars(text("SELECT last_error FROM job")).all() == [None, None]


def test_connection_is_not_aborted_after_returning_to_pool(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = create_engine(engine.url, pool_size=1, max_overflow=0)
    started, taken, broken = threading.Event(), threading.Event(), threading.Event()

    def delayed_abort(guarded: GuardedSession) -> None:
        started.set()
        taken.wait(0.5)
        abort(guarded)
        broken.set()

    def handle(claim: brooq.Claim, session: Session) -> None:
        started.wait(10.0)  # ignores its interruption and returns just as its connection is aborted

    abort = GuardedSession.abort
    monkeypatch.setattr(GuardedSession, "abort", delayed_abort)
    limits: dict[str, Any] = {"attempt_timeout": "50ms", "max_execution_timeout": "100ms", "watchdog_grace": "50ms"}
    queue = make_queue(engine, options={"session_factory": sessionmaker(pool)}, workers=1, max_attempts=1, **limits)
    queue.register("t", handle, brooq.HandlerOptions(transactional=True))
    add_jobs(engine, brooq.Job("t"))

    queue.start()
    assert started.wait(10.0)
    with pool.connect() as connection:
        taken.set()
        assert broken.wait(10.0)
        assert connection.scalar(text("SELECT 1")) == 1
    queue.close()
    pool.dispose()


@only_async
def test_cancellation_during_commit_still_succeeds(make_harness: MakeHarness, caplog: pytest.LogCaptureFixture) -> None:
    harness = make_harness(workers=1)
    tasks: list[asyncio.Task[Any]] = []

    @harness.queue.handler("t", transactional=True)
    async def handle(claim: brooq.Claim, session: AsyncSession) -> None:
        tasks.extend(filter(None, [asyncio.current_task()]))
        await session.execute(text("INSERT INTO note VALUES (1)"))

    commits = AtFirstCommit(harness.sync_engine, lambda _: tasks[0].cancel())
    (job_id,) = harness.add(brooq.Job("t"))

    harness.start()

    row = harness.wait_for_state(job_id, "done", "dead")
    eventually(lambda: harness.outcomes("t") == {"done": 1})
    assert (row["state"], row["attempts"], harness.notes(), commits.calls) == ("done", 1, [1], 1)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_outage_while_preparing_the_connection_costs_no_attempt(engine: Engine, make_queue: MakeQueue) -> None:
    application_engine = create_engine(engine.url)
    faults = ["disconnect", "refuse"]

    @event.listens_for(application_engine, "before_cursor_execute")
    def disconnect(connection: Connection, _cursor: Any, statement: str, *_: Any) -> None:
        if "pg_backend_pid" in statement and "disconnect" in faults:
            faults.remove("disconnect")
            terminate_backend(connection)

    @event.listens_for(application_engine, "do_connect")
    def refuse(*_: Any) -> None:
        if faults == ["refuse"]:
            faults.clear()
            raise psycopg.OperationalError("the server is restarting")

    queue = make_queue(engine, options={"session_factory": sessionmaker(application_engine)}, max_attempts=1)
    queue.register("t", lambda claim, session: None, transactional=True)
    add_jobs(engine, brooq.Job("t"))

    with host_process(), queue:  # its handle_error listener raises the driver's errors
        eventually(all_settled(engine))
    application_engine.dispose()

    assert (count_by_state(engine), faults) == ({"done": 1}, [])
