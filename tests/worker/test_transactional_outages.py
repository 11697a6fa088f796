"""Transactional handlers whose connection or commit fails: the effect is there once, and so is the outcome."""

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
from sqlalchemy import Connection, Engine, NullPool, create_engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.transaction import GuardedSession
from tests.support.proxies import muted
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled
from tests.support.sync_async import LEVELS, MakeHarness, only_async, write_effect
from tests.support.waiting import eventually, job_row


def end_backend(connection: Connection) -> None:
    """End the server's side of *connection*, and wait until it has noticed."""
    pid = connection.connection.driver_connection.info.backend_pid  # type: ignore[union-attr]
    with contextlib.closing(psycopg.connect(_conninfo(connection), autocommit=True)) as other:
        other.execute("SELECT pg_terminate_backend(%s, 5000)", [pid])


def _conninfo(connection: Connection) -> str:
    return connection.engine.url.set(drivername="postgresql").render_as_string(hide_password=False)


class AtFirstCommit:
    """Does something to the first connection on *engine* that commits after it has written an outcome."""

    def __init__(self, engine: Engine, act: Callable[[Connection], object]) -> None:
        self._writers: set[Connection] = set()
        self._act = act
        self.acted = 0
        event.listen(engine, "before_cursor_execute", self._on_statement)
        event.listen(engine, "commit", self._on_commit)

    def _on_statement(self, connection: Connection, _cursor: Any, statement: str, *_: Any) -> None:
        if "INSERT INTO note" in statement or "follow-up" in statement:
            self._writers.add(connection)

    def _on_commit(self, connection: Connection) -> None:
        if connection in self._writers and not self.acted:
            self.acted += 1
            self._act(connection)


@pytest.mark.parametrize("level", LEVELS)
def test_a_commit_that_fails_is_a_failed_attempt_and_the_effect_is_there_once(
    make_harness: MakeHarness, level: str | None
) -> None:
    harness = make_harness(workers=1, level=level)
    commits = AtFirstCommit(harness.sync_engine, end_backend)
    harness.transactional("t", lambda _, session: write_effect(session, 1))
    (job_id,) = harness.add(brooq.Job("t"))

    harness.start()

    found = harness.wait_for_state(job_id, "done", "dead")
    assert (found["state"], found["attempts"], commits.acted) == ("done", 2, 1)
    assert found["last_error"].startswith("OperationalError")
    assert (harness.notes(), harness.outcomes("t")) == ([1], {"failed": 1, "done": 1})


@pytest.mark.parametrize("outage", [False, True])
def test_a_commit_whose_answer_is_lost_is_found_out_about(make_harness: MakeHarness, *, outage: bool) -> None:
    harness = make_harness(workers=1)

    def commit_and_lose(connection: Connection) -> None:
        connection.connection.dbapi_connection.commit()  # type: ignore[union-attr]
        if outage:
            with harness.engine.begin() as other:
                other.execute(text(END_PUMPS))
        raise OperationalError("COMMIT", {}, ConnectionError("no answer"))

    commits = AtFirstCommit(harness.sync_engine, commit_and_lose)
    harness.transactional("t", lambda _, session: write_effect(session, 1))
    (job_id,) = harness.add(brooq.Job("t"))

    harness.start()

    found = harness.wait_for_state(job_id, "done", "dead")
    assert (harness.notes(), harness.outcomes("t"), commits.acted) == ([1], {"done": 1}, 1)
    assert (found["state"], found["attempts"]) == ("done", 1)


@only_async
def test_a_task_that_is_canceled_during_the_commit_has_succeeded(
    make_harness: MakeHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness = make_harness(workers=1)
    tasks: list[asyncio.Task[Any]] = []

    @harness.queue.handler("t", transactional=True)
    async def handle(claim: brooq.Claim, session: AsyncSession) -> None:
        tasks.extend(filter(None, [asyncio.current_task()]))
        await session.execute(text("INSERT INTO note VALUES (1)"))

    commits = AtFirstCommit(harness.sync_engine, lambda _: tasks[0].cancel())
    (job_id,) = harness.add(brooq.Job("t"))

    harness.start()

    found = harness.wait_for_state(job_id, "done", "dead")
    eventually(lambda: harness.outcomes("t") == {"done": 1})
    assert (found["state"], found["attempts"], harness.notes(), commits.acted) == ("done", 1, [1], 1)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


END_PUMPS = (
    "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
    " WHERE datname = current_database() AND pid <> pg_backend_pid() AND query LIKE '%picked%'"
)


def test_what_a_handler_raises_counts_although_its_connection_is_dead(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1)

    def handle(claim: brooq.Claim, session: Session) -> None:
        write_effect(session, 1)
        end_backend(session.connection())
        raise brooq.CancelJob("not any more")

    harness.transactional("t", handle)
    harness.transactional("innocent", lambda _, session: write_effect(session, 2))
    job_id, other = harness.add(brooq.Job("t"), brooq.Job("innocent"))
    harness.start()

    assert harness.wait_for_state(job_id, "canceled", "failed", "dead")["last_error"] == "CancelJob: not any more"
    harness.wait_for_state(other, "done")
    assert harness.notes() == [2]


drivers = pytest.mark.parametrize("driver", ["psycopg", "psycopg_async", "asyncpg"])


@contextlib.contextmanager
def silenced(
    engine: Engine, make_queue: MakeQueue, driver: str, end: Callable[[Session], object], **changes: Any
) -> Iterator[UUID]:
    """Run a job whose transactional handler calls *end* when the server has fallen silent, and yield its id."""
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    with muted(engine.url) as (url, silent):
        port = int(str(url.query["port"]))
        address = url.set(drivername=f"postgresql+{driver}", host="127.0.0.1", port=port, query={})

        def plain(claim: brooq.Claim, session: Session) -> None:
            session.connection()
            silent.set()
            end(session)

        async def coroutine(claim: brooq.Claim, session: AsyncSession) -> None:
            await session.run_sync(partial(plain, claim))

        options: dict[str, Any] = {"worker_engine": engine}
        if driver == "psycopg":
            options["session_factory"] = sessionmaker(create_engine(address, poolclass=NullPool))
        theirs = engine if driver == "psycopg" else create_async_engine(address, poolclass=NullPool)
        settings = {"workers": 1, "max_attempts": 1, "lease": SHORT_LEASE, "reaper_period": "1m"}
        queue = make_queue(theirs, options=options, **(settings | changes))
        queue.register("t", plain if driver == "psycopg" else coroutine, brooq.HandlerOptions(transactional=True))
        queue.start()
        yield job_id
        queue.close()


@pytest.mark.slow
@drivers
def test_a_silent_server_does_not_keep_an_attempt_that_is_settled(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, driver: str
) -> None:
    with silenced(engine, make_queue, driver, lambda _: None):
        eventually(lambda: "attempt 1 raised" in caplog.text)
    assert "attempt_timeout" not in caplog.text  # the handler had returned


@drivers
def test_a_silent_server_does_not_change_what_a_handler_has_raised(
    engine: Engine, make_queue: MakeQueue, driver: str
) -> None:
    def end(_: Session) -> None:
        raise brooq.CancelJob("not any more")

    with silenced(engine, make_queue, driver, end) as job_id:
        eventually(all_settled(engine))
    assert job_row(engine, job_id)["last_error"] == "CancelJob: not any more"


@drivers
def test_a_silent_server_does_not_keep_the_slot_of_a_handler_that_waits_for_it(
    engine: Engine, make_queue: MakeQueue, driver: str
) -> None:
    ended = threading.Event()

    def end(session: Session) -> None:
        try:
            session.execute(text("SELECT 1"))
        finally:
            ended.set()

    # Long enough to connect and begin: a handler that never began has nothing to wait for.
    limits = {"attempt_timeout": "2s", "max_execution_timeout": "2500ms", "watchdog_grace": "300ms"}
    with silenced(engine, make_queue, driver, end, **limits) as job_id:
        eventually(all_settled(engine))
        eventually(ended.is_set)
    assert job_row(engine, job_id)["last_error"].startswith("MaxExecutionExceeded: ")


def test_a_connection_is_not_broken_once_it_is_somebody_elses(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = create_engine(engine.url, pool_size=1, max_overflow=0)
    begun, taken, broken = threading.Event(), threading.Event(), threading.Event()

    def break_late(loan: GuardedSession) -> None:
        begun.set()
        taken.wait(0.5)
        abort(loan)
        broken.set()

    def handle(claim: brooq.Claim, session: Session) -> None:
        begun.wait(10.0)  # ignores its interruption, and returns in the moment in which it is cut off

    abort = GuardedSession.abort
    monkeypatch.setattr(GuardedSession, "abort", break_late)
    limits: dict[str, Any] = {"attempt_timeout": "50ms", "max_execution_timeout": "100ms", "watchdog_grace": "50ms"}
    queue = make_queue(engine, options={"session_factory": sessionmaker(pool)}, workers=1, max_attempts=1, **limits)
    queue.register("t", handle, brooq.HandlerOptions(transactional=True))
    add_jobs(engine, brooq.Job("t"))

    queue.start()
    assert begun.wait(10.0)
    with pool.connect() as connection:
        taken.set()
        assert broken.wait(10.0)
        assert connection.scalar(text("SELECT 1")) == 1
    queue.close()
    pool.dispose()
