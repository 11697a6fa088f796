"""Keeps a handler from ending the transaction that settles its job, and from writing outside of that transaction."""

from __future__ import annotations

import asyncio
import contextlib
import re
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Engine, Executable, Transaction, TwoPhaseTransaction, event, select
from sqlalchemy.dialects.postgresql.base import PGDialect
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction

from sqlalchemy_brooq.db.connection import (
    READ_COMMITTED,
    Guard,
    SocketHandle,
    check_out,
    enable_client_checks,
    forget_client_checks,
    is_idle,
    mark_transaction,
)
from sqlalchemy_brooq.db.errors import (
    IN_FAILED_TRANSACTION,
    format_error,
    sqlstate,
    standard_errors,
)
from sqlalchemy_brooq.db.sql.catalog import has_written
from sqlalchemy_brooq.db.sql.common import has_mark
from sqlalchemy_brooq.db.switchover import watch_for_switchover
from sqlalchemy_brooq.errors import TransactionMisused, mark_misuse
from sqlalchemy_brooq.models import BIND_ARGUMENTS
from sqlalchemy_brooq.producer.orm.session import expect_discard
from sqlalchemy_brooq.util.compat import is_flushing
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.execution.eventloop import running_loop

_GUARD: Final = "_brooq_guard"
"""The attribute of a guarded session that holds its `GuardedSession`."""
_ROLLBACK_METHODS: Final = ("rollback", "close", "reset", "invalidate", "get_transaction")
"""The methods of a session that lead to a rollback. Unlike a commit, it fires no session event beforehand."""
_SINGLE_QUERY: Final = re.compile(r"\s*(SELECT|INSERT|UPDATE|DELETE|WITH)\b[^;]*", re.IGNORECASE)
"""Matches SQL that can neither end a transaction nor begin a savepoint, whose rollback would undo a later mark."""
_RESET: Final = re.compile(r"\s*(RESET|DISCARD)\b", re.IGNORECASE)
_HAS_MARK: Final = select(has_mark())
_MISUSE_MESSAGE: Final = "the worker owns this transaction; return to commit, raise to roll back, or use begin_nested()"
_ENDED_MESSAGE: Final = f"the transaction was ended by SQL or the driver, and its writes may remain; {_MISUSE_MESSAGE}"
_OTHER_BIND_MESSAGE: Final = (
    "a write to a second bind (database {!r}) cannot commit atomically with the job;"
    " use a session_factory with twophase=True, or commit it in a separate session"
)

_by_connection: Final[dict[Connection, GuardedSession]] = {}


class GuardedSession:
    """A session in whose transaction application code may work, but not commit or roll back.

    The session's other binds are read-only, unless the transaction is a two-phase one.

    Before SQLAlchemy ends a transaction, a connection event fires, whose listener raises `TransactionMisused`. A commit
    or rollback through SQL text or the driver fires no such event, so it is detected afterwards: the transaction is
    marked beforehand, and must still have that mark when the outcome is written.

    The listeners slow down every statement, and the mark takes a round trip. Most handlers only run queries and need
    neither, so both are added once the handler does something else.
    """

    connection: Connection

    def __init__(self, session: Session) -> None:
        self.session = session
        self._transaction: Transaction | None = None
        self._socket: SocketHandle | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._checked_out: Connection | None = None
        self._state_unknown = False
        self._misuse: str | None = None
        self._misuse_repeats = False
        self._has_begun = False
        self._first_cursor: Any = None
        self._client_checks_enabled = False
        self.is_marked = False
        self._listeners: dict[str, Callable[..., None]] = {}
        self._other_binds: dict[Connection, _ReadOnlyBind] = {}

    def begin(self, watch_ping: Guard) -> None:
        """Begin a transaction on the bind of the ``job`` table.

        It uses READ COMMITTED: at a stricter level, a lease renewal would make writing the outcome fail.
        """
        arguments: dict[str, Any] = dict(BIND_ARGUMENTS)
        if not self.session.in_transaction():
            self.session.begin()  # for a sessionmaker with autobegin=False
            if isinstance(bind := self.session.get_bind(**arguments), Engine):
                # The session then uses this connection whenever it needs one from that engine.
                arguments["bind"] = self._checked_out = check_out(bind, watch_ping)
                self._client_checks_enabled = enable_client_checks(self._checked_out, watch_ping)
        self.connection = self.session.connection(arguments, execution_options={"isolation_level": READ_COMMITTED})
        self._driver_connection: Any = self.connection.connection.driver_connection
        self._socket = SocketHandle(self._driver_connection)
        self._loop = running_loop()
        self._session_transaction = self.session.get_transaction()
        self._transaction = self.connection.get_transaction()
        watch_for_switchover(self.connection.dialect)  # the session may have another engine than the queue
        _by_connection[self.connection] = self

    @contextlib.contextmanager
    def guard(self) -> Iterator[None]:
        """Prevent the enclosed code from ending the transaction.

        Raises:
            TransactionMisused: The code tried to end it, or suppressed an error that made it unusable.
        """
        attributes = vars(self.session)
        attributes[_GUARD] = self
        attributes["connection"] = self._get_connection  # Session.connection() fires no event
        attributes["begin"] = self._begin_again
        for name in _ROLLBACK_METHODS:
            attributes[name] = partial(self._call_with_listeners, name)
        vars(self.connection)["commit"] = self._on_end  # event listeners get the connection without asking the session
        try:
            yield
        except Exception as error:
            if self._misuse_repeats:  # the application may have suppressed TransactionMisused, and then failed
                mark_misuse(error)
            raise
        self._check_intact()

    def before_statement(self, cursor: Any = None, *, may_end_transaction: bool = False) -> None:
        """Check that the transaction is still open, and mark it if necessary.

        Marking it earlier would make a handler's other work count as time idle in a transaction. Unless the connection
        already has that setting, the mark also makes the server notice `abort` or a killed process during a statement.
        """
        self._check_open()
        if not self._has_begun:
            self._first_cursor = cursor
        if not self.is_marked and (may_end_transaction or not self._client_checks_enabled):
            self._mark()

    def add_listeners(self) -> None:
        """Make the connection refuse to end the transaction, until `commit` or `close`."""
        if self._listeners:
            return
        if isinstance(self._transaction, TwoPhaseTransaction):
            self._listeners = dict.fromkeys(("prepare_twophase", "commit_twophase"), self._on_end)
            self._listeners["rollback_twophase"] = self._on_rollback
        else:
            self._listeners = {"commit": self._on_end, "rollback": self._on_rollback}
        for name, listener in self._listeners.items():
            event.listen(self.connection, name, listener)

    def add_bind(self, connection: Connection) -> None:
        """Make a *connection* that has joined the session read-only, unless the transaction is a two-phase one."""
        is_new = connection is not self.connection and connection not in self._other_binds
        if is_new and not isinstance(self._transaction, TwoPhaseTransaction):
            self._other_binds[connection] = _ReadOnlyBind(connection, self._reject)

    def check_not_ended(self) -> None:
        """Raise `TransactionMisused` if the transaction was ended without SQLAlchemy's knowledge."""
        if self._transaction is None or self._state_unknown or self.connection.invalidated:
            return
        if self.connection.get_transaction() is not self._transaction:  # rolled back by a failed flush
            return
        self._check_open()
        if self.is_marked and _query(self.connection, _HAS_MARK) is False:
            message = f"{_ENDED_MESSAGE}. RESET ALL also causes this error: reset settings by name"
            self._reject(message, may_have_committed=True)

    def check_other_binds(self) -> None:
        """Raise `TransactionMisused` if the application has written to another bind, or tried to."""
        for bind in self._other_binds.values():
            if bind.has_written():
                self._reject(bind.message)

    def commit(self) -> None:
        """Commit the transaction."""
        try:
            self._stop_guarding()
            self.session.commit()
        except BaseException:
            self._state_unknown = True
            raise

    def close(self) -> None:
        """Close the session. A connection that may still be in a transaction is discarded instead of pooled."""
        expect_discard(self.session)  # the attempt reports why it has not committed
        try:
            self._stop_guarding()
            if self._state_unknown:
                self.session.invalidate()
            else:
                self.session.close()
        except Exception as error:  # noqa: BLE001 - the server rolls back, so the outcome is unaffected
            log.warning("could not close a session; discarding its connection: %s", format_error(error))
            self._state_unknown = True
        finally:
            if self._socket is not None:
                self._socket.close()
        if self._state_unknown and self._transaction is not None and not self.connection.closed:
            with contextlib.suppress(Exception):
                self.connection.invalidate()
            with contextlib.suppress(Exception):
                self.connection.close()
        if self._checked_out is not None:
            with contextlib.suppress(Exception):
                self._checked_out.close()

    def abort(self) -> None:
        """Break the connection to an unresponsive server. May be called from any thread."""
        self._state_unknown = True  # closing the session may not contact the server, and would not notice
        if self._loop is not None and hasattr(self._driver_connection, "terminate"):  # asyncpg has no fileno()
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._driver_connection.terminate)
        elif self._socket is not None:
            self._socket.abort()

    def _stop_guarding(self) -> None:
        for name in (_GUARD, "connection", "begin", *_ROLLBACK_METHODS):
            vars(self.session).pop(name, None)
        if self._transaction is not None:
            _by_connection.pop(self.connection, None)
            vars(self.connection).pop("commit", None)
        while self._listeners:
            event.remove(self.connection, *self._listeners.popitem())
        while self._other_binds:
            self._other_binds.popitem()[1].release()

    def _check_open(self) -> None:
        if not is_idle(self._driver_connection):
            self._has_begun = True
        elif self._has_begun or _was_sent(self._first_cursor):
            self._reject(_ENDED_MESSAGE, may_have_committed=True)

    def _mark(self) -> None:
        try:
            self.is_marked = mark_transaction(self.connection)
        except BaseException as error:
            if sqlstate(error) == IN_FAILED_TRANSACTION:
                return  # this error would hide the earlier one
            self._state_unknown = True
            raise
        self._has_begun |= self.is_marked

    def _get_connection(self, *args: Any, **kwargs: Any) -> Connection:
        """Wrap ``Session.connection`` to mark the transaction, because statements on the driver fire no event."""
        connection: Connection = self._call_with_listeners("connection", *args, **kwargs)
        if connection is self.connection and not self.is_marked:
            self.before_statement(may_end_transaction=True)
        return connection

    def _call_with_listeners(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        self.add_listeners()
        return getattr(type(self.session), method)(self.session, *args, **kwargs)

    def _begin_again(self, nested: bool = False) -> SessionTransaction:
        """Wrap ``Session.begin`` to mark its error as a misuse. Without *nested*, it would fail in every attempt."""
        try:
            return type(self.session).begin(self.session, nested=nested)
        except InvalidRequestError as error:
            mark_misuse(error, repeats=not nested)
            raise

    def _check_intact(self) -> None:
        if self._misuse is not None:  # the application suppressed the error
            self._reject(self._misuse)
        unchanged = type(self.session).get_transaction(self.session) is self._session_transaction  # not the wrapper
        if unchanged and not self.session.is_active:
            raise TransactionMisused("a flush failed and rolled back the transaction; use begin_nested() to recover")
        active = self._transaction is not None and self._transaction.is_active
        if not (unchanged and active and self.connection.get_transaction() is self._transaction):
            self._state_unknown = True
            raise TransactionMisused(_MISUSE_MESSAGE)
        if self.connection.invalidated:
            raise TransactionMisused("the connection was invalidated and its transaction was lost")

    def _on_rollback(self, *_: Any) -> None:
        if not is_flushing(self.session):  # a failed flush rolls back and raises its own error
            if self._has_begun and not self.connection.invalidated:
                self._check_open()  # a retry would repeat the writes of an earlier COMMIT
            # A rollback usually follows an exception that may not recur. In an async handler, the worker cannot see
            # that exception, so it assumes that there is one.
            self._reject(_MISUSE_MESSAGE, repeats=self._loop is None)

    def _on_end(self, *_: Any) -> None:
        self._reject(_MISUSE_MESSAGE)

    def _reject(self, message: str, *, repeats: bool = True, may_have_committed: bool = False) -> None:
        self._state_unknown = True
        if self._misuse is None:
            # After ``except OperationalError: session.rollback()``, the next attempt may well succeed. After a commit,
            # it would repeat the writes.
            can_recover = sys.exception() is not None and not may_have_committed
            flush_failed = self.connection.get_transaction() is not self._transaction
            self._misuse, self._misuse_repeats = message, repeats and not (can_recover or flush_failed)
        raise mark_misuse(TransactionMisused(self._misuse), repeats=self._misuse_repeats)


class _ReadOnlyBind:
    """Calls *reject* with a message if a guarded session writes to a second *connection*.

    SQLAlchemy knows in advance which of its own statements write. SQL text is judged afterwards by its row count,
    and PostgreSQL is asked before the commit.
    """

    def __init__(self, connection: Connection, reject: Callable[[str], None]) -> None:
        self.message = _OTHER_BIND_MESSAGE.format(connection.engine.url.database)
        self._connection = connection
        self._reject = reject
        # With the test helpers, this connection shares a transaction that already has writes.
        self._can_ask_server = connection.dialect.name == "postgresql" and not _query(connection, has_written())
        self._driver_connection = connection.connection.driver_connection
        self._in_transaction = self._can_ask_server and not is_idle(self._driver_connection)
        event.listen(connection, "commit", self._before_commit)
        event.listen(connection, "before_cursor_execute", self._before_statement)
        event.listen(connection, "after_cursor_execute", self._after_statement)

    def has_written(self) -> bool:
        """Return whether PostgreSQL knows of writes that looked like reads, such as a function call."""
        return self._can_ask_server and bool(_query(self._connection, has_written()))

    def release(self) -> None:
        """Allow writes again, before the connection returns to its pool."""
        event.remove(self._connection, "commit", self._before_commit)
        event.remove(self._connection, "before_cursor_execute", self._before_statement)
        event.remove(self._connection, "after_cursor_execute", self._after_statement)

    def _before_commit(self, _connection: Any) -> None:
        if self.has_written():
            self._reject(self.message)

    def _before_statement(self, _connection: Any, _cursor: Any, _sql: str, _values: Any, context: Any, _: bool) -> None:
        if context.isinsert or context.isupdate or context.isdelete or context.isddl:
            self._reject(self.message)

    def _after_statement(self, _connection: Any, cursor: Any, *_: Any) -> None:
        changed_rows = cursor.description is None and cursor.rowcount > 0
        has_ended = self._in_transaction and is_idle(self._driver_connection)  # the server no longer knows of writes
        if changed_rows or has_ended:
            self._reject(self.message)


# These listeners are on classes, because adding and removing listeners for each job is slow.
@event.listens_for(Session, "after_begin")
def _after_begin(session: Session, _transaction: Any, connection: Connection) -> None:
    if guarded := vars(session).get(_GUARD):
        guarded.add_bind(connection)


@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    if guarded := vars(session).get(_GUARD):
        guarded.add_listeners()


@event.listens_for(PGDialect, "do_execute")
@event.listens_for(PGDialect, "do_executemany")
@event.listens_for(PGDialect, "do_execute_no_params")
def _before_execute(cursor: Any, statement: object, *arguments: Any) -> None:
    context = arguments[-1]
    if context is None:
        return
    sql = statement if isinstance(statement, str) else ""  # exec_driver_sql() also accepts psycopg.sql.SQL
    if guarded := _by_connection.get(context.root_connection):
        guarded.before_statement(cursor, may_end_transaction=not _SINGLE_QUERY.fullmatch(sql))
    elif _RESET.match(sql):
        forget_client_checks(context.root_connection)


def _was_sent(cursor: Any) -> bool:
    """Return whether *cursor* has begun a transaction. psycopg2 does not if it cannot convert the parameters."""
    return cursor is not None and getattr(cursor, "query", "") is not None


def _query(connection: Connection, statement: Executable) -> Any:
    """Return the scalar result of *statement*, or ``None`` if an earlier error has aborted the transaction."""
    try:
        with standard_errors(connection.dialect):
            return connection.scalar(statement)
    except DBAPIError as error:
        if sqlstate(error) != IN_FAILED_TRANSACTION:
            raise
        return None
