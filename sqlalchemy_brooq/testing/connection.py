"""Runs a whole test in one transaction, by routing the application's engines to a single connection.

Each connection that an engine hands out is a virtual one, whose transactions are savepoints in the test's transaction.
This happens at the DBAPI level, so SQLAlchemy and the library behave as in production.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import re
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple
from unittest.mock import patch
from uuid import UUID

from sqlalchemy import Connection, Dialect, Engine, NullPool, PoolProxiedConnection, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.db.connection import CHECKS_CLIENT, DUPLICATES, READ_COMMITTED
from sqlalchemy_brooq.db.engines import sync_engine
from sqlalchemy_brooq.db.errors import sqlstate, standard_errors
from sqlalchemy_brooq.db.sql.testing import existing_jobs
from sqlalchemy_brooq.errors import LifecycleError, TransactionMisused, mark_misuse
from sqlalchemy_brooq.models import BIND_ARGUMENTS, require_postgresql
from sqlalchemy_brooq.producer.orm.session import expect_discard
from sqlalchemy_brooq.queue import Queue, queue_state
from sqlalchemy_brooq.testing import schedules
from sqlalchemy_brooq.util.compat import DRIVER_CONNECTION, shard_router, wrap_connection
from sqlalchemy_brooq.util.platforms import new_event_loop

_PSYCOPG_DRIVERS: Final = frozenset({"psycopg", "psycopg_async"})
"""These count as one driver, because a sync psycopg connection can also serve an async engine."""
_READ_ONLY_STATEMENT: Final = re.compile(r"\s*(?:SELECT|SHOW|VALUES|TABLE)\b(?!.*\bINTO\b)", re.IGNORECASE | re.DOTALL)
"""A heuristic: a function called by such a statement could still write."""
_ENDING_STATEMENT: Final = re.compile(
    r"(?:^\s*END|(?:^|;)\s*(?:COMMIT|ROLLBACK|ABORT))(?:\s+(?:WORK|TRANSACTION|AND|NO|CHAIN))*\s*(?:;|$)", re.IGNORECASE
)
"""A heuristic for SQL that would end the transaction of the whole test, and so leave its data in the database."""
_NESTING_HINT: Final = "in a test, concurrent transactions are nested savepoints on one connection"
_DISCARDED_MESSAGE: Final = f"this transaction was rolled back together with an earlier one: {_NESTING_HINT}"
_ABORTED_MESSAGE: Final = "current transaction is aborted, commands ignored until end of transaction block"
_SCHEMA_ERRORS: Final = "42"
"""The class of the SQLSTATEs for a missing table, column or privilege."""

AnyEngine = Engine | AsyncEngine

log = logging.getLogger("sqlalchemy_brooq.testing")
_savepoint_numbers: Final = itertools.count(1)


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


class OlderJobs(NamedTuple):
    """The IDs of the jobs that existed before a test began."""

    ids: frozenset[UUID] = frozenset()
    open_ids: frozenset[UUID] = frozenset()
    """The subset that a worker would act on: unfinished jobs, and failed ones whose hook is due."""


def find_older_jobs(session: Session) -> OlderJobs:
    """Return the jobs that a test which uses *session* ignores. There are none outside of `rolled_back`."""
    pool = None if shard_router(session) else session.get_bind(**BIND_ARGUMENTS).engine.pool
    return pool.shared.older if isinstance(pool, _SharedPool) else OlderJobs()


def _begin_test(engines: Iterable[AnyEngine], connection: Connection) -> tuple[SharedConnection, ExitStack]:
    """Like `route_engines`, and remember the existing jobs until the stack is closed."""
    older = _read_jobs(connection)
    shared, routes = route_engines(engines, connection)
    routes.enter_context(patch.object(shared, "older", older))
    return shared, routes


def _read_jobs(connection: Connection) -> OlderJobs:
    """Return the existing jobs. Their timestamps could not identify them later, because `advance` changes these."""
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
        for engine in map(sync_engine, engines):
            if isinstance(engine.pool, _SharedPool) and engine.pool.shared is shared:
                continue
            _check_driver(engine, connection)
            _initialize_dialect(engine, connection)
            _disable_two_phase(engine.dialect, stack)
            stack.enter_context(before_execute(engine, _track_statement))
            stack.callback(setattr, engine, "pool", engine.pool)
            engine.pool = _SharedPool(shared, engine)
        return shared, stack.pop_all()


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
    driver = connection.connection.dbapi_connection
    if isinstance(driver, _VirtualConnection):
        driver.begin()  # the test's transaction must enclose those of the handlers, because it outlives them
        return driver.shared
    if getattr(driver, "autocommit", False):
        raise TypeError(
            "the test's session is in autocommit mode and cannot be rolled back: bind it to"
            ' engine.execution_options(isolation_level="READ COMMITTED")'
        )
    return SharedConnection(driver)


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
    if isinstance(driver, _VirtualConnection):
        driver.track(sql)


class WorkerCrashed(BaseException):
    """Simulates the death of the worker process. It never leaves this package."""


@dataclass(eq=False)
class _Savepoint:
    name: str
    committed: bool = False
    """A committed savepoint is released only when all later ones have finished."""
    abandoned: bool = False
    """Its connection was terminated, so it is rolled back at the next opportunity."""
    discarded: bool = False
    """Rolled back, directly or together with an earlier savepoint."""
    aborted: bool = False
    """Rolled back after an error, before its connection asked for that."""
    has_inner_commits: bool = False
    server_cursors: list[Any] = field(default_factory=list)


class SharedConnection:
    """The connection of a test, and the open savepoints in its transaction.

    Args:
        driver: The DBAPI connection.
    """

    def __init__(self, driver: Any) -> None:
        self.driver = driver
        self.crashed = False
        """Whether statements are rejected because the worker has crashed."""
        self.older = OlderJobs()
        self.duplicates: dict[UUID, str] = {}
        """The IDs and topics of the jobs of which a duplicate was enqueued since the last `drain`."""
        self._stack: list[_Savepoint] = []
        self._lock = threading.RLock()
        """Keeps the stack in step with the server when the application uses threads."""

    def savepoint(self) -> _Savepoint:
        """Create a savepoint.

        After an error, PostgreSQL rejects this until the aborted transaction is rolled back. Its owner could do nothing
        else anyway, so it is rolled back here and the other connections can continue.
        """
        with self._lock:
            for abandoned in [each for each in self._stack if each.abandoned]:
                self.rollback(abandoned)
            savepoint = _Savepoint(f"brooq_{next(_savepoint_numbers)}")
            while True:
                try:
                    self._execute(f"SAVEPOINT {savepoint.name}")
                except Exception:
                    if not self._stack:
                        raise
                    failed = self._stack[-1]
                    self.rollback(failed)
                    failed.aborted = True
                else:
                    self._stack.append(savepoint)
                    return savepoint

    def renew(self, savepoint: _Savepoint) -> _Savepoint:
        """Replace a *savepoint* that has no writes yet, so that rolling it back spares what others have committed."""
        with self._lock:
            if not savepoint.has_inner_commits or self._stack[-1] is not savepoint:
                return savepoint
            self.commit(savepoint)
            renewed = self.savepoint()
            renewed.server_cursors = savepoint.server_cursors
            return renewed

    @contextlib.contextmanager
    def discard_writes(self) -> Iterator[None]:
        """Undo everything that is written in the block, including commits."""
        savepoint = self.savepoint()
        try:
            yield
        finally:
            self.rollback(savepoint, quietly=True)

    def crash(self) -> None:
        """Simulate a worker crash: abort the attempt and reject its further statements."""
        self.crashed = True
        # Nothing else would close them, and psycopg would warn about that.
        for savepoint in self._stack:
            while savepoint.server_cursors and not savepoint.committed:
                with contextlib.suppress(Exception):  # the transaction is about to be rolled back anyway
                    savepoint.server_cursors.pop().close()
        raise WorkerCrashed

    def depth(self) -> int:
        """Return the number of open savepoints."""
        return len(self._stack)

    def unwind(self, depth: int) -> None:
        """Roll back all but the first *depth* savepoints, as a server does when a client disconnects."""
        with self._lock:
            for savepoint in self._stack[depth:]:
                if not savepoint.committed:
                    self.rollback(savepoint)
                    return

    def commit(self, savepoint: _Savepoint) -> None:
        """Keep the writes since *savepoint*. As in PostgreSQL, committing an aborted transaction rolls it back."""
        with self._lock:
            if savepoint.aborted:
                return
            if savepoint.discarded:
                raise LifecycleError(_DISCARDED_MESSAGE)
            savepoint.committed = True
            releasable = list(itertools.takewhile(lambda each: each.committed, reversed(self._stack)))
            if not releasable:
                return
            try:
                self._execute(f"RELEASE SAVEPOINT {releasable[-1].name}")
            except Exception:  # noqa: BLE001 - drivers share no base class; a broken connection raises again
                self.rollback(savepoint)
                return
            del self._stack[-len(releasable) :]
            if self._stack:
                self._stack[-1].has_inner_commits = True

    def rollback(self, savepoint: _Savepoint, *, quietly: bool = False) -> None:
        """Undo the writes since *savepoint*. Unless *quietly*, warn if they include other connections' commits."""
        with self._lock:
            if savepoint.discarded:
                return
            index = self._stack.index(savepoint)
            self._execute(f"ROLLBACK TO SAVEPOINT {savepoint.name}")
            self._execute(f"RELEASE SAVEPOINT {savepoint.name}")
            for each in self._stack[index:]:
                each.discarded = True
            if not quietly and any(each.has_inner_commits or each.committed for each in self._stack[index:]):
                log.warning("a rollback also undid the commits of other transactions: %s", _NESTING_HINT)
            del self._stack[index:]

    def _execute(self, sql: str) -> None:
        # Use a raw cursor, so that SQLAlchemy's event listeners do not see the statement.
        with contextlib.closing(self.driver.cursor()) as cursor:
            cursor.execute(sql)


class _VirtualConnection:
    """A DBAPI connection for a pool, whose transactions are savepoints on the shared connection.

    Like a driver's connection, it begins a transaction with the first statement. If it has only read, its rollback
    undoes nothing, and so doesn't affect the others. Settings of a transaction such as the isolation level are accepted
    without effect: the test's transaction has its own.
    """

    __slots__ = ("_has_written", "_savepoint", "_untracked_cursors", "autocommit", "shared")

    def __init__(self, shared: SharedConnection) -> None:
        self.shared = shared
        self._savepoint: _Savepoint | None = None
        self._has_written = False
        self._untracked_cursors = 0
        self.autocommit = False

    def __getattr__(self, name: str) -> Any:
        driver = self.shared.driver
        if name == DRIVER_CONNECTION:  # only async dialects wrap the driver's connection
            return getattr(driver, name, driver)
        return getattr(driver, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self.__slots__:
            object.__setattr__(self, name, value)

    def set_isolation_level(self, level: Any) -> None:
        """Turn autocommit on or off. Other levels have no effect."""
        if level is not None:  # otherwise `autocommit` was set before
            self.autocommit = level in (0, "autocommit", "AUTOCOMMIT")  # as spelled by each driver

    def set_autocommit(self, value: bool) -> None:
        """Turn autocommit on or off."""
        self.autocommit = value

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        """Return a cursor of the shared connection, within this connection's transaction."""
        self._raise_if_crashed()
        if self.autocommit:
            self.commit()
        self.begin()
        self._untracked_cursors += 1
        cursor = self.shared.driver.cursor(*args, **kwargs)
        if self._savepoint is not None and (args or kwargs):  # a name, as for yield_per
            self._savepoint.server_cursors.append(cursor)
        return cursor

    def begin(self) -> None:
        """Begin a transaction, unless there is one."""
        current = self._savepoint
        if current is not None and current.discarded and (current.aborted or not self._has_only_read):
            raise LifecycleError(_ABORTED_MESSAGE if current.aborted else _DISCARDED_MESSAGE)
        if current is None or current.discarded:
            self._savepoint = self.shared.savepoint()
            self._has_written, self._untracked_cursors = False, 0

    def track(self, statement: str) -> None:
        """Note that *statement* is about to be executed on one of this connection's cursors."""
        self._untracked_cursors -= 1
        if _ENDING_STATEMENT.search(statement) and "$$" not in statement:  # the body of a procedure may commit
            raise mark_misuse(TransactionMisused("this SQL would end the transaction in which the test runs"))
        if self._has_written or _READ_ONLY_STATEMENT.match(statement):
            return
        self._has_written = True
        if self._savepoint is not None:
            self._savepoint = self.shared.renew(self._savepoint)

    def commit(self) -> None:
        """Commit: release the savepoint."""
        self._raise_if_crashed()
        savepoint, self._savepoint = self._savepoint, None
        if savepoint is not None:
            self.shared.commit(savepoint)

    def rollback(self) -> None:
        """Roll back."""
        savepoint, self._savepoint = self._savepoint, None
        if savepoint is None:
            return
        if self._has_only_read or (self.autocommit and not self.shared.crashed):
            if not savepoint.discarded:
                self.shared.commit(savepoint)
        else:
            self.shared.rollback(savepoint)

    def close(self) -> None:
        """Roll back an open transaction. The shared connection stays open."""
        self.rollback()

    def terminate(self) -> None:
        """Leave an open transaction to be rolled back later: this may be called when the connection can't be used."""
        savepoint, self._savepoint = self._savepoint, None
        if savepoint is not None:
            savepoint.abandoned = True

    @property
    def _has_only_read(self) -> bool:
        # A cursor that was not used through SQLAlchemy may have written anything.
        return not self._has_written and self._untracked_cursors <= 0

    def _raise_if_crashed(self) -> None:
        if self.shared.crashed:
            raise WorkerCrashed


class _SharedPool(NullPool):
    """A pool of virtual connections."""

    def __init__(self, shared: SharedConnection, engine: Engine) -> None:
        super().__init__(lambda: _VirtualConnection(shared), dialect=engine.dialect)
        self.original = engine.pool
        self.shared = shared

    def connect(self) -> PoolProxiedConnection:
        """Return a virtual connection. The worker must not set its variables there, which would count as a write."""
        connection = super().connect()
        connection.info[CHECKS_CLIENT] = False
        connection.info[DUPLICATES] = self.shared.duplicates
        return connection

    def recreate(self) -> _SharedPool:
        """Return this pool: an engine that is disposed of during a test continues to use the test's connection."""
        return self
