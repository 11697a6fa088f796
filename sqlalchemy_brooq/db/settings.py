"""The settings of a connection's server session, and the detection of poolers, which share such sessions."""

from __future__ import annotations

import contextlib
from typing import Any, Final

from sqlalchemy import Connection, PoolProxiedConnection, QueuePool, func, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import ConnectionPoolEntry

from sqlalchemy_brooq.db.errors import standard_errors
from sqlalchemy_brooq.db.sockets import SocketTimeout, abort_after
from sqlalchemy_brooq.db.sql.common import CLIENT_CHECK_INTERVAL, client_check_interval, set_client_check_interval
from sqlalchemy_brooq.util.compat import has_application_listener

CHECKS_CLIENT: Final = "brooq_checks_client"
"""The key in a connection's ``info`` that says whether ``client_connection_check_interval`` can be set on it."""
_HAS_SESSION_CHECK: Final = "brooq_has_session_check"
"""The key in a connection's ``info`` that holds the result of `set_session_client_check`."""


def configure_session(driver_connection: Any, _record: object = None) -> None:
    """Switch to a date style and client encoding that psycopg can read, if necessary.

    This is safe behind a pooler in transaction mode, which tracks both settings for each client.
    """
    settings = {
        "DateStyle": ("ISO" in (driver_connection.info.parameter_status("DateStyle") or ""), "ISO"),
        "client_encoding": (driver_connection.info.encoding != "ascii", "UTF8"),
    }
    for name, (is_supported, value) in settings.items():
        if not is_supported:  # a connect listener only has the driver's connection
            driver_connection.execute("SELECT set_config(%s, %s, false)", [name, value])
    driver_connection.commit()


def set_local_client_check(connection: Connection) -> None:
    """Make the server end the current transaction when the client disconnects, even in the middle of a statement.

    This sets ``client_connection_check_interval`` for the transaction. Without it, the server notices a disconnect only
    when it sends a result, and keeps the locks until then. A pooler passes the disconnect on. On Windows, and with
    PostgreSQL 14 on anything but Linux, the server rejects the setting, and this function does nothing.
    """
    if connection.info.get(CHECKS_CLIENT) is False:
        return
    # After a query with set_config(), a handler could no longer begin with SET TRANSACTION.
    setting = f"SET LOCAL client_connection_check_interval = {CLIENT_CHECK_INTERVAL}"
    dbapi = connection.dialect.loaded_dbapi
    # The driver's cursor is faster than the Connection, and may be used inside one of its event listeners.
    with standard_errors(connection.dialect), contextlib.closing(connection.connection.cursor()) as cursor:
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


def set_session_client_check(connection: Connection, timeout: SocketTimeout) -> bool:
    """Set ``client_connection_check_interval`` for the session of the idle *connection*, and return whether it is set.

    This saves each later transaction the round trip of `set_local_client_check`. The interval is not set behind a
    pooler, where it would reach other clients; if the application has set its own; or if a listener of the pool might
    reset it.

    Only the first call for each pooled connection contacts the server, and *timeout* limits that call.
    """
    pool = connection.engine.pool
    if not isinstance(pool, QueuePool):
        return False
    if any(has_application_listener(pool, name) for name in ("checkout", "checkin", "reset")):
        return False
    if _HAS_SESSION_CHECK not in connection.info:
        driver: Any = connection.connection.driver_connection
        interval = f"{CLIENT_CHECK_INTERVAL}ms"
        try:
            with abort_after(timeout, driver), standard_errors(connection.dialect), connection.begin():
                pid, current = connection.execute(client_check_interval()).one()
                is_set = pid == _reported_pid(driver) and current in ("0", interval)
                if is_set:
                    connection.execute(set_client_check_interval(), {"interval": interval})
        except DBAPIError:
            if connection.invalidated:
                raise
            is_set = False  # the server cannot check its clients
        connection.info[_HAS_SESSION_CHECK] = is_set
    return bool(connection.info[_HAS_SESSION_CHECK])


def is_direct(connection: Connection) -> bool:
    """Return whether *connection* leads to the server itself, and not to a pooler such as PgBouncer.

    A pooler reports a made-up process ID at login, which differs from ``pg_backend_pid()``.
    """
    return bool(
        connection.scalar(select(func.pg_backend_pid())) == _reported_pid(connection.connection.driver_connection)
    )


def is_known_as_direct(connection: Connection) -> bool:
    """Return whether `set_session_client_check` has found that *connection* leads to no pooler. Sends no query."""
    return bool(connection.info.get(_HAS_SESSION_CHECK))


def adapt_to_pooler(dbapi_connection: Any, entry: ConnectionPoolEntry | PoolProxiedConnection) -> bool:
    """Return whether a new psycopg connection is direct. If it leads to a pooler, turn off its prepared statements.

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
    """Return the server process ID that the driver was told at login. Behind a pooler, this ID is made up."""
    if hasattr(driver_connection, "get_server_pid"):  # asyncpg
        return int(driver_connection.get_server_pid())
    return getattr(getattr(driver_connection, "info", None), "backend_pid", None)
