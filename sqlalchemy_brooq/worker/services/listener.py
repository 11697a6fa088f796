"""The LISTEN service. Notifications only reduce latency: polling finds every job without them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

from sqlalchemy import select

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.db.schema import translated_schema
from sqlalchemy_brooq.db.sql.enqueue import schema_channel
from sqlalchemy_brooq.db.switchover import is_server_read_only
from sqlalchemy_brooq.states import CANCEL_PREFIX, RESOLVE_WAKEUP
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from sqlalchemy_brooq.worker.service import Service, WorkerConnections
from sqlalchemy_brooq.worker.services.dispatcher import Dispatcher

PING_INTERVAL: Final = 5.0
"""Seconds without a notification before the connection is pinged. A broken connection looks like an idle one."""
RESPONSE_TIMEOUT: Final = 3.0
"""Seconds that the server may take to respond, on top of any deliberate wait."""


class Listener(Service):
    """Wakes the dispatcher when a job is enqueued, and calls *on_cancel* when one of the worker's jobs is canceled.

    It also wakes the resolver for new children and messages.

    Behind a pooler it does nothing, because the pooler's other clients would inherit the ``LISTEN``.
    """

    name = "listener"
    period = 1.0

    def __init__(
        self,
        connections: WorkerConnections,
        config: Config,
        dispatcher: Dispatcher,
        tracker: AttemptTracker,
        on_cancel: Callable[[], None],
    ) -> None:
        super().__init__()
        self.enabled = config.wakeup == "listen" and bool(dispatcher.handlers)
        self._connection = connections.get(self.name)
        self._dispatcher = dispatcher
        self._tracker = tracker
        self._cancel_payload = f"{CANCEL_PREFIX}{tracker.worker}"
        self._on_cancel = on_cancel
        self._listening = False
        self._behind_pooler = False
        self._last_activity = 0.0

    def run_once(self) -> float:
        """Start listening, or handle notifications for one period."""
        if self._behind_pooler:
            return self.period
        if not self._listening:
            self._listen()
            return 0.0 if self._listening else self.period
        with self._connection.driver(timeout=self.period + RESPONSE_TIMEOUT) as driver:
            driver.autocommit = True  # a session receives no notifications during a transaction
            for notification in driver.notifies(timeout=self.period):
                self._handle(notification.payload)
            if time.monotonic() - self._last_activity > PING_INTERVAL:
                driver.execute("SELECT 1")
                self._last_activity = time.monotonic()
            self._listening = not is_server_read_only(driver)  # the next call then gets a new connection
        return 0.0

    def recover(self) -> None:
        """Disconnect, so that the next iteration reconnects and listens again."""
        self._listening = False
        self._connection.drop()

    def _listen(self) -> None:
        from psycopg.sql import SQL, Identifier

        with self._connection.transaction(timeout=RESPONSE_TIMEOUT) as connection:
            channel = connection.scalars(select(schema_channel()), {"schema": translated_schema(connection)}).one()
            if self._connection.is_direct:
                driver: Any = connection.connection.driver_connection
                driver.execute(SQL("LISTEN {}").format(Identifier(channel)))  # Core has no construct for it
                self._listening = not is_server_read_only(driver)
        if self._listening:
            self._dispatcher.check_all_topics()  # notifications before LISTEN are lost
        elif not self._connection.is_direct:
            self._behind_pooler = True
            self._connection.drop()
            log.warning(
                "the worker is connected to a pooler, so it polls instead of listening for new jobs: pass a"
                " worker_engine with a direct connection to the queue, or set QUEUE_WAKEUP=poll to accept this"
            )

    def _handle(self, payload: str) -> None:
        self._last_activity = time.monotonic()
        if payload in self._dispatcher.handlers:
            self._dispatcher.check_for_jobs([payload])
        elif payload == RESOLVE_WAKEUP:
            self._tracker.wake_resolver()
        elif payload == self._cancel_payload:
            self._on_cancel()
