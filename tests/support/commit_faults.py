"""Faults in the connection or the commit of a transactional handler."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import psycopg
from sqlalchemy import Connection, Engine, event


def terminate_backend(connection: Connection) -> None:
    """Terminate the backend of *connection* and wait until it has exited."""
    pid = connection.connection.driver_connection.info.backend_pid  # type: ignore[union-attr]
    with contextlib.closing(psycopg.connect(_conninfo(connection), autocommit=True)) as other:
        other.execute("SELECT pg_terminate_backend(%s, 5000)", [pid])


def _conninfo(connection: Connection) -> str:
    return connection.engine.url.set(drivername="postgresql").render_as_string(hide_password=False)


class AtFirstCommit:
    """Calls *action* with the first connection that commits a handler's writes."""

    def __init__(self, engine: Engine, action: Callable[[Connection], object]) -> None:
        self._writers: set[Connection] = set()
        self._action = action
        self.calls = 0
        event.listen(engine, "before_cursor_execute", self._on_statement)
        event.listen(engine, "commit", self._on_commit)

    def _on_statement(self, connection: Connection, _cursor: Any, statement: str, *_: Any) -> None:
        if "INSERT INTO note" in statement or "follow-up" in statement:
            self._writers.add(connection)

    def _on_commit(self, connection: Connection) -> None:
        if connection in self._writers and not self.calls:
            self.calls += 1
            self._action(connection)
