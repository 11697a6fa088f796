"""Database connections for the worker's own use: made like those of the consumer's engine, but not taken from its
pool.

This module handles connecting, isolation levels, and a deadline for each call.
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, cast

from sqlalchemy import Connection, Engine, Executable, PoolProxiedConnection, event, func, select
from sqlalchemy.exc import DBAPIError, InvalidRequestError, OperationalError

from sqlalchemy_brooq.db.errors import OUTAGES, format_error, is_row_rejected, sqlstate
from sqlalchemy_brooq.db.sql.enqueue import default_isolation
from sqlalchemy_brooq.util.forks import detach_socket
from sqlalchemy_brooq.util.log import log

READ_COMMITTED: Final = "READ COMMITTED"
CONNECT_TIMEOUT: Final = 5
"""Seconds after which connecting to a host is given up. psycopg's own default is 130."""
FIRST_PAUSE: Final = 0.1
LONGEST_PAUSE: Final = 2.0
"""The longest pause in seconds between two tries while the database fails."""
PASSING: Final = ("starting up", "shutting down", "recovery", "too many clients", "connection slots")
"""Parts of the messages with which a server refuses a connection only for a while."""

Rows = Sequence[Any]


class ConnectLimit:
    """Limits how long it takes to connect to a host, unless the consumer's engine has a ``connect_timeout``."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._here = threading.local()
        event.listen(engine, "do_connect", self._set)

    @contextlib.contextmanager
    def __call__(self) -> Iterator[None]:
        """Limit what the current thread does within the ``with`` block. Others who use the engine don't notice it."""
        limited: list[dict[str, Any]] = []
        self._here.limited = limited
        try:
            yield
        finally:
            self._here.limited = None
            for options in limited:  # SQLAlchemy 2.0.40 passes the same dictionary for each connection
                options.pop("connect_timeout", None)  # another listener may have removed it

    def _set(self, _dialect: Any, _record: Any, _arguments: Any, options: dict[str, Any]) -> None:
        limited = getattr(self._here, "limited", None)
        if limited is not None and "connect_timeout" not in options:
            options["connect_timeout"] = CONNECT_TIMEOUT
            limited.append(options)

    def close(self) -> None:
        """Stop listening to the engine. May be called more than once."""
        with contextlib.suppress(InvalidRequestError):  # closed before
            event.remove(self._engine, "do_connect", self._set)


class PrivateConnection:
    """A connection that only the worker uses. It connects when it is needed, and again after an error.

    It comes from a copy of the consumer's pool. So it has the same ``connect_args`` and connect events, but handlers
    can't use it up. After an error it is closed and never used again: it could still have settings from before a
    failover, such as a read-only mode. This does not apply if the database has only refused a row.

    Several threads may use it; they wait for each other.

    Args:
        engine: The engine whose pool is copied.
        plain: Don't rely on the state of a session, since a pooler in transaction mode may be in between: no prepared
            statements, and each transaction sets its isolation level.
    """

    def __init__(self, engine: Engine, *, plain: bool = False) -> None:
        self._engine = engine
        self._plain = plain
        self._generic = False
        self._generic_on: Connection | None = None
        self._outdated = False
        self._turn = threading.Lock()
        self._pool = engine.pool.recreate()
        self._connection: Connection | None = None
        self._driver: Any = None
        self._limited = ConnectLimit(engine)
        self._guard = threading.Lock()
        self._due: float | None = None
        self._autocommit = False
        self._closed = False
        self.sent_at: float | None = None
        """When `rows` sent its last statement, by the monotonic clock. Connecting comes before, and can take long."""

    def rows(self, statement: Executable, parameters: Mapping[str, Any], *, limit: float) -> Rows:
        """Run one statement in a transaction of its own, and return all rows of its answer.

        Args:
            statement: The statement.
            parameters: Its parameters.
            limit: Seconds after which the connection is broken, because the server doesn't answer.

        Raises:
            sqlalchemy.exc.DBAPIError: The statement failed, or took longer than *limit*.
        """
        with self._connected(limit) as connection:
            self.sent_at = time.monotonic()
            if self._autocommit:
                return connection.execute(statement, parameters).all()
            with connection.begin():
                return connection.execute(statement, parameters).all()

    @contextlib.contextmanager
    def transaction(self, *, limit: float) -> Iterator[Connection]:
        """Yield the connection in a READ COMMITTED transaction, which commits at the end. *limit* and errors as for
        `rows`.
        """
        with self._connected(limit) as connection:
            if connection.in_transaction():
                # `rows` leaves one open: in autocommit mode SQLAlchemy has a transaction object as well.
                connection.rollback()
            named = connection.execution_options(isolation_level=READ_COMMITTED)
            try:
                with named.begin():
                    yield named
            except DBAPIError as error:
                if is_row_rejected(error):  # the only errors after which the connection is used again
                    self._commit_each(connection)
                raise
            self._commit_each(connection)

    @contextlib.contextmanager
    def driver(self, *, limit: float) -> Iterator[Any]:
        """Yield psycopg's connection, for features that SQLAlchemy doesn't have. *limit* and errors as for `rows`."""
        with self._connected(limit) as connection:
            yield connection.connection.driver_connection

    def expire(self, now: float) -> bool:
        """Break the connection if the current call has passed its deadline. May be called from any thread."""
        with self._guard:
            if self._due is None or now < self._due or self._connection is None:
                return False
            self._due = None
            return abort_connection(self._driver)

    def enable_pooler_mode(self) -> None:
        """Switch to the mode *plain* with the next call. May be called from any thread."""
        self._outdated, self._plain = not self._plain, True

    def use_generic_plans(self) -> None:
        """Let the server plan each prepared statement only once, from the next call on. May be called from any
        thread.

        Otherwise it would make a new plan for each call, because of the array parameters, which takes longer than to
        run the statement for a few rows. This changes a setting of the session, so no pooler may share the session
        with other clients.
        """
        self._generic = True

    def drop(self) -> None:
        """Close the connection. The next call makes a new one."""
        with self._guard:
            connection, self._connection = self._connection, None
        if connection is not None:
            with contextlib.suppress(Exception):
                connection.invalidate()
            with contextlib.suppress(Exception):
                connection.close()

    def cut_off(self) -> None:
        """Detach from the connection in a forked child process: it belongs to the parent.

        Takes no lock, since a thread of the parent may have held it at the fork.
        """
        with contextlib.suppress(Exception):  # it may be closed, or not be made yet
            detach_socket(self._driver)

    def close(self) -> None:
        """Close the connection, so that it can't be used again. May be called more than once."""
        self._closed = True
        self.drop()
        self._pool.dispose()
        self._limited.close()

    @contextlib.contextmanager
    def _connected(self, limit: float) -> Iterator[Connection]:
        with self._turn:
            with self._guard:
                self._due = time.monotonic() + limit
            if self._outdated:
                self._outdated = False
                self.drop()
            try:
                connection = self._connection or self._connect()
                if self._generic and not self._plain and self._generic_on is not self._connection:
                    self._set_generic(connection)
                yield connection
            except BaseException as error:
                if not is_row_rejected(error):  # otherwise the server is well, and the transaction was rolled back
                    self.drop()
                raise
            finally:
                with self._guard:
                    self._due = None

    def _connect(self) -> Connection:
        """Connect, and use autocommit mode if the server's default isolation level is READ COMMITTED."""
        if self._closed:
            raise RuntimeError("this connection was closed")
        pooled = self._checked_out()
        connection = Connection(self._engine, connection=pooled)
        with self._guard:
            self._connection, self._driver = connection, pooled.driver_connection
        if self._closed:
            raise RuntimeError("this connection was closed while it was made")
        configure_session(self._driver)
        if self._plain:
            # Behind a pooler in transaction mode, the next statement may run in another session.
            self._driver.prepare_threshold = None
        connection = connection.execution_options(isolation_level=READ_COMMITTED)
        with connection.begin():
            default = connection.scalar(default_isolation())
        self._autocommit = default == READ_COMMITTED.lower() and not self._plain
        self._commit_each(connection)
        return connection

    def _commit_each(self, connection: Connection) -> None:
        """Switch to autocommit mode, if it can be used: see `_connect`."""
        if self._autocommit:
            connection.execution_options(isolation_level="AUTOCOMMIT")

    def _checked_out(self) -> PoolProxiedConnection:
        dbapi = self._engine.dialect.loaded_dbapi
        try:
            with self._limited():
                return self._pool.connect()
        except dbapi.Error as error:
            # As an engine does: callers expect an exception of SQLAlchemy's.
            raise cast(DBAPIError, DBAPIError.instance(None, None, error, dbapi.Error)) from error

    def _set_generic(self, connection: Connection) -> None:
        setting = select(func.set_config("plan_cache_mode", "force_generic_plan", False))
        if self._autocommit:
            connection.execute(setting)
        else:
            with connection.begin():
                connection.execute(setting)
        self._generic_on = self._connection


def commit_after_connect(dbapi_connection: Any, _record: object = None) -> None:
    """Commit what the consumer's ``connect`` listeners have done on a new connection; to be called after them.

    A listener that runs ``SET`` leaves a transaction open, in which no isolation level can be set.
    """
    dbapi_connection.commit()


def configure_session(driver_connection: Any, _record: object = None) -> None:
    """Let the server write times and texts in the form that psycopg reads, if the database has other settings.

    A pooler in transaction mode keeps both settings for each of its clients.
    """
    settings = {
        "DateStyle": ("ISO" in (driver_connection.info.parameter_status("DateStyle") or ""), "ISO"),
        "client_encoding": (driver_connection.info.encoding != "ascii", "UTF8"),
    }
    for name, (is_right, value) in settings.items():
        if not is_right:  # with the driver, since a listener has no connection of SQLAlchemy's
            driver_connection.execute("SELECT set_config(%s, %s, false)", [name, value])
    driver_connection.commit()


def abort_connection(driver_connection: Any) -> bool:
    """Shut down the socket of a psycopg connection, so that the thread which waits for the server gets an error.

    A cancel request is no alternative, since the server would have to answer it. Returns whether it worked.
    """
    with contextlib.suppress(Exception):
        with socket.socket(fileno=os.dup(driver_connection.fileno())) as wire:
            wire.shutdown(socket.SHUT_RDWR)
        return True
    return False


def wait_for_database(engine: Engine, check: Callable[[Connection], None]) -> None:
    """Run *check* in a transaction; if the server can't be reached, log that and try again until it can.

    Raises:
        sqlalchemy.exc.OperationalError: The server has refused the connection for another reason, such as a wrong
            password.
    """
    pauses = reconnect_delays()
    while True:
        try:
            with short_transaction(engine) as connection:
                check(connection)
                return
        except OperationalError as error:
            if not _may_pass(error):
                raise
            pause, text = next(pauses), format_error(error).partition("\n")[0]
            log.error("the database can't be reached, next try in %.1f s: %s", pause, text)
        time.sleep(pause)


def reconnect_delays() -> Iterator[float]:
    """Yield the pauses in seconds between tries while the database fails. They are random, to spread many workers."""
    pause = FIRST_PAUSE
    while True:
        yield pause * random.uniform(0.75, 1.25)  # noqa: S311 - jitter
        pause = min(pause * 2, LONGEST_PAUSE)


def _may_pass(error: OperationalError) -> bool:
    """Return whether trying again may help, by the SQLSTATE of *error*.

    For a refused connection libpq has no SQLSTATE, only the server's message.
    """
    state = sqlstate(error)
    if state is not None:
        return state.startswith(OUTAGES)
    text = str(error.orig)
    return "FATAL" not in text or any(passing in text for passing in PASSING)


Transactions = Callable[[], AbstractContextManager[Connection]]
"""Returns a context manager that lends a connection in a new transaction."""
Guard = Callable[[Connection], AbstractContextManager[object]]
"""Returns a context manager to enter around the use of a connection."""


@contextlib.contextmanager
def short_transaction(engine: Engine, guard: Guard = contextlib.nullcontext) -> Iterator[Connection]:
    """Yield a connection from the pool of *engine*, in a READ COMMITTED transaction that commits at the end.

    After a database error the connection is closed instead of going back to the pool: it could still have settings from
    before a failover, such as a read-only mode.

    Args:
        engine: The engine.
        guard: Entered around the transaction, and left before the connection goes back to the pool.
    """
    with engine.connect() as connection, guard(connection):
        named = connection.execution_options(isolation_level=READ_COMMITTED)
        try:
            with named.begin():
                yield named
        except DBAPIError as error:
            connection.invalidate(error)
            raise
