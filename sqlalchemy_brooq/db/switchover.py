"""Replaces the connections to a former primary, which stay open after a switchover although it is read-only."""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import Dialect, event
from sqlalchemy.dialects.postgresql.base import PGDialect
from sqlalchemy.engine import ExceptionContext

from sqlalchemy_brooq.claim import claim_state, running_claim
from sqlalchemy_brooq.db.errors import READ_ONLY_TRANSACTION, sqlstate
from sqlalchemy_brooq.util.compat import expire_pool

_READ_ONLY_SETTINGS: Final = ("default_transaction_read_only", "in_hot_standby")

_watched_dialects: Final[WeakSet[Dialect]] = WeakSet()


def watch_for_switchover(dialect: Dialect) -> None:
    """Replace the pooled connections of the engine with *dialect* whenever a read-only server rejects a write."""
    _watched_dialects.add(dialect)


def is_server_read_only(driver_connection: Any) -> bool:
    """Return whether the server was read-only at its latest response. ``SET TRANSACTION READ ONLY`` does not count.

    PostgreSQL reports changes of these settings by itself, so this needs no query and works in a failed transaction.
    """
    if hasattr(driver_connection, "get_settings"):  # asyncpg
        settings = driver_connection.get_settings()
        return any(getattr(settings, name, None) == "on" for name in _READ_ONLY_SETTINGS)
    info = getattr(driver_connection, "info", None)
    return info is not None and any(info.parameter_status(name) == "on" for name in _READ_ONLY_SETTINGS)


# This listener is on the class, because adding one to an engine would break the threads that are calling its listeners.
@event.listens_for(PGDialect, "handle_error")
def _on_error(context: ExceptionContext) -> None:
    """If a read-only server has rejected a write, replace the pool's connections, and tell the running attempt."""
    connection = context.connection
    if connection is None or context.dialect not in _watched_dialects:
        return
    if sqlstate(context.original_exception) != READ_ONLY_TRANSACTION:
        return
    if connection.get_execution_options().get("postgresql_readonly"):
        return  # in autocommit mode, psycopg2 implements this option with default_transaction_read_only
    if is_server_read_only(connection.connection.driver_connection):
        expire_pool(connection)  # not a disconnect: the application may still read in this transaction
        if (claim := running_claim.get()) is not None:
            claim_state(claim).met_read_only_server = True
