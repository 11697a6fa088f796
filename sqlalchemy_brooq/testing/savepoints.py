"""Virtual DBAPI connections, whose transactions are savepoints on the single connection of a test.

This happens below SQLAlchemy, so sessions, their events and the library behave as in production.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple
from uuid import UUID

from sqlalchemy import Connection, Engine, NullPool, PoolProxiedConnection
from sqlalchemy.exc import DontWrapMixin

from sqlalchemy_brooq.db.engines import probed_dialect
from sqlalchemy_brooq.db.settings import CHECKS_CLIENT
from sqlalchemy_brooq.errors import LifecycleError, TransactionMisused, mark_misuse
from sqlalchemy_brooq.util.compat import DRIVER_CONNECTION

_READ_ONLY_STATEMENT: Final = re.compile(r"\s*(?:SELECT|SHOW|VALUES|TABLE)\b(?!.*\bINTO\b)", re.IGNORECASE | re.DOTALL)
"""Matches SQL that probably only reads. It may be wrong, because a query can call a function that writes."""
_ENDING_STATEMENT: Final = re.compile(
    r"(?:^\s*END|(?:^|;)\s*(?:COMMIT|ROLLBACK|ABORT))(?:\s+(?:WORK|TRANSACTION|AND|NO|CHAIN))*\s*(?:;|$)", re.IGNORECASE
)
"""A heuristic for SQL that would end the transaction of the whole test, and so leave its data in the database."""
_NESTING_HINT: Final = "in a test, concurrent transactions are nested savepoints on one connection"
_DISCARDED_MESSAGE: Final = f"this transaction was rolled back together with an earlier one: {_NESTING_HINT}"
_ABORTED_MESSAGE: Final = "current transaction is aborted, commands ignored until end of transaction block"

log = logging.getLogger("sqlalchemy_brooq.testing")
_savepoint_numbers: Final = itertools.count(1)


class OlderJobs(NamedTuple):
    """The IDs of the jobs that existed before a test began."""

    ids: frozenset[UUID] = frozenset()
    open_ids: frozenset[UUID] = frozenset()
    """The IDs of the older jobs that a worker would act on: unfinished jobs, and failed ones whose hook is due."""


class WorkerCrashed(BaseException):
    """Simulates the death of the worker process. The test helpers catch it, so it never reaches the test."""


class _TestEndedError(LifecycleError, DontWrapMixin):
    """A virtual connection was used after its test. SQLAlchemy would wrap a plain error in a ``StatementError``."""


@dataclass(eq=False)
class _Savepoint:
    """The savepoint that stands for one transaction of a virtual connection."""

    name: str
    committed: bool = False
    """Whether its transaction has committed. The savepoint is released only when all later savepoints have ended."""
    abandoned: bool = False
    """Whether its virtual connection was terminated. It is then rolled back before the next savepoint is created."""
    discarded: bool = False
    """Whether it was rolled back, directly or together with an earlier savepoint."""
    aborted: bool = False
    """Whether it was rolled back after an SQL error for the sake of another connection, and not by its own."""
    has_inner_commits: bool = False
    """Whether a later transaction has committed inside this savepoint, so that a rollback would undo that commit."""
    server_cursors: list[Any] = field(default_factory=list)


class SharedConnection:
    """The connection of a test, and the open savepoints in its transaction.

    Args:
        connection: The real connection.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.is_routed = False
        """Whether engines still hand out virtual connections for this connection."""
        self.driver: Any = connection.connection.dbapi_connection
        self.commits = 0
        """How many transactions of virtual connections have ended without undoing anything."""
        self.crashed = False
        """Whether statements are rejected because the worker has crashed."""
        self.older = OlderJobs()
        self.duplicates: dict[UUID, str] = {}
        """The IDs and topics of the jobs of which a duplicate was enqueued since the last `drain`."""
        self._stack: list[_Savepoint] = []
        self._lock = threading.RLock()
        """Keeps the stack in step with the server when the application uses threads."""

    @property
    def has_ended(self) -> bool:
        """Whether the test is over, and its connection is back in the pool."""
        return not self.is_routed and self._connection.closed

    def savepoint(self) -> _Savepoint:
        """Create a savepoint.

        After an SQL error on any virtual connection, PostgreSQL rejects all statements until a rollback. The failed
        transaction could only roll back anyway, so that is done here, and the other virtual connections can continue.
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
        """Return the savepoint to use for the first write of a transaction that has only read since *savepoint*.

        If other transactions have committed meanwhile, this is a new savepoint, whose rollback keeps their commits.
        """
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
        # Nothing else would close the attempt's server-side cursors, and psycopg warns about unclosed cursors.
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
            self.commits += 1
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


class VirtualConnection:
    """A DBAPI connection for a pool, whose transactions are savepoints on the shared connection.

    Like a driver's connection, it begins a transaction with the first statement. The rollback of a transaction
    that has only read releases the savepoint instead, which keeps what other virtual connections have written since.
    Settings such as the isolation level are accepted without effect: the test's transaction has its own.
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
        if level is not None:  # with None, the dialect has already set the attribute `autocommit`
            self.autocommit = level in (0, "autocommit", "AUTOCOMMIT")  # as spelled by each driver

    def set_autocommit(self, value: bool) -> None:
        """Turn autocommit on or off."""
        self.autocommit = value

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        """Return a cursor of the shared connection, within this connection's transaction."""
        self._check_usable()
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
        """Record whether the *statement* that is about to run may write. Refuse it if it ends the real transaction."""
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
        self._check_usable()
        savepoint, self._savepoint = self._savepoint, None
        if savepoint is not None:
            self.shared.commit(savepoint)

    def rollback(self) -> None:
        """Roll back to the savepoint. If there are no writes to undo, only release it."""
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
        """Mark an open transaction for a later rollback. SQLAlchemy may call this where no statement can be awaited."""
        savepoint, self._savepoint = self._savepoint, None
        if savepoint is not None:
            savepoint.abandoned = True

    @property
    def _has_only_read(self) -> bool:
        # A cursor that was not used through SQLAlchemy may have written anything.
        return not self._has_written and self._untracked_cursors <= 0

    def _check_usable(self) -> None:
        if self.shared.crashed:
            raise WorkerCrashed
        if self.shared.has_ended:
            raise _TestEndedError(
                "this connection belongs to the transaction of a test that has ended, so nothing would be saved:"
                " call close() on its session or connection at the end of each test"
            )


class SharedPool(NullPool):
    """A pool of virtual connections."""

    def __init__(self, shared: SharedConnection, engine: Engine) -> None:
        super().__init__(lambda: VirtualConnection(shared), dialect=engine.dialect)
        self._original = engine.pool
        self.shared = shared

    def connect(self) -> PoolProxiedConnection:
        """Return a virtual connection."""
        connection = super().connect()
        # The worker's SET LOCAL would count as a write, and last until the end of the test's transaction.
        connection.info[CHECKS_CLIENT] = False
        return connection

    def recreate(self) -> Any:
        """Return this pool, so that an engine that is disposed of during a test keeps using the test's connection.

        To read the engine's connection arguments, the library needs a copy of the real pool instead.
        """
        return self if probed_dialect.get() is None else self._original.recreate()
