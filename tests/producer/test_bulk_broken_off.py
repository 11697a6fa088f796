"""Calls for many jobs that are broken off: no broken connection is left behind."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.databases import IN_CURRENT_DATABASE, has_lock_waiter
from tests.support.waiting import eventually


@pytest.fixture
def locked(engine: Engine) -> Iterator[Callable[[], bool]]:
    """Hold a lock that every writer waits for; the function tells whether somebody does."""
    with engine.begin() as holder:
        holder.execute(text("LOCK TABLE job"))
        yield lambda: has_lock_waiter(engine)


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_a_canceled_task_leaves_no_broken_connection_behind(
    database_url: URL, locked: Callable[[], bool], driver: str
) -> None:
    async def main() -> None:
        own = create_async_engine(database_url.set(drivername=f"postgresql+{driver}"), pool_size=1, max_overflow=0)

        async def enqueue() -> None:
            async with AsyncSession(own) as session, session.begin():
                await brooq.aenqueue_many(session, [Job("t") for _ in range(500)])

        task = asyncio.create_task(enqueue())
        while not locked():
            await asyncio.sleep(0.01)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        async with own.connect() as connection:
            assert await connection.scalar(text("SELECT 1")) == 1
        await own.dispose()

    asyncio.run(main())


@pytest.fixture
def interrupt() -> Iterator[Callable[[], None]]:
    """What interrupts the test as Ctrl-C would."""
    main = threading.get_ident()
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    yield lambda: signal.pthread_kill(main, signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, before)


def test_an_interrupt_leaves_no_broken_connection_behind(
    database_url: URL, locked: Callable[[], bool], interrupt: Callable[[], None]
) -> None:
    own = create_engine(database_url, pool_size=1, max_overflow=0)

    def interrupt_it() -> None:
        eventually(locked)
        interrupt()

    interrupting = threading.Thread(target=interrupt_it)
    backend = text("SELECT pg_backend_pid()")
    with own.connect() as connection:
        before = connection.scalar(backend)
    with pytest.raises(KeyboardInterrupt), Session(own) as session, session.begin():
        interrupting.start()
        brooq.enqueue_many(session, [Job("t") for _ in range(500)])
    interrupting.join()

    with own.connect() as connection:
        assert connection.scalar(backend) != before  # as after any statement of SQLAlchemy's that was interrupted
    own.dispose()


def test_a_connection_that_breaks_is_sqlalchemys_error(
    database_url: URL, engine: Engine, locked: Callable[[], bool]
) -> None:
    own = create_engine(database_url)

    def terminate() -> None:
        eventually(locked)
        with engine.begin() as connection:
            connection.execute(
                text(f"SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted AND {IN_CURRENT_DATABASE}")
            )

    terminating = threading.Thread(target=terminate)
    terminating.start()
    with pytest.raises(OperationalError) as caught, Session(own) as session, session.begin():
        brooq.enqueue_many(session, [Job("t") for _ in range(500)])
    terminating.join()

    assert caught.value.connection_invalidated
    with own.connect() as connection:
        assert connection.scalar(text("SELECT 1")) == 1
    own.dispose()
