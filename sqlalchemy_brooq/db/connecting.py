"""Getting a live connection: the connect timeout, delays between tries, and pings of pooled connections."""

from __future__ import annotations

import contextlib
import random
import selectors
import time
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final

from sqlalchemy import Connection, Engine, NullPool, PoolProxiedConnection, QueuePool, event
from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg
from sqlalchemy.exc import OperationalError

from sqlalchemy_brooq.db.errors import may_connect_later, standard_errors
from sqlalchemy_brooq.db.sockets import SocketTimeout, abort_after
from sqlalchemy_brooq.db.switchover import is_server_read_only
from sqlalchemy_brooq.util.compat import expire_pool, socket_of

CONNECT_TIMEOUT: Final = 5
"""Seconds to wait for a new connection to each host. psycopg's default is 130."""
MIN_RECONNECT_DELAY: Final = 0.1
MAX_RECONNECT_DELAY: Final = 2.0
PING_AFTER: Final = 0.25
"""A pooled connection is pinged if its previous checkout was more than this many seconds ago."""
_Selector: Final = getattr(selectors, "PollSelector", selectors.SelectSelector)
_limited_options: Final[ContextVar[list[dict[str, Any]]]] = ContextVar("limited_options")
"""Inside `limit_connect`, the driver's connection options to which a ``connect_timeout`` has been added."""


class LoginHistory:
    """Records for how long a server has rejected every login, as opposed to being unavailable."""

    def __init__(self) -> None:
        self._rejection: tuple[OperationalError, float, float] | None = None  # latest error, first time, latest time

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record a rejected login in the block, such as a wrong password. A success or an outage clears the history."""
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


# This listener is on the class, because adding one to an engine would break the threads that are calling its listeners.
@event.listens_for(PGDialect_psycopg, "do_connect")
def _apply_connect_limit(_dialect: Any, _record: Any, _arguments: Any, options: dict[str, Any]) -> None:
    if (limited := _limited_options.get(None)) is not None and "connect_timeout" not in options:
        options["connect_timeout"] = CONNECT_TIMEOUT
        limited.append(options)


def reconnect_delays() -> Iterator[float]:
    """Yield reconnect delays in seconds: exponential, with jitter to spread out the workers."""
    delay = MIN_RECONNECT_DELAY
    while True:
        yield delay * random.uniform(0.75, 1.25)  # noqa: S311 - jitter
        delay = min(delay * 2, MAX_RECONNECT_DELAY)


def check_out(engine: Engine, ping_timeout: SocketTimeout | None = None) -> Connection:
    """Return a live connection from the pool of *engine*, outside a transaction.

    *ping_timeout* limits this function's own ping, because a connection that a firewall has dropped never responds. It
    does not cover the earlier ping of an engine with ``pool_pre_ping``.
    """
    connection = _connect(engine)
    try:
        if isinstance(engine.pool, QueuePool) and not _is_usable(connection, ping_timeout):
            expire_pool(connection)
            connection.invalidate()
            connection.close()
            connection = _connect(engine)
        is_exclusive = isinstance(engine.pool, QueuePool) or type(engine.pool) is NullPool  # not a StaticPool, say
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


def _is_usable(connection: Connection, ping_timeout: SocketTimeout | None) -> bool:
    """Return False if a pooled connection is dead, or if a ping shows that its server has become read-only."""
    if not _may_be_dead(connection.connection):
        return True
    driver = connection.connection.driver_connection
    try:
        was_read_only = is_server_read_only(driver)  # an engine for a replica keeps its connections
        with abort_after(ping_timeout, driver):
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


def is_idle(driver_connection: Any) -> bool:
    """Return whether the driver reports that no transaction is open."""
    if hasattr(driver_connection, "is_in_transaction"):  # asyncpg
        return not driver_connection.is_in_transaction()
    return getattr(getattr(driver_connection, "info", None), "transaction_status", None) == 0  # PQTRANS_IDLE
