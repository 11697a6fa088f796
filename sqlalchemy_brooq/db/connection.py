"""Connections for the library's own statements: timeouts, isolation levels and reconnecting."""

from __future__ import annotations

import contextlib
import random
import selectors
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from sqlalchemy import (
    Connection,
    Dialect,
    Engine,
    Executable,
    NullPool,
    PoolProxiedConnection,
    QueuePool,
    event,
    func,
    select,
)
from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg
from sqlalchemy.exc import DBAPIError, OperationalError
from sqlalchemy.pool import ConnectionPoolEntry

from sqlalchemy_brooq.config.fields import MAX_INTEGER
from sqlalchemy_brooq.db.errors import format_error, is_row_rejected, may_connect_later, standard_errors
from sqlalchemy_brooq.db.sql.catalog import HAS_CITUS, describe_session
from sqlalchemy_brooq.db.sql.common import (
    CLIENT_CHECK_INTERVAL,
    MARK_VARIABLE,
    client_check_interval,
    limit_statements,
    set_client_check_interval,
)
from sqlalchemy_brooq.db.switchover import is_server_read_only
from sqlalchemy_brooq.util.compat import expire_pool, has_application_listener, socket_of, wrap_connection
from sqlalchemy_brooq.util.forks import detach_socket
from sqlalchemy_brooq.util.log import log

READ_COMMITTED: Final = "READ COMMITTED"
CONNECT_TIMEOUT: Final = 5
"""Seconds per host. psycopg's default is 130."""
MIN_RECONNECT_DELAY: Final = 0.1
MAX_RECONNECT_DELAY: Final = 2.0
PING_AFTER: Final = 0.25
"""Seconds since its last checkout after which a pooled connection is pinged. A busy worker never pings."""
CHECKS_CLIENT: Final = "brooq_checks_client"
"""The key in a connection's ``info`` that says whether its server can check that the client is connected."""
_CLIENT_CHECKS_ENABLED: Final = "brooq_client_checks_enabled"
"""The key in a connection's ``info`` that holds the result of `enable_client_checks`."""
IS_SIMULATED: Final = "brooq_is_simulated"
"""The key in a connection's ``info`` that is set if its transactions are savepoints of the test helpers."""
DUPLICATES: Final = "brooq_duplicates"
"""The key in ``info`` of a dict in which the test helpers collect the topic of each job that had a duplicate, by ID."""
SERVER_TIMEOUT_SHARE: Final = 0.9
"""The part of a call's timeout after which the server cancels a statement. The client aborts only if that fails."""
_GENERIC_PLAN_SETTINGS: Final = {"plan_cache_mode": "force_generic_plan", "enable_seqscan": "off", "jit": "off"}
"""A plan that is made while the table is empty must not scan it, because the plan is still used when it has grown."""
_Selector: Final = getattr(selectors, "PollSelector", selectors.SelectSelector)
_limited_options: Final[ContextVar[list[dict[str, Any]]]] = ContextVar("limited_options")

Rows = Sequence[Any]
Transactions = Callable[[], AbstractContextManager[Connection]]
"""Returns a context manager that yields a connection in a new transaction."""
Guard = Callable[["SocketHandle"], AbstractContextManager[object]]
"""Returns a context manager that aborts the socket if the block, which uses its connection, takes too long."""
_ping_guard: Final[ContextVar[Guard | None]] = ContextVar("brooq_ping_guard", default=None)


class PrivateConnection:
    """A dedicated connection that opens on demand and reconnects after an error.

    It comes from a copy of the application's pool, so it has the same ``connect_args`` and connect events, but handlers
    cannot starve it. Any error other than a rejected row discards the connection, because it could have stale settings
    after a failover, such as read-only mode. Calls from several threads take turns.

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
        self._session_timeout: float | None = None  # the timeout that the session's settings enforce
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
                if timeout != self._session_timeout:
                    self._limit_statements(connection, timeout, local=False)
                    self._session_timeout = timeout
                return connection.execute(statement, parameters).all()
            with connection.begin():
                self._limit_transaction(connection, timeout)
                return connection.execute(statement, parameters).all()

    @contextlib.contextmanager
    def transaction(self, *, timeout: float) -> Iterator[Connection]:
        """Yield the connection in a READ COMMITTED transaction. *timeout* and errors are as for `fetch_all`."""
        with self._connected(timeout) as connection:
            if connection.in_transaction():
                # Left by fetch_all(): SQLAlchemy tracks a transaction even in autocommit mode.
                connection.rollback()
            connection.execution_options(isolation_level=READ_COMMITTED)
            try:
                with connection.begin():
                    self._limit_transaction(connection, timeout)
                    yield connection
            except Exception as error:
                if is_row_rejected(error):  # the only errors after which the connection is used again
                    self._restore_autocommit(connection)
                raise
            self._restore_autocommit(connection)

    @contextlib.contextmanager
    def driver(self, *, timeout: float) -> Iterator[Any]:
        """Yield the psycopg connection, for features that SQLAlchemy lacks. *timeout* is as for `fetch_all`."""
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

        With array parameters it would replan on every call, which takes longer than executing a small batch.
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

    def _limit_transaction(self, connection: Connection, timeout: float) -> None:
        if timeout != self._session_timeout:
            self._limit_statements(connection, timeout, local=True)

    def _limit_statements(self, connection: Connection, timeout: float, *, local: bool) -> None:
        """Make the server end a statement within *timeout* seconds, or as soon as the connection is closed."""
        milliseconds = round(min(timeout * 1_000, MAX_INTEGER))
        parameters = {
            "statement_timeout": min(round(milliseconds * SERVER_TIMEOUT_SHARE), self._max_milliseconds),
            "idle_timeout": milliseconds,
            "check_interval": CLIENT_CHECK_INTERVAL if connection.info[CHECKS_CLIENT] else 0,
        }
        connection.execute(limit_statements(local=local), parameters)

    def _finish_closing(self) -> None:
        """Complete a `close` unless the connection is in use. Must be called after each release of ``_use_lock``."""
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
        """Acquire ``_use_lock``. Locks are not fair, so a second one keeps a thread from taking it twice in a row."""
        deadline = time.monotonic() + timeout
        if not self._next_user_lock.acquire(timeout=timeout):
            return False
        try:
            return self._use_lock.acquire(timeout=max(0.0, deadline - time.monotonic()))
        finally:
            self._next_user_lock.release()

    @contextlib.contextmanager
    def _connected(self, timeout: float) -> Iterator[Connection]:
        # Without a limit, a thread would wait in an outage until each one before it has failed to connect.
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
            raise
        finally:
            with self._state_lock:
                self._deadline = None
            self._use_lock.release()
            self._finish_closing()

    def _connect(self) -> Connection:
        """Connect, and use autocommit mode if the connection is direct and defaults to READ COMMITTED."""
        if self._closed:
            raise RuntimeError("the connection is closed")
        pooled = self._check_out()
        try:
            connection = wrap_connection(self._engine, pooled)
        except BaseException:  # from an engine_connect listener
            pooled.invalidate()
            raise
        with self._state_lock:
            self._connection, self._driver = connection, pooled.driver_connection
            self._socket = SocketHandle(self._driver)
        if self._closed:
            raise RuntimeError("the connection was closed while connecting")
        configure_session(self._driver)
        self.is_direct = adapt_to_pooler(self._driver, pooled)
        connection = connection.execution_options(isolation_level=READ_COMMITTED)
        with connection.begin():
            session = connection.execute(describe_session()).one()
            end_with_client(connection)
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
        """Switch to autocommit mode, if it can be used: see `_connect`."""
        if self._autocommit:
            connection.execution_options(isolation_level="AUTOCOMMIT")

    def _on_connect(self, _driver_connection: Any, entry: ConnectionPoolEntry) -> None:
        self._pool_entry = entry

    def _check_out(self) -> PoolProxiedConnection:
        with self.logins.recording(), standard_errors(self._engine.dialect), limit_connect():
            return self._pool.connect()


class LoginHistory:
    """Records for how long a server has rejected every login, as opposed to being unavailable."""

    def __init__(self) -> None:
        self._rejection: tuple[OperationalError, float, float] | None = None  # with the first and the latest time

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record whether the block manages to connect."""
        try:
            yield
        except OperationalError as error:
            now, earlier = time.monotonic(), self._rejection
            since = now if earlier is None else earlier[1]
            self._rejection = None if may_connect_later(error) else (error, since, now)
            raise
        self._rejection = None

    def rejected_for(self, seconds: float) -> OperationalError | None:
        """Return the latest error, if the logins have been rejected for at least *seconds*."""
        if (rejection := self._rejection) is None:
            return None
        error, since, latest = rejection
        return error if latest - since >= seconds else None


@contextlib.contextmanager
def limit_connect() -> Iterator[None]:
    """Apply `CONNECT_TIMEOUT` to psycopg connections opened in the block, unless they have a ``connect_timeout``."""
    token = _limited_options.set([])
    try:
        yield
    finally:
        for options in _limited_options.get():  # SQLAlchemy 2.0.40 passes the same dictionary for each connection
            options.pop("connect_timeout", None)  # another listener may have removed it
        _limited_options.reset(token)


# On the class, because changing the listeners of an engine would break the threads that are calling them.
@event.listens_for(PGDialect_psycopg, "do_connect")
def _apply_connect_limit(_dialect: Any, _record: Any, _arguments: Any, options: dict[str, Any]) -> None:
    if (limited := _limited_options.get(None)) is not None and "connect_timeout" not in options:
        options["connect_timeout"] = CONNECT_TIMEOUT
        limited.append(options)


def check_out(engine: Engine, guard: Guard | None = None) -> Connection:
    """Return a live connection from the pool of *engine*, outside a transaction.

    *guard* is entered around each ping, because a connection that a firewall has dropped never responds.
    """
    if guard is not None and "do_ping" not in vars(engine.dialect):
        # With pool_pre_ping, the pool pings before any event or caller gets to see the connection.
        vars(engine.dialect)["do_ping"] = partial(_guarded_ping, engine.dialect)
    token = _ping_guard.set(guard)
    try:
        return _check_out(engine)
    finally:
        _ping_guard.reset(token)


def _check_out(engine: Engine) -> Connection:
    connection = _connect(engine)
    try:
        if isinstance(engine.pool, QueuePool) and not _is_usable(connection):
            expire_pool(connection)
            connection.invalidate()
            connection.close()
            connection = _connect(engine)
        is_exclusive = isinstance(engine.pool, QueuePool) or type(engine.pool) is NullPool  # other pools share theirs
        if is_exclusive and not is_idle(connection.connection.driver_connection):
            # A pool listener that runs SET leaves a transaction open, in which the isolation level cannot be changed.
            connection.connection.commit()
    except BaseException:
        if not connection.closed:
            connection.invalidate()
            connection.close()
        raise
    return connection


def _connect(engine: Engine) -> Connection:
    with standard_errors(engine.dialect):
        return engine.connect()


def end_with_client(connection: Connection) -> None:
    """Make the server end the current transaction when the client disconnects, even in the middle of a statement.

    By default, it notices only when it sends a result, and keeps its locks until then. A pooler passes the disconnect
    on. Servers on Windows, and version 14 on anything but Linux, cannot do this.
    """
    if connection.info.get(CHECKS_CLIENT) is False:
        return
    # Unlike a query, this still lets a handler begin with SET TRANSACTION.
    setting = f"SET LOCAL client_connection_check_interval = {CLIENT_CHECK_INTERVAL}"
    dbapi = connection.dialect.loaded_dbapi
    with _driver_cursor(connection) as cursor:
        if CHECKS_CLIENT in connection.info:
            cursor.execute(setting)
            return
        cursor.execute("SAVEPOINT brooq_client_check")
        try:
            cursor.execute(setting)
            connection.info[CHECKS_CLIENT] = True
        except dbapi.Error:
            cursor.execute("ROLLBACK TO SAVEPOINT brooq_client_check")
            connection.info[CHECKS_CLIENT] = False
        cursor.execute("RELEASE SAVEPOINT brooq_client_check")


def enable_client_checks(connection: Connection, guard: Guard) -> bool:
    """Like `end_with_client`, but for all later transactions of the idle *connection*. Return whether that applies.

    It does not if the setting could reach other clients of a pooler, replace one of the application, or be reset by a
    listener of the pool. Only the first call for a pooled connection contacts the server, within *guard*.
    """
    pool = connection.engine.pool
    if not isinstance(pool, QueuePool):
        return False
    if any(has_application_listener(pool, name) for name in ("checkout", "checkin", "reset")):
        return False
    if _CLIENT_CHECKS_ENABLED not in connection.info:
        driver: Any = connection.connection.driver_connection
        interval = f"{CLIENT_CHECK_INTERVAL - 1}ms"  # not the MARK_INTERVAL
        try:
            with _guarding(driver, guard), standard_errors(connection.dialect), connection.begin():
                pid, current = connection.execute(client_check_interval()).one()
                is_set = pid == _reported_pid(driver) and current in ("0", interval)
                if is_set:
                    connection.execute(set_client_check_interval(), {"interval": interval})
        except DBAPIError as error:
            if error.connection_invalidated:
                raise
            is_set = False  # the server cannot check its clients
        connection.info[_CLIENT_CHECKS_ENABLED] = is_set
    return bool(connection.info[_CLIENT_CHECKS_ENABLED])


def forget_client_checks(connection: Connection) -> None:
    """Make the next `enable_client_checks` contact the server again, because the application resets its settings."""
    connection.info.pop(_CLIENT_CHECKS_ENABLED, None)


def is_direct(connection: Connection) -> bool:
    """Return whether *connection* leads to the server itself. A pooler makes up the process ID that it reports."""
    return bool(
        connection.scalar(select(func.pg_backend_pid())) == _reported_pid(connection.connection.driver_connection)
    )


def adapt_to_pooler(dbapi_connection: Any, entry: ConnectionPoolEntry | PoolProxiedConnection) -> bool:
    """Turn off the prepared statements of a new psycopg connection to a pooler, and return whether it `is_direct`.

    This is also a ``connect`` listener for the engines that the library creates.
    """
    driver: Any = entry.driver_connection
    threshold, driver.prepare_threshold = driver.prepare_threshold, None
    with contextlib.closing(dbapi_connection.cursor()) as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        (pid,) = cursor.fetchone()
    dbapi_connection.commit()
    if pid != _reported_pid(driver):
        return False
    driver.prepare_threshold = threshold
    return True


def _reported_pid(driver_connection: Any) -> int | None:
    """Return the process ID that was reported at login. A pooler makes it up."""
    if hasattr(driver_connection, "get_server_pid"):  # asyncpg
        return int(driver_connection.get_server_pid())
    return getattr(getattr(driver_connection, "info", None), "backend_pid", None)


def mark_transaction(connection: Connection) -> bool:
    """Call `end_with_client`, and make `has_mark` true until the transaction ends. Return False if it is simulated."""
    if IS_SIMULATED in connection.info:
        return False
    end_with_client(connection)
    if not connection.info[CHECKS_CLIENT]:  # otherwise `end_with_client` has set the mark, `MARK_INTERVAL`
        with _driver_cursor(connection) as cursor:
            cursor.execute(f"SET LOCAL {MARK_VARIABLE} = on")
    return True


@contextlib.contextmanager
def _driver_cursor(connection: Connection) -> Iterator[Any]:
    """Yield a cursor of the driver, which is faster than *connection* and may be used in an event listener."""
    with standard_errors(connection.dialect), contextlib.closing(connection.connection.cursor()) as cursor:
        yield cursor


def _is_usable(connection: Connection) -> bool:
    """Return False if a pooled connection is dead, or if a ping shows that its server has become read-only."""
    if not _may_be_dead(connection.connection):
        return True
    driver = connection.connection.driver_connection
    try:
        was_read_only = is_server_read_only(driver)  # an engine for a replica keeps its connections
        _ping(connection)
    except Exception:  # noqa: BLE001 - asyncpg also raises errors that are not the DBAPI's
        return False
    return was_read_only or not is_server_read_only(driver)


def _may_be_dead(pooled: PoolProxiedConnection) -> bool:
    """Return whether the connection was idle for a while, or has unread data such as the server's last message."""
    now = time.monotonic()
    previous, pooled.info["brooq_checkout"] = pooled.info.get("brooq_checkout", 0.0), now
    with contextlib.suppress(Exception), _Selector() as selector:  # it is closed, or the driver hides its socket
        selector.register(socket_of(pooled.driver_connection), selectors.EVENT_READ)
        return now - previous > PING_AFTER or bool(selector.select(0))
    return True


def _ping(connection: Connection) -> None:
    dbapi_connection: Any = connection.connection.dbapi_connection
    dbapi_connection.commit()  # a ping switches to autocommit mode
    connection.dialect.do_ping(dbapi_connection)


def _guarded_ping(dialect: Dialect, dbapi_connection: Any) -> bool:
    """Replace ``Dialect.do_ping``. Outside `check_out`, there is no guard, and this only calls the original."""
    with _guarding(dialect.get_driver_connection(dbapi_connection), _ping_guard.get()):
        return type(dialect).do_ping(dialect, dbapi_connection)


@contextlib.contextmanager
def _guarding(driver_connection: Any, guard: Guard | None) -> Iterator[None]:
    if guard is None:
        yield
        return
    sock = None
    with contextlib.suppress(AttributeError):  # it is closed, or the driver hides its socket
        sock = socket_of(driver_connection)
    with contextlib.closing(SocketHandle(sock)) as handle, guard(handle):
        yield


class SocketHandle:
    """A duplicate of a connection's socket, through which other threads can abort the connection.

    Create it in the thread that uses the connection. Another thread cannot safely ask the driver for its descriptor:
    the driver may be closing it, and the number may then belong to an unrelated socket.
    """

    def __init__(self, driver_connection: Any) -> None:
        self._lock = threading.Lock()
        self._fd: int | None = None
        # Some drivers have no fileno(). A lost connection is reported by its next statement.
        with contextlib.suppress(Exception):
            self._fd = socket.dup(driver_connection.fileno())

    def abort(self) -> bool:
        """Shut down the socket to unblock the thread that is waiting on it, and return whether that worked.

        Unlike a cancel request, this does not need a responsive server. To end its statement too, see
        `end_with_client`.
        """
        with self._lock, contextlib.suppress(OSError):
            fd, self._fd = self._fd, None
            if fd is not None:
                with socket.socket(fileno=fd) as sock:
                    sock.shutdown(socket.SHUT_RDWR)
                return True
        return False

    def close(self) -> None:
        """Close the duplicate, but not the connection. Once this has returned, `abort` has no effect."""
        with self._lock:
            fd, self._fd = self._fd, None
        if fd is not None:
            socket.close(fd)

    def close_after_fork(self) -> None:
        """`close` in a forked child process, which may have inherited the lock while it was held."""
        self._lock = threading.Lock()
        self.close()


@contextlib.contextmanager
def short_transaction(engine: Engine, guard: Guard | None = None) -> Iterator[Connection]:
    """Yield a connection from the pool of *engine*, in a READ COMMITTED transaction that commits at the end.

    After a database error the connection is closed instead of going back to the pool: it could still have settings from
    before a failover, such as a read-only mode.

    Args:
        engine: The engine.
        guard: Entered around the transaction, and left before the connection goes back to the pool.
    """
    with (
        standard_errors(engine.dialect),
        check_out(engine, guard) as connection,
        _guarding(connection.connection.driver_connection, guard),
    ):
        connection.execution_options(isolation_level=READ_COMMITTED)
        try:
            with standard_errors(engine.dialect), connection.begin():
                yield connection
        except DBAPIError as error:
            connection.invalidate(error)
            raise


def is_idle(driver_connection: Any) -> bool:
    """Return whether the driver reports that no transaction is open."""
    if hasattr(driver_connection, "is_in_transaction"):  # asyncpg
        return not driver_connection.is_in_transaction()
    return getattr(getattr(driver_connection, "info", None), "transaction_status", None) == 0  # PQTRANS_IDLE


def is_autocommit(connection: Connection) -> bool:
    """Return whether the driver commits each statement of *connection*. SQLAlchemy tracks a transaction even then."""
    return bool(getattr(connection.connection.dbapi_connection, "autocommit", False))


@contextlib.contextmanager
def single_statement(connection: Connection) -> Iterator[Connection]:
    """Commit the statement that the block executes on the idle *connection*, without a round trip for BEGIN or COMMIT.

    The connection is the application's, so its mode is restored at once, as SQLAlchemy does around a ping.
    """
    driver: Any = connection.connection.dbapi_connection
    # A begin listener may use SET LOCAL. asyncpg prepares and executes in two steps, which a pooler could separate.
    needs_transaction = has_application_listener(connection.engine, "begin") or connection.dialect.driver == "asyncpg"
    switch = not (is_autocommit(connection) or needs_transaction)
    try:
        if switch:
            driver.autocommit = True
        with contextlib.nullcontext() if connection.in_transaction() else connection.begin():
            yield connection
    finally:
        try:
            if switch and not connection.invalidated:
                driver.autocommit = False
        except BaseException:
            connection.invalidate()  # its later transactions would not be atomic
            raise


def configure_session(driver_connection: Any, _record: object = None) -> None:
    """Switch to a date style and client encoding that psycopg can read, if necessary.

    A pooler in transaction mode tracks both settings per client.
    """
    settings = {
        "DateStyle": ("ISO" in (driver_connection.info.parameter_status("DateStyle") or ""), "ISO"),
        "client_encoding": (driver_connection.info.encoding != "ascii", "UTF8"),
    }
    for name, (is_supported, value) in settings.items():
        if not is_supported:  # a connect listener only has the driver's connection
            driver_connection.execute("SELECT set_config(%s, %s, false)", [name, value])
    driver_connection.commit()


def wait_for_database(
    engine: Engine,
    check: Callable[[Connection], None],
    stop: threading.Event,
    name: str = "the database",
    should_retry: Callable[[Exception], bool] = lambda _: False,
) -> None:
    """Run *check* in a transaction, logging and retrying until the server is reachable or *stop* is set.

    Any other error, such as a wrong password, is raised unless *should_retry* accepts it. *name* is for the log.
    """
    delays = reconnect_delays()
    while not stop.is_set():
        try:
            with limit_connect(), short_transaction(engine) as connection:
                check(connection)
                return
        except Exception as error:
            if not (should_retry(error) or may_connect_later(error)):
                raise
            delay, text = next(delays), format_error(error).partition("\n")[0]
            log.error("cannot reach %s, retrying in %.1f s: %s", name, delay, text)
        stop.wait(delay)


def reconnect_delays() -> Iterator[float]:
    """Yield reconnect delays in seconds: exponential, with jitter to spread out the workers."""
    delay = MIN_RECONNECT_DELAY
    while True:
        yield delay * random.uniform(0.75, 1.25)  # noqa: S311 - jitter
        delay = min(delay * 2, MAX_RECONNECT_DELAY)
