"""Short transactions for the library's own statements, on pooled connections."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.db.connecting import check_out, is_idle, limit_connect, reconnect_delays
from sqlalchemy_brooq.db.errors import format_error, may_connect_later, standard_errors
from sqlalchemy_brooq.db.sockets import SocketTimeout, abort_after
from sqlalchemy_brooq.util.compat import has_application_listener
from sqlalchemy_brooq.util.log import log

READ_COMMITTED: Final = "READ COMMITTED"

Rows = Sequence[Any]
Transactions = Callable[[], AbstractContextManager[Connection]]
"""Returns a context manager that yields a connection in a new transaction."""


@contextlib.contextmanager
def short_transaction(engine: Engine, timeout: SocketTimeout | None = None) -> Iterator[Connection]:
    """Yield a connection from the pool of *engine*, in a READ COMMITTED transaction that commits at the end.

    After a database error the connection is closed instead of going back to the pool: it could still have settings from
    before a failover, such as a read-only mode.

    Args:
        engine: The engine.
        timeout: Limits the ping and the transaction. It ends before the connection returns to the pool.
    """
    with (
        standard_errors(engine.dialect),
        check_out(engine, timeout) as connection,
        abort_after(timeout, connection.connection.driver_connection),
    ):
        connection.execution_options(isolation_level=READ_COMMITTED)
        try:
            with standard_errors(engine.dialect), connection.begin():
                yield connection
        except DBAPIError as error:
            connection.invalidate(error)
            raise


def is_autocommit(connection: Connection) -> bool:
    """Return whether the driver commits each statement of *connection*. SQLAlchemy tracks a transaction even then."""
    return bool(getattr(connection.connection.dbapi_connection, "autocommit", False))


def begin_on_server(connection: Connection) -> None:
    """Make the driver send its ``BEGIN``, if it has not yet. Until then, asyncpg's own methods commit at once."""
    with standard_errors(connection.dialect), contextlib.closing(connection.connection.cursor()) as cursor:
        if is_idle(connection.connection.driver_connection):
            cursor.execute("SHOW transaction_isolation")  # after a query, SET TRANSACTION would be refused


@contextlib.contextmanager
def single_statement(connection: Connection) -> Iterator[Connection]:
    """Commit the statement that the block executes on the idle *connection*, without a round trip for BEGIN or COMMIT.

    The driver is in autocommit mode during the block. The connection is the application's, so the previous mode is
    restored afterwards, as SQLAlchemy does around a ping.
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
