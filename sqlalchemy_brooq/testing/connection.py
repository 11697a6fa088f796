"""Runs a whole test in one transaction, by routing the application's engines to a single connection.

Each connection that an engine hands out is a `VirtualConnection`, whose transactions are savepoints in the test's.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import Any, Final
from unittest.mock import patch

from sqlalchemy import Connection, Dialect, Engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.claim import running_claim
from sqlalchemy_brooq.db.engines import sync_engine
from sqlalchemy_brooq.db.errors import sqlstate, standard_errors
from sqlalchemy_brooq.db.sql.testing import existing_jobs
from sqlalchemy_brooq.db.transactions import READ_COMMITTED
from sqlalchemy_brooq.models import BIND_ARGUMENTS, require_postgresql
from sqlalchemy_brooq.producer.insert import duplicate_listeners
from sqlalchemy_brooq.producer.orm.session import expect_discard
from sqlalchemy_brooq.queue import Queue, queue_state
from sqlalchemy_brooq.runtime.lifecycle import QueueState
from sqlalchemy_brooq.testing import schedules
from sqlalchemy_brooq.testing.savepoints import (
    OlderJobs,
    SharedConnection,
    SharedPool,
    VirtualConnection,
)
from sqlalchemy_brooq.testing.sessions import release_sessions
from sqlalchemy_brooq.util.compat import in_greenlet, shard_router, wrap_connection
from sqlalchemy_brooq.util.platforms import new_event_loop
from sqlalchemy_brooq.worker.execution.eventloop import running_loop

_PSYCOPG_DRIVERS: Final = frozenset({"psycopg", "psycopg_async"})
"""These count as one driver, because a sync psycopg connection can also serve an async engine."""
_SCHEMA_ERRORS: Final = "42"
"""The class of the SQLSTATEs for a missing table, column or privilege."""
_original_engine_for_sync_call: Final = QueueState.engine_for_sync_call

AnyEngine = Engine | AsyncEngine


@contextlib.contextmanager
def rolled_back(queue: Queue, *engines: AnyEngine) -> Iterator[Session]:
    """Yield a session in a transaction that is rolled back at the end, along with all of the application's writes.

    Until then, every connection from the queue's engine takes part in that transaction, whether it is used by a
    request, a fixture or a handler. These connections see each other's commits, which stay invisible to others.
    `drain` and the assertions ignore the jobs that exist when the block begins.
    The session has the class of the queue's sessions, such as SQLModel's ``Session``.

    Args:
        queue: The application's queue. If it has an ``AsyncEngine`` with a driver other than psycopg, use
            `arolled_back`.
        engines: Other engines that the application uses for the same database.
    """
    engine = get_engine(queue)
    source = engine if isinstance(engine, Engine) else queue_state(queue).worker_engine()
    session_class = queue_state(queue).database.session_class()
    session_class = getattr(session_class, "sync_session_class", session_class)
    with source.connect() as connection:
        connection.execution_options(isolation_level=READ_COMMITTED)
        if isinstance(engine, AsyncEngine):
            connection.detach()  # it would otherwise stay open in a pool that nobody disposes of
        shared, routes = _begin_test([engine, *engines], connection)
        if not isinstance(connection.connection.dbapi_connection, VirtualConnection):  # not nested in another block
            routes.callback(release_sessions, shared)
        # Discard the writes before the session closes, so that its rollback has nothing to warn about.
        with routes, session_class(sync_engine(engine)) as session, shared.discard_writes():
            schedules.declared[session] = queue_state(queue).registry.schedules
            yield session
            expect_discard(session)


@contextlib.asynccontextmanager
async def arolled_back(queue: Queue, *engines: AnyEngine) -> AsyncIterator[AsyncSession]:
    """Like `rolled_back`, for ``async def`` tests and a queue with an ``AsyncEngine`` of any driver."""
    engine = get_engine(queue)
    if not isinstance(engine, AsyncEngine):
        raise TypeError("arolled_back() requires a queue with an AsyncEngine: use rolled_back() for an Engine")
    async with contextlib.AsyncExitStack() as cleanup, engine.connect() as connection:
        # The next test may have another event loop, in which these connections don't work.
        cleanup.push_async_callback(engine.dispose)
        await connection.execution_options(isolation_level=READ_COMMITTED)
        shared, routes = await connection.run_sync(lambda inner: _begin_test([engine, *engines], inner))
        with routes:
            async with queue_state(queue).database.session_class()(engine, expire_on_commit=False) as session:
                schedules.declared[session.sync_session] = queue_state(queue).registry.schedules
                savepoint = await connection.run_sync(lambda _: shared.savepoint())
                try:
                    yield session
                finally:
                    expect_discard(session.sync_session)
                    await connection.run_sync(lambda _: shared.rollback(savepoint, quietly=True))


def get_engine(queue: Queue) -> Engine | AsyncEngine:
    """Return the application's engine, or raise `TypeError` if *queue* is not a `Queue`."""
    if not isinstance(queue, Queue):
        raise TypeError(f"queue must be a Queue, got {type(queue).__name__}")
    require_postgresql(queue_state(queue).database.engine.dialect)
    return queue_state(queue).database.engine


def find_older_jobs(session: Session) -> OlderJobs:
    """Return the jobs that existed before the test of *session* began. There are none outside of `rolled_back`."""
    pool = None if shard_router(session) else session.get_bind(**BIND_ARGUMENTS).engine.pool
    return pool.shared.older if isinstance(pool, SharedPool) else OlderJobs()


def _begin_test(engines: Iterable[AnyEngine], connection: Connection) -> tuple[SharedConnection, ExitStack]:
    """Call `route_engines`. Until the returned stack is closed, also track the older jobs and their duplicates."""
    older = _read_jobs(connection)
    shared, routes = route_engines(engines, connection)
    routes.enter_context(patch.object(shared, "older", older))
    duplicate_listeners.append(shared.duplicates.__setitem__)
    routes.callback(duplicate_listeners.remove, shared.duplicates.__setitem__)
    return shared, routes


def _read_jobs(connection: Connection) -> OlderJobs:
    """Return the IDs of all existing jobs.

    A comparison of timestamps could not tell them from the test's jobs later, because `advance` changes timestamps.
    """
    try:
        with standard_errors(connection.dialect):
            rows = connection.execute(existing_jobs()).all()
    except DBAPIError as error:
        if not (sqlstate(error) or "").startswith(_SCHEMA_ERRORS):
            raise
        rows = []  # the test may create the tables itself
    connection.rollback()
    return OlderJobs(frozenset(id_ for id_, _ in rows), frozenset(id_ for id_, is_open in rows if is_open))


def route_engines(engines: Iterable[AnyEngine], connection: Connection) -> tuple[SharedConnection, ExitStack]:
    """Make *engines* use the test's *connection* until the returned stack is closed.

    Raises:
        TypeError: An engine has a different driver, or the connection is in autocommit mode.
    """
    shared = _share_connection(connection)
    with ExitStack() as stack:
        stack.enter_context(patch.object(shared, "is_routed", new=True))
        stack.enter_context(patch.object(QueueState, "engine_for_sync_call", _engine_for_sync_call))
        for engine in map(sync_engine, engines):
            if isinstance(engine.pool, SharedPool) and engine.pool.shared is shared:
                continue
            _check_driver(engine, connection)
            _initialize_dialect(engine, connection)
            _disable_two_phase(engine.dialect, stack)
            stack.enter_context(before_execute(engine, _track_statement))
            stack.callback(setattr, engine, "pool", engine.pool)
            engine.pool = SharedPool(shared, engine)
        return shared, stack.pop_all()


def _engine_for_sync_call(state: QueueState, name: str) -> Engine:
    """Keep a sync task's calls, such as ``queue.enqueue()``, in the test's transaction.

    If the queue has an ``AsyncEngine``, they would otherwise commit through the worker's engine.
    """
    engine = sync_engine(state.database.engine)
    can_block = running_loop() is None or in_greenlet()
    if isinstance(engine.pool, SharedPool) and running_claim.get() is not None and can_block:
        return engine
    return _original_engine_for_sync_call(state, name)


@contextlib.contextmanager
def before_execute(engine: Engine, callback: Callable[[Connection, str, Any], None]) -> Iterator[None]:
    """Call *callback* with the connection, SQL string and statement object before each statement of *engine*."""

    def listener(connection: Connection, _cursor: Any, sql: str, _parameters: Any, context: Any, _many: bool) -> None:
        callback(connection, sql, None if context is None else context.invoked_statement)

    event.listen(engine, "before_cursor_execute", listener)
    try:
        yield
    finally:
        event.remove(engine, "before_cursor_execute", listener)


def _share_connection(connection: Connection) -> SharedConnection:
    """Return the `SharedConnection` behind the test's *connection*, or a new one outside of `rolled_back`."""
    driver = connection.connection.dbapi_connection
    if isinstance(driver, VirtualConnection):
        driver.begin()  # the test's transaction must enclose those of the handlers, because it outlives them
        return driver.shared
    if getattr(driver, "autocommit", False):
        raise TypeError(
            "the test's session is in autocommit mode and cannot be rolled back: bind it to"
            ' engine.execution_options(isolation_level="READ COMMITTED")'
        )
    return SharedConnection(connection)


def _check_driver(engine: Engine, connection: Connection) -> None:
    actual, required = connection.dialect, engine.dialect
    if actual.is_async and not required.is_async:
        raise TypeError(f"an async session cannot serve the sync {engine!r}: write a sync test with a Session")
    if actual.driver != required.driver and not {actual.driver, required.driver} <= _PSYCOPG_DRIVERS:
        fix = f"use a session on {required.driver}, or call queue.bind() with the engine of this session"
        if required.is_async and not actual.is_async:
            fix = "use an async test with an AsyncSession"
        raise TypeError(f"the session uses {actual.driver}, but {engine!r} uses {required.driver}: {fix}")


def _initialize_dialect(engine: Engine, connection: Connection) -> None:
    """Load the server's version and settings, which an engine normally does on its first connection."""
    if getattr(engine.dialect, "server_version_info", None) is not None:
        return
    if engine.dialect.is_async and not connection.dialect.is_async:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(_connect_once(AsyncEngine(engine)))
    else:
        engine.dialect.initialize(wrap_connection(engine, connection.connection))


async def _connect_once(engine: AsyncEngine) -> None:
    async with engine.connect():
        pass
    await engine.dispose()  # a pooled connection would outlive its event loop


def _disable_two_phase(dialect: Dialect, stack: ExitStack) -> None:
    """Turn two-phase transactions into ordinary ones until *stack* is closed: a savepoint cannot be prepared."""
    methods: dict[str, Callable[..., None]] = {
        "do_begin_twophase": lambda connection, _xid: dialect.do_begin(connection.connection),
        "do_prepare_twophase": lambda _connection, _xid: None,
        "do_commit_twophase": lambda connection, *_, **__: dialect.do_commit(connection.connection),
        "do_rollback_twophase": lambda connection, *_, **__: dialect.do_rollback(connection.connection),
    }
    for name, method in methods.items():
        stack.enter_context(patch.object(dialect, name, method))


def _track_statement(connection: Connection, sql: str, _statement: Any) -> None:
    driver = connection.connection.dbapi_connection
    if isinstance(driver, VirtualConnection):
        driver.track(sql)
