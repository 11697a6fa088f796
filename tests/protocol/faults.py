"""Connections and sessions that lose the server's response."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

import psycopg
from sqlalchemy import Connection, Engine, Executable
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from sqlalchemy_brooq.db.private import PrivateConnection
from sqlalchemy_brooq.db.transactions import Rows


class Fault(Enum):
    """When the connection fails, relative to the commit."""

    BEFORE = auto()
    """The statement is rolled back."""
    AFTER = auto()
    """The statement is committed."""
    LATE = auto()
    """The transaction stays open on the server, and commits or rolls back after the worker has moved on."""


class ResponseLost(OperationalError):
    def __init__(self) -> None:
        super().__init__("(a statement)", None, psycopg.OperationalError("the response was lost"))


class FaultyConnection(PrivateConnection):
    """A worker connection that loses responses on request."""

    def __init__(self, engine: Engine, idle_connections: list[FaultyConnection]) -> None:
        super().__init__(engine)
        self._idle_connections = idle_connections
        self._plan: deque[Fault | None] = deque()
        #: The transaction that the last `Fault.LATE` left open.
        self.open_transaction: Connection | None = None
        self.lost_parameters: Mapping[str, Any] = {}

    @contextmanager
    def inject(self, fault: Fault | None, after: int = 0) -> Iterator[None]:
        """Let *after* statements succeed, and lose the response to the next one."""
        self._plan, self.open_transaction, self.lost_parameters = deque([*[None] * after, fault]), None, {}
        try:
            yield
        finally:
            self._plan.clear()

    def fetch_all(self, statement: Executable, parameters: Mapping[str, Any], *, timeout: float) -> Rows:
        fault = self._plan.popleft() if self._plan else None
        if fault is None:
            return super().fetch_all(statement, parameters, timeout=timeout)
        with self._lose_response(fault, parameters) as connection:
            return connection.execute(statement, parameters).all()

    @contextmanager
    def transaction(self, *, timeout: float) -> Iterator[Connection]:
        fault = self._plan.popleft() if self._plan else None
        with super().transaction(timeout=timeout) if fault is None else self._lose_response(fault, {}) as connection:
            yield connection

    @contextmanager
    def _lose_response(self, fault: Fault, parameters: Mapping[str, Any]) -> Iterator[Connection]:
        connection = self._engine.connect()
        try:
            transaction = connection.begin()
            yield connection
            connection.exec_driver_sql("SET LOCAL idle_in_transaction_session_timeout = 0")  # the model ends it
        except BaseException:
            connection.close()
            raise
        self.lost_parameters = parameters
        if fault is Fault.LATE:
            self.open_transaction = connection
        else:
            transaction.commit() if fault is Fault.AFTER else transaction.rollback()
            connection.close()
        raise ResponseLost

    def close(self) -> None:
        """Keep the connection for the next worker, because connecting takes longer than a step."""
        self._idle_connections.append(self)


class FaultySession(Session):
    """An application session that can lose the response to its commit."""

    fault: Fault | None = None

    def commit(self) -> None:
        if self.fault is Fault.BEFORE:
            self.rollback()
        else:
            super().commit()
        if self.fault is not None:
            raise ResponseLost
