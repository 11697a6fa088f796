"""Makes engines use the connection of a test, and provides transactions that are rolled back after a test."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import Any, Final

from sqlalchemy import Connection, Dialect, Engine, NullPool, event
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.testing.connection import ConnectionShare, SharedConnection

FAMILY: Final = frozenset({"psycopg", "psycopg_async"})
"""These count as one driver: a plain psycopg connection can also serve an async engine."""
READ_COMMITTED: Final = "READ COMMITTED"

AnyEngine = Engine | AsyncEngine


class SharedPool(NullPool):
    """A pool whose connections are shares of one connection."""

    def __init__(self, shared: SharedConnection, engine: Engine) -> None:
        super().__init__(lambda: ConnectionShare(shared), dialect=engine.dialect)
        self.shared = shared

    def recreate(self) -> SharedPool:
        """Return this pool: an engine that is disposed of during a test continues to use the test's connection."""
        return self


def engine_of(queue: Queue) -> Engine | AsyncEngine:
    """Return the application's engine, or raise `TypeError` if *queue* is not a `Queue`."""
    if not isinstance(queue, Queue):
        raise TypeError(f"a Queue is needed here, not {type(queue).__name__}")
    return queue.database.engine


def sync_engine(engine: AnyEngine) -> Engine:
    """Return *engine*, or the plain engine within an async one."""
    return engine.sync_engine if isinstance(engine, AsyncEngine) else engine


def route(engines: Iterable[AnyEngine], connection: Connection) -> tuple[SharedConnection, ExitStack]:
    """Let *engines* use the connection of a test until the returned stack is closed.

    Args:
        engines: The engines of the queue and of its handlers.
        connection: The test's connection.

    Raises:
        TypeError: An engine has another driver, or the connection is in autocommit mode.
    """
    shared = _shared(connection)
    with ExitStack() as stack:
        for engine in engines:
            sync = sync_engine(engine)
            if isinstance(sync.pool, SharedPool) and sync.pool.shared is shared:
                continue
            _check_driver(engine, connection)
            _introduce(sync, connection)
            stack.enter_context(_in_one_phase(sync.dialect))
            stack.enter_context(_told(sync))
            stack.callback(setattr, sync, "pool", sync.pool)
            sync.pool = SharedPool(shared, sync)
        return shared, stack.pop_all()


def _shared(connection: Connection) -> SharedConnection:
    """Return the shared connection of which *connection* is a share. If it is none, make it the shared one."""
    pooled = connection.connection
    driver = pooled.dbapi_connection
    if isinstance(driver, ConnectionShare):
        driver.begin()  # around what handlers begin: the test goes on in it when they have ended
        return driver.shared
    if getattr(driver, "autocommit", False):
        raise TypeError(
            "the test's session commits each statement, and nothing could be rolled back: bind it to"
            ' engine.execution_options(isolation_level="READ COMMITTED")'
        )
    return SharedConnection(driver)


@contextlib.contextmanager
def _told(engine: Engine) -> Iterator[None]:
    """Inform the shares of each statement that they send."""

    def tell(connection: Connection, _cursor: Any, statement: str, *_: Any) -> None:
        share = connection.connection.dbapi_connection
        if isinstance(share, ConnectionShare):
            share.sending(statement)

    event.listen(engine, "before_cursor_execute", tell)
    try:
        yield
    finally:
        event.remove(engine, "before_cursor_execute", tell)


@contextlib.contextmanager
def _in_one_phase(dialect: Dialect) -> Iterator[None]:
    """Replace two-phase transactions by normal ones: neither the test's transaction nor a savepoint can be prepared."""
    phases: dict[str, Callable[..., None]] = {
        "do_begin_twophase": lambda connection, _xid: dialect.do_begin(connection.connection),
        "do_prepare_twophase": lambda _connection, _xid: None,
        "do_commit_twophase": lambda connection, *_, **__: dialect.do_commit(connection.connection),
        "do_rollback_twophase": lambda connection, *_, **__: dialect.do_rollback(connection.connection),
    }
    for name, phase in phases.items():
        setattr(dialect, name, phase)
    try:
        yield
    finally:
        for name in phases:
            delattr(dialect, name)


def _check_driver(engine: AnyEngine, connection: Connection) -> None:
    ours, theirs = connection.dialect, engine.dialect
    if ours.is_async and not theirs.is_async:
        raise TypeError(
            f"an async session can't serve {engine!r}, whose users don't await: write a plain test, with a Session"
        )
    if ours.driver != theirs.driver and not {ours.driver, theirs.driver} <= FAMILY:
        instead = "an async test, with an AsyncSession" if theirs.is_async else f"a session on {theirs.driver}"
        raise TypeError(
            f"a session on {ours.driver} can't serve {engine!r}, which is on {theirs.driver}: use {instead}"
        )


def _introduce(engine: Engine, connection: Connection) -> None:
    """Let an engine that has never connected query the server's version and settings, as with its first connection."""
    if getattr(engine.dialect, "server_version_info", None) is not None:
        return
    if engine.dialect.is_async and not connection.dialect.is_async:
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(_touch(AsyncEngine(engine)))
    else:
        engine.dialect.initialize(Connection(engine, connection=connection.connection))


async def _touch(engine: AsyncEngine) -> None:
    """Connect once, and keep no connection in the pool, because it would belong to an event loop that ends."""
    async with engine.connect():
        pass
    await engine.dispose()


def unjoined(session: Session) -> Session:
    """Let *session*, which a test has bound to its connection, use the engine instead, and return it.

    The library sets the isolation level of its transactions, which is not possible within the test's transaction.
    """
    given = session.get_bind

    def get_bind(*arguments: Any, **options: Any) -> Engine | Connection:
        return given(*arguments, **options).engine

    session.get_bind = get_bind  # type: ignore[method-assign]
    return session


@contextlib.contextmanager
def rolled_back(queue: Queue, *engines: AnyEngine) -> Iterator[Session]:
    """Yield a session in a transaction that is rolled back at the end, with everything that the application has
    written.

    Until then, every connection that the queue's engine returns is a part of that transaction, whether for a request, a
    fixture or a handler. They see what the others commit, and nobody else sees it.

    Args:
        queue: The application's queue. If it has an ``AsyncEngine`` with another driver than psycopg, use
            `arolled_back`.
        engines: Other engines that the application uses for the same database.
    """
    engine = engine_of(queue)
    source = engine if isinstance(engine, Engine) else queue.worker_engine()
    with source.connect() as connection:
        connection.execution_options(isolation_level=READ_COMMITTED)
        if isinstance(engine, AsyncEngine):
            connection.detach()  # made for this test alone: nobody would close it in the pool that it came from
        shared, routes = route([engine, *engines], connection)
        # All is taken back ahead of the session's own end, which then has nothing left to undo.
        with routes, Session(sync_engine(engine)) as session, taken_back(shared):
            yield session


@contextlib.contextmanager
def taken_back(shared: SharedConnection) -> Iterator[None]:
    """Undo at the end of the ``with`` block whatever was written in it, also what was committed."""
    savepoint = shared.savepoint()
    try:
        yield
    finally:
        shared.roll_back(savepoint, quietly=True)


@contextlib.asynccontextmanager
async def arolled_back(queue: Queue, *engines: AnyEngine) -> AsyncIterator[AsyncSession]:
    """Like `rolled_back`, for ``async def`` tests and a queue with an ``AsyncEngine`` of any driver."""
    engine = engine_of(queue)
    if not isinstance(engine, AsyncEngine):
        raise TypeError("arolled_back() is for a queue with an AsyncEngine; this one has an Engine: use rolled_back()")
    async with engine.connect() as connection:
        await connection.execution_options(isolation_level=READ_COMMITTED)
        shared, routes = await connection.run_sync(lambda inner: route([engine, *engines], inner))
        with routes:
            async with AsyncSession(engine, expire_on_commit=False) as session:
                savepoint = await connection.run_sync(lambda _: shared.savepoint())
                try:
                    yield session
                finally:
                    await connection.run_sync(lambda _: shared.roll_back(savepoint, quietly=True))
    await engine.dispose()  # the next test may have another event loop, in which these connections don't work
