"""The dedicated connections of a worker's services, with a deadline for each call."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

from sqlalchemy import Connection, Engine, Executable, event, func, select
from sqlalchemy.exc import DBAPIError, OperationalError
from sqlalchemy.pool import ConnectionPoolEntry

from sqlalchemy_brooq.config.fields import MAX_INTEGER
from sqlalchemy_brooq.db.connecting import CONNECT_TIMEOUT, LoginHistory, limit_connect
from sqlalchemy_brooq.db.errors import ConnectionClosedError, is_row_rejected, standard_errors
from sqlalchemy_brooq.db.settings import CHECKS_CLIENT, adapt_to_pooler, configure_session, set_local_client_check
from sqlalchemy_brooq.db.sockets import SocketHandle
from sqlalchemy_brooq.db.sql.catalog import HAS_CITUS, describe_session
from sqlalchemy_brooq.db.sql.common import CLIENT_CHECK_INTERVAL, limit_statements
from sqlalchemy_brooq.db.switchover import is_server_read_only
from sqlalchemy_brooq.db.transactions import READ_COMMITTED, Rows
from sqlalchemy_brooq.util.compat import has_application_listener, wrap_connection
from sqlalchemy_brooq.util.forks import detach_socket

SERVER_TIMEOUT_SHARE: Final = 0.9
"""The ``statement_timeout`` as a fraction of a call's timeout.

It is below 1, so that the server cancels a slow statement before the client has to abort the connection.
"""
_GENERIC_PLAN_SETTINGS: Final = {"plan_cache_mode": "force_generic_plan", "enable_seqscan": "off", "jit": "off"}
"""The session settings of `PrivateConnection.use_generic_plans`.

Sequential scans are off, because a plan that was made for an empty table is still used when the table has grown.
"""


class PrivateConnection:
    """A dedicated connection that opens on demand and reconnects after an error.

    It comes from a copy of the application's pool, so it has the same ``connect_args`` and connect events, but handlers
    cannot starve it. An error discards the connection, because it could have stale settings after a failover, such as
    read-only mode. The exception is a row that a constraint or trigger has rejected. Threads take turns to use it.

    The server is told each call's timeout, because closing a socket does not end a statement that waits for a lock.
    Behind a pooler, nothing may outlast a transaction, so it uses no autocommit mode, session settings or prepared
    statements there.

    Only the thread that holds ``_use_lock`` may touch the driver. psycopg calls libpq without the GIL, so closing the
    connection from another thread would free memory that is in use.

    Args:
        engine: The engine whose pool is copied.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._generic_plans = False
        self._use_lock = threading.Lock()
        self._next_user_lock = threading.Lock()
        self._pool = engine.pool.recreate()
        event.listen(self._pool, "connect", self._on_connect, insert=True)
        self._connection: Connection | None = None
        self._pool_entry: ConnectionPoolEntry | None = None
        self._driver: Any = None
        self._socket = SocketHandle(None)
        self._state_lock = threading.Lock()
        self._deadline: float | None = None
        self.is_direct = False
        """Whether the latest connection led to the server itself, and not to a pooler."""
        self._autocommit = False
        self._session_timeout: float | None = None  # the call timeout for which the session's settings were last set
        self._max_milliseconds = MAX_INTEGER  # the application's own statement_timeout
        self._closed = False
        self.logins = LoginHistory()
        self.sent_at: float | None = None
        """The monotonic time at which the latest statement or transaction began, after any time spent connecting."""

    def fetch_all(self, statement: Executable, parameters: Mapping[str, Any], *, timeout: float) -> Rows:
        """Run *statement* in its own transaction and return all rows.

        Raises:
            sqlalchemy.exc.DBAPIError: The statement failed, `expire` aborted it after *timeout* seconds, or other
                threads occupied the connection for that long.
        """
        with self._connected(timeout) as connection:
            if self._autocommit:
                self._limit_statements(connection, timeout, local=False)
                self._session_timeout = timeout
                return connection.execute(statement, parameters).all()
            with connection.begin():
                self._limit_statements(connection, timeout, local=True)
                return connection.execute(statement, parameters).all()

    @contextlib.contextmanager
    def transaction(self, *, timeout: float) -> Iterator[Connection]:
        """Yield the connection in a READ COMMITTED transaction, which `expire` may abort after *timeout* seconds."""
        with self._connected(timeout) as connection:
            if connection.in_transaction():
                # Left by fetch_all(): SQLAlchemy tracks a transaction even in autocommit mode.
                connection.rollback()
            connection.execution_options(isolation_level=READ_COMMITTED)
            try:
                with connection.begin():
                    self._limit_statements(connection, timeout, local=True)
                    yield connection
            except Exception as error:
                if is_row_rejected(error):  # the only errors after which the connection is used again
                    self._restore_autocommit(connection)
                raise
            self._restore_autocommit(connection)

    @contextlib.contextmanager
    def driver(self, *, timeout: float) -> Iterator[Any]:
        """Yield the psycopg connection, for features that SQLAlchemy lacks. `expire` may abort it after *timeout*."""
        with self._connected(timeout) as connection:
            yield connection.connection.driver_connection

    def expire(self, now: float) -> bool:
        """Abort the connection if the current call is past its deadline, and return whether it was. Thread-safe."""
        with self._state_lock:
            if self._deadline is None or now < self._deadline or self._connection is None:
                return False
            self._deadline = None
            return self._socket.abort()

    def use_generic_plans(self) -> None:
        """Make the server plan each prepared statement only once, except behind a pooler. Call this before connecting.

        With array parameters, the server would plan every call again. For a few rows, that takes longer than executing.
        """
        self._generic_plans = True

    def drop(self) -> None:
        """Discard the connection, once no call is in progress. The next call opens a new one."""
        with self._use_lock:
            self._disconnect()
        self._finish_closing()

    def detach_after_fork(self) -> None:
        """Detach from the connection in a forked child process: it belongs to the parent.

        Replaces the locks, since a thread of the parent may have held them at the fork.
        """
        with contextlib.suppress(Exception):  # it may be closed, or not yet open
            detach_socket(self._driver)
        self._socket.close_after_fork()
        self._use_lock, self._next_user_lock, self._state_lock = threading.Lock(), threading.Lock(), threading.Lock()

    def close(self) -> None:
        """Close the connection for good. A call in progress is aborted, and closes it on return. Thread-safe."""
        self._closed = True
        self.expire(float("inf"))
        self._finish_closing()

    def _limit_statements(self, connection: Connection, timeout: float, *, local: bool) -> None:
        """Make the server end a statement within *timeout* seconds, or as soon as the connection is closed."""
        if timeout == self._session_timeout:
            return
        milliseconds = round(min(timeout * 1_000, MAX_INTEGER))
        parameters = {
            "statement_timeout": min(round(milliseconds * SERVER_TIMEOUT_SHARE), self._max_milliseconds),
            "idle_timeout": milliseconds,
            "check_interval": CLIENT_CHECK_INTERVAL if connection.info[CHECKS_CLIENT] else 0,
        }
        connection.execute(limit_statements(local=local), parameters)

    def _finish_closing(self) -> None:
        """Disconnect if `close` was called, unless another thread is using the connection.

        That thread then has to disconnect, so this must be called after each release of ``_use_lock``.
        """
        if self._closed and self._use_lock.acquire(blocking=False):
            try:
                self._disconnect()
                self._pool.dispose()
            finally:
                self._use_lock.release()

    def _disconnect(self) -> None:
        with self._state_lock:
            connection, self._connection = self._connection, None
        self._socket.close()
        if connection is not None:
            with contextlib.suppress(Exception):
                connection.invalidate()
            with contextlib.suppress(Exception):
                connection.close()
        entry, self._pool_entry = self._pool_entry, None
        if entry is not None and entry.dbapi_connection is not None:  # SQLAlchemy may leave it open if a listener fails
            entry.dbapi_connection.close()

    def _acquire(self, timeout: float) -> bool:
        """Acquire ``_use_lock``, or return False after *timeout* seconds.

        Python's locks are not fair: a busy thread could release the lock and take it again before a waiting thread
        wakes. So the waiting thread holds ``_next_user_lock``, which the busy thread would have to take first.
        """
        deadline = time.monotonic() + timeout
        if not self._next_user_lock.acquire(timeout=timeout):
            return False
        try:
            return self._use_lock.acquire(timeout=max(0.0, deadline - time.monotonic()))
        finally:
            self._next_user_lock.release()

    @contextlib.contextmanager
    def _connected(self, timeout: float) -> Iterator[Connection]:
        """Yield the connection for exclusive use by one call, opening it if needed and discarding it after errors."""
        # Without a limit, a thread would wait in an outage until all threads before it have failed to connect.
        if not self._acquire(timeout + CONNECT_TIMEOUT):
            raise OperationalError(None, None, TimeoutError("the connection is busy with the worker's other queries"))
        try:
            with self._state_lock:
                self._deadline = time.monotonic() + timeout
            # Reads keep working on a former primary, so an idle worker would otherwise never leave it.
            if self._closed or (self._connection and self.is_direct and is_server_read_only(self._driver)):
                self._disconnect()
            with standard_errors(self._engine.dialect):
                connection = self._connection or self._connect()
                self.sent_at = time.monotonic()
                yield connection
        except BaseException as error:
            if self._connection is None or not is_row_rejected(error):  # a rejected row leaves the connection usable
                self._disconnect()
            if self._closed and isinstance(error, DBAPIError):
                raise ConnectionClosedError("the connection was closed during a statement") from error
            raise
        finally:
            with self._state_lock:
                self._deadline = None
            self._use_lock.release()
            self._finish_closing()

    def _connect(self) -> Connection:
        """Connect, and use autocommit mode if the connection is direct and defaults to READ COMMITTED."""
        if self._closed:
            raise ConnectionClosedError("the connection is closed")
        with self.logins.recording(), standard_errors(self._engine.dialect), limit_connect():
            pooled = self._pool.connect()
        try:
            connection = wrap_connection(self._engine, pooled)
        except BaseException:  # from an engine_connect listener
            pooled.invalidate()
            raise
        with self._state_lock:
            self._connection, self._driver = connection, pooled.driver_connection
            self._socket = SocketHandle(self._driver)
        if self._closed:
            raise ConnectionClosedError("the connection was closed while connecting")
        configure_session(self._driver)
        self.is_direct = adapt_to_pooler(self._driver, pooled)
        connection = connection.execution_options(isolation_level=READ_COMMITTED)
        with connection.begin():
            session = connection.execute(describe_session()).one()
            set_local_client_check(connection)
            if self._generic_plans and self.is_direct:
                settings = (func.set_config(*pair, False) for pair in _GENERIC_PLAN_SETTINGS.items())
                # Citus needs the parameter values to plan a statement that it splits up.
                connection.execute(select(*settings).where(~HAS_CITUS))
        self._session_timeout, self._max_milliseconds = None, session.statement_timeout or MAX_INTEGER
        # A begin listener may use SET LOCAL, which needs a transaction.
        needs_transactions = has_application_listener(self._engine, "begin") or session.isolation != "read committed"
        self._autocommit = self.is_direct and not needs_transactions
        self._restore_autocommit(connection)
        return connection

    def _restore_autocommit(self, connection: Connection) -> None:
        """Switch to autocommit mode, if `_connect` has found that single statements need no transaction."""
        if self._autocommit:
            connection.execution_options(isolation_level="AUTOCOMMIT")

    def _on_connect(self, _driver_connection: Any, entry: ConnectionPoolEntry) -> None:
        self._pool_entry = entry
