"""Keeps a worker's row in ``brooq_worker``, from which operators learn which workers and topics are live."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final

from sqlalchemy.exc import SQLAlchemyError

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.config.options import LIMITS
from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.db.sql import workers as workers_sql
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.util.version import __version__
from sqlalchemy_brooq.worker.execution.attempt import Handler
from sqlalchemy_brooq.worker.service import Service, ServiceConnection

MIN_TTL: Final = timedelta(seconds=6)
MAX_TTL: Final = timedelta(seconds=45)
"""Bounds of the time for which a silent worker stays listed. Within these bounds, that time equals the lease."""
RENEWALS_PER_TTL: Final = 3
LOCK_TIMEOUT: Final = "10ms"


class Presence(Service):
    """Renews the row of *worker* until `withdraw` is called. A failure affects neither jobs nor the worker's health."""

    name = "presence"
    essential = False

    def __init__(
        self, connection: ServiceConnection, worker: str, config: Config, handlers: Mapping[str, Handler]
    ) -> None:
        super().__init__()
        ttl = min(max(config.lease, MIN_TTL), MAX_TTL)
        row = {
            "name": worker,
            "host": socket.gethostname(),
            "version": __version__,
            "topics": sorted(handlers),
            "limits": {topic: limits for topic, handler in handlers.items() if (limits := _limits_of(handler))},
            "slots": config.workers,
        }
        self.period = ttl.total_seconds() / RENEWALS_PER_TTL
        self._connection = connection
        self._statement = workers_sql.register(row, ttl)
        self._register_stopping = workers_sql.register({**row, **workers_sql.STOPPING}, ttl)
        self._unregister = workers_sql.unregister(worker)
        self._warned = self._is_stopping = False

    def mark_stopping(self) -> None:
        """Mark the worker's row as stopping, so that the worker no longer counts as serving its topics.

        The row is kept, or the jobs that are still running would look like those of a dead worker.
        """
        self._statement, self._is_stopping = self._register_stopping, True
        self.wake()

    def withdraw(self) -> None:
        """Delete the row in the background, and then stop the service. If the deletion fails, the row expires."""
        self._statement = self._unregister
        self.wake()

    def run_once(self) -> float:
        """Write or delete the row."""
        statement = self._statement
        try:
            with self._connection.transaction(lock_timeout=LOCK_TIMEOUT) as connection:
                connection.execute(statement)
            self._warned = False
        except SQLAlchemyError as error:  # no fast retries, because each error closes the shared connection
            if not self._warned and not self._is_stopping:
                log.warning("%s could not update the list of workers: %s", str(self), format_error(error))
            self._warned = True
        if statement is self._unregister:
            self.stop()
        return self.period


def _limits_of(handler: Handler) -> dict[str, Any]:
    return {name: value for name in LIMITS if (value := getattr(handler.options, name))}
