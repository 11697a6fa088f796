"""Notifications of long, failed and joined transactions, and between processes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.exc import DataError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import notify
from tests.support.enqueuers import entry_points
from tests.support.entry_points import create_job_in_state, open_transaction
from tests.support.programs import await_line, program
from tests.support.queues import MakeQueue, all_settled
from tests.support.recording import Notifications, capture_commits, committed_jobs
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


@pytest.fixture
def expire_throttle(long_throttle: None, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """A function that ends the throttle interval, as if time had passed."""
    return lambda *_: monkeypatch.setattr(notify, "THROTTLE_INTERVAL", 0.0)


@pytest.mark.parametrize("method", ["enqueue", "replay", "joined session"])
def test_long_transaction_notifies(
    engine: Engine, notifications: Notifications, expire_throttle: Callable[..., None], method: str
) -> None:
    with engine.begin() as connection:
        brooq.enqueue(connection, Job("t"))

    with engine.begin() as connection:
        if method == "enqueue":
            brooq.enqueue(connection, Job("t"))
        elif method == "replay":
            brooq.replay(connection, create_job_in_state(engine, "dead"))
        else:
            with Session(connection) as session, session.begin():
                session.add(Job("t"))
        expire_throttle()

    assert notifications() == ["t", "t"]


@pytest.mark.parametrize(("driver", "kind"), [("psycopg_async", "session"), ("asyncpg", "connection")])
def test_long_async_transaction_notifies(
    database_url: URL, notifications: Notifications, expire_throttle: Callable[..., None], driver: str, kind: str
) -> None:
    async def main() -> None:
        engine = create_async_engine(database_url.set(drivername=f"postgresql+{driver}"))
        async with engine.begin() as connection:
            await brooq.aenqueue(connection, Job("t"))
        async with engine.connect() as connection:
            event.listen(connection.sync_connection, "commit", expire_throttle)
            target = connection if kind == "connection" else AsyncSession(connection)
            await brooq.aenqueue(target, Job("t"))
            await target.commit()
        await engine.dispose()

    asyncio.run(main())

    assert notifications() == ["t", "t"]


@pytest.mark.parametrize("notify_fails", [False, True])
def test_slow_session_commit_notifies(
    engine: Engine,
    session: Session,
    notifications: Notifications,
    expire_throttle: Callable[..., None],
    notify_fails: bool,
) -> None:
    session.add(Job("t"))
    session.commit()

    with session.begin():
        session.add(Job("t"))
        event.listen(session.connection(), "commit", expire_throttle)
        if notify_fails:
            event.listen(session.connection(), "before_cursor_execute", break_notify, retval=True)

    assert notifications() == (["t"] if notify_fails else ["t", "t"])
    assert len(committed_jobs(engine)) == 2


def break_notify(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> tuple[str, Any]:
    return "SELECT 1 / 0" if "pg_notify" in statement else statement, parameters


def test_commit_of_aborted_connection_reports_nothing(engine: Engine, notifications: Notifications) -> None:
    with engine.connect() as connection, capture_commits() as commits:
        brooq.enqueue(connection, Job("t"))
        with pytest.raises(DataError):
            connection.execute(text("SELECT 1 / 0"))
        connection.commit()

    assert (committed_jobs(engine), notifications(), commits) == ([], [], [])


def test_slow_handler_commit_notifies(
    engine: Engine, make_queue: MakeQueue, notifications: Notifications, expire_throttle: Callable[..., None]
) -> None:
    queue = make_queue(engine)

    @queue.handler("t", transactional=True)
    def handle(claim: brooq.Claim, session: Session) -> None:
        claim.chain(Job("next"))
        event.listen(session.connection(), "commit", expire_throttle)

    queue.enqueue(Job("t"))
    queue.enqueue(Job("next"))
    with queue:
        eventually(lambda: committed_jobs(engine)[0].state == "done")

    assert notifications().count("next") == 2


def test_failed_commit_does_not_start_throttle(
    engine: Engine, notifications: Notifications, long_throttle: None
) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE probe (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))

    with pytest.raises(IntegrityError), open_transaction("session", engine) as target:
        brooq.enqueue(target, Job("a"))
        target.execute(text("INSERT INTO probe VALUES (1), (1)"))
    with pytest.raises(IntegrityError), open_transaction("session", engine) as target:
        target.execute(text("INSERT INTO probe VALUES (1), (1)"))
        brooq.enqueue(target, Job("a"))
    assert notifications() == []

    with open_transaction("session", engine) as target:
        brooq.enqueue(target, Job("a"))
    assert notifications() == ["a"]


def test_joined_session_starts_throttle_at_outer_commit(
    engine: Engine, notifications: Notifications, long_throttle: None
) -> None:
    for outcome in ("rollback", "commit", "commit"):
        with engine.connect() as connection:
            transaction = connection.begin()
            with Session(connection, join_transaction_mode="create_savepoint") as session:
                session.add(Job("a"))
                session.commit()
            getattr(transaction, outcome)()

    assert notifications() == ["a"]


def test_throttle_is_per_engine(
    engine: Engine, database_url: URL, notifications: Notifications, long_throttle: None
) -> None:
    others = [create_engine(database_url) for _ in range(2)]
    for each_engine in [engine, *others, engine.execution_options(stream_results=False), *others]:
        with Session(each_engine) as session, session.begin():
            brooq.enqueue(session, Job("a"))

    assert notifications() == ["a"] * 3
    for each_engine in others:
        each_engine.dispose()


WORKER_SCRIPT = """
    import sys
    import sqlalchemy_brooq as brooq
    from sqlalchemy import create_engine

    queue = brooq.Queue(create_engine(sys.argv[1]), brooq.Config(poll_interval="10m"))
    queue.register("t", lambda claim: None)
    queue.run(ready=lambda: print("ready", flush=True))
"""


def test_notification_wakes_worker_in_another_process(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    with program(WORKER_SCRIPT, database_url) as worker:
        await_line(worker, "ready")
        for n, enqueue in enumerate([*entry_points(engine, make_queue(engine)).values()] * 3):
            time.sleep(notify.THROTTLE_INTERVAL)  # so that each job sends a notification
            enqueue(Job("t", n))
            eventually(all_settled(engine))
