"""One database connection that several users share in a test, as if each had its own.

The transaction of each user is a savepoint in the test's transaction. This happens on the level of the DBAPI, so
SQLAlchemy and the library work as in production.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import re
import threading
from collections.abc import Callable
from typing import Any, Final

from sqlalchemy_brooq.errors import LifecycleError
from sqlalchemy_brooq.util.compat import DRIVER_CONNECTION

log = logging.getLogger("sqlalchemy_brooq.testing")

_numbers: Final = itertools.count(1)
"""For the names of savepoints. Each name is used only once in a process."""

UNDONE: Final = (
    "a transaction was rolled back, and with it what others have committed since it began: in a test all share one"
    " connection, and their transactions are savepoints, each within those that were begun before it"
)
GONE: Final = (
    "this transaction is gone: one that began before it was rolled back; in a test all share one connection, and their"
    " transactions are savepoints, each within those that were begun before it"
)
FAILED: Final = "current transaction is aborted, commands ignored until end of transaction block"
"""PostgreSQL's own message."""
READ: Final = re.compile(r"\s*(?:SELECT|SHOW|VALUES|TABLE)\b(?!.*\bINTO\b)", re.IGNORECASE | re.DOTALL)
"""Matches statements that usually write nothing, although a function in them might."""
AUTOCOMMIT: Final = (0, "autocommit", "AUTOCOMMIT")
"""The isolation levels with which drivers turn autocommit on."""


class WorkerCrashed(BaseException):
    """Simulates the end of a worker's process. It is always caught within this package."""


class Savepoint:
    """A savepoint in the test's transaction."""

    __slots__ = ("has_others", "is_abandoned", "is_failed", "is_gone", "is_over", "name")

    def __init__(self) -> None:
        self.name = f"brooq_{next(_numbers)}"
        self.is_over = False
        """Committed. The savepoint stays until all later ones have ended."""
        self.is_abandoned = False
        """To be rolled back at the next opportunity: its user has gone without ending it."""
        self.is_gone = False
        """Rolled back, by its user or together with an earlier one."""
        self.is_failed = False
        """Rolled back before its user did so, which is all that the user can do after an error."""
        self.has_others = False
        """Whether other users have committed within it."""


class SharedConnection:
    """The connection of a test, and the open savepoints in its transaction.

    Args:
        driver: The connection of the DBAPI.
    """

    def __init__(self, driver: Any) -> None:
        self.driver = driver
        self.is_cut = False
        """Whether statements are refused, because a worker has crashed."""
        self.committed: Callable[[], None] = lambda: None
        """Called after each commit."""
        self._stack: list[Savepoint] = []
        self._turn = threading.RLock()
        """Held while the stack is changed on both sides: the application may have threads."""

    def savepoint(self) -> Savepoint:
        """Create a savepoint.

        After an error, PostgreSQL refuses this until the failed transaction is rolled back. Its user can only roll it
        back anyway, so that is done here, and the others can continue.
        """
        with self._turn:
            self._clear()
            savepoint = Savepoint()
            while True:
                try:
                    self._run(f"SAVEPOINT {savepoint.name}")
                except Exception:
                    if not self._stack:
                        raise
                    failed = self._stack[-1]
                    self.roll_back(failed)
                    failed.is_failed = True
                else:
                    self._stack.append(savepoint)
                    return savepoint

    def renewed(self, savepoint: Savepoint) -> Savepoint:
        """Return a savepoint that starts after what others have committed, if possible. Nothing was written in
        *savepoint* yet.
        """
        with self._turn:
            if not savepoint.has_others or self._stack[-1] is not savepoint:
                return savepoint
            self.commit(savepoint)
            return self.savepoint()

    def depth(self) -> int:
        """Return the number of open savepoints."""
        return len(self._stack)

    def unwind(self, depth: int) -> None:
        """Roll back all but the first *depth* savepoints, as a server does when a client disconnects."""
        with self._turn:
            for savepoint in self._stack[depth:]:
                if not savepoint.is_over:
                    self.roll_back(savepoint)
                    return

    def commit(self, savepoint: Savepoint) -> None:
        """Keep what was written since the savepoint. In a failed transaction this is a rollback, as with
        PostgreSQL's COMMIT.
        """
        with self._turn:
            if savepoint.is_failed:
                return
            if savepoint.is_gone:
                raise LifecycleError(GONE)
            savepoint.is_over = True
            over = list(itertools.takewhile(lambda one: one.is_over, reversed(self._stack)))
            if not over:
                return
            try:
                self._run(f"RELEASE SAVEPOINT {over[-1].name}")
            except Exception:  # noqa: BLE001 - drivers have no root of errors in common; one that is gone fails again
                self.roll_back(savepoint)
                return
            del self._stack[-len(over) :]
            if self._stack:
                self._stack[-1].has_others = True

    def roll_back(self, savepoint: Savepoint, *, quietly: bool = False) -> None:
        """Undo what was written since the savepoint. Unless *quietly*, log a warning if this undoes the commits of
        others.
        """
        with self._turn:
            if savepoint.is_gone:
                return
            place = self._stack.index(savepoint)
            self._run(f"ROLLBACK TO SAVEPOINT {savepoint.name}")
            self._run(f"RELEASE SAVEPOINT {savepoint.name}")
            for one in self._stack[place:]:
                one.is_gone = True
            if not quietly and any(one.has_others or one.is_over for one in self._stack[place:]):
                log.warning(UNDONE)
            del self._stack[place:]

    def end(self, savepoint: Savepoint) -> None:
        """End a savepoint within which nothing was written."""
        if not savepoint.is_gone:
            self.commit(savepoint)

    def _clear(self) -> None:
        for savepoint in list(self._stack):
            if savepoint.is_abandoned:
                self.roll_back(savepoint)

    def _run(self, sql: str) -> None:
        # The driver's own cursor: a statement of SQLAlchemy's would be seen, and counted, as one of a session's.
        with contextlib.closing(self.driver.cursor()) as cursor:
            cursor.execute(sql)


class ConnectionShare:
    """A DBAPI connection for a pool, whose transactions are savepoints on the shared connection.

    Like a driver's connection, it begins a transaction with the first statement. If it has only read, its rollback
    undoes nothing, and so doesn't affect the others. Settings of a transaction such as the isolation level are accepted
    without effect: the test's transaction has its own.
    """

    __slots__ = ("_cursors", "_has_written", "_savepoint", "autocommit", "shared")

    def __init__(self, shared: SharedConnection) -> None:
        self.shared = shared
        self._savepoint: Savepoint | None = None
        self._has_written = False
        self._cursors = 0
        self.autocommit = False

    def __getattr__(self, name: str) -> Any:
        driver = self.shared.driver
        if name == DRIVER_CONNECTION:  # what an async dialect has wrapped; a plain driver's is wrapped in nothing
            return getattr(driver, name, driver)
        return getattr(driver, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self.__slots__:
            object.__setattr__(self, name, value)

    def set_isolation_level(self, level: Any) -> None:
        """Turn autocommit on or off. Other levels have no effect."""
        if level is not None:  # otherwise `autocommit` was set before
            self.autocommit = level in AUTOCOMMIT

    def set_autocommit(self, value: bool) -> None:
        """Turn autocommit on or off."""
        self.autocommit = value

    def cursor(self, *arguments: Any, **options: Any) -> Any:
        """Return a cursor of the shared connection, within this share's transaction."""
        self._check()
        if self.autocommit:
            self.commit()
        self.begin()
        self._cursors += 1
        return self.shared.driver.cursor(*arguments, **options)

    def begin(self) -> None:
        """Begin a transaction, unless there is one."""
        gone = self._savepoint
        if gone is not None and gone.is_gone and (gone.is_failed or not self._has_only_read):
            raise LifecycleError(FAILED if gone.is_failed else GONE)
        if gone is None or gone.is_gone:
            self._savepoint = self.shared.savepoint()
            self._has_written, self._cursors = False, 0

    def sending(self, statement: str) -> None:
        """Note that *statement* is about to be sent with a cursor of this share."""
        self._cursors -= 1
        if self._has_written or READ.match(statement):
            return
        self._has_written = True
        if self._savepoint is not None:
            self._savepoint = self.shared.renewed(self._savepoint)

    def commit(self) -> None:
        """Commit: release the savepoint."""
        self._check()
        savepoint, self._savepoint = self._savepoint, None
        if savepoint is not None:
            self.shared.commit(savepoint)
            self.shared.committed()

    def rollback(self) -> None:
        """Roll back."""
        savepoint, self._savepoint = self._savepoint, None
        if savepoint is None:
            return
        if self._has_only_read or (self.autocommit and not self.shared.is_cut):
            self.shared.end(savepoint)
        else:
            self.shared.roll_back(savepoint)

    def close(self) -> None:
        """Roll back an open transaction. The shared connection stays open."""
        self.rollback()

    def terminate(self) -> None:
        """Leave an open transaction to be rolled back later: this may be called when the connection can't be used."""
        savepoint, self._savepoint = self._savepoint, None
        if savepoint is not None:
            savepoint.is_abandoned = True

    @property
    def _has_only_read(self) -> bool:
        # A cursor that was not used through SQLAlchemy may have written anything.
        return not self._has_written and self._cursors <= 0

    def _check(self) -> None:
        if self.shared.is_cut:
            raise WorkerCrashed
