"""The LISTEN service. Notifications only reduce latency: polling finds every job without them."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from typing import Any, Final

from sqlalchemy import select

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.db.schema import translated_schema
from sqlalchemy_brooq.db.sql.enqueue import notify, schema_channel
from sqlalchemy_brooq.states import CANCEL_PREFIX, RESOLVE_WAKEUP
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.execution.attempt import AttemptTracker
from sqlalchemy_brooq.worker.service import SHARED, Service, WorkerConnections
from sqlalchemy_brooq.worker.services.dispatcher import Dispatcher

PING_INTERVAL: Final = 5.0
"""Seconds without a notification before the connection is tested. A broken connection is silent too."""
SELF_TEST_TIMEOUT: Final = 3.0
"""Seconds to wait for the self-test's notification."""
RESPONSE_TIMEOUT: Final = 3.0
"""Seconds that the server may take to respond, on top of any deliberate wait."""


class Listener(Service):
    """Wakes the dispatcher when a job is enqueued, and calls *on_cancel* when one of the worker's jobs is canceled.

    It also wakes the resolver for new children and messages.

    If notifications do not arrive, the listener assumes that there is a transaction pooler, and switches all of the
    worker's connections to pooler mode.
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
        self._connections = connections
        self._connection = connections.get(self.name)
        # A session receives its own notifications even through a pooler, so the self-test sends from another.
        self._sender = connections.transactions(SHARED, SELF_TEST_TIMEOUT + RESPONSE_TIMEOUT)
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
            return 0.0
        with self._connection.driver(timeout=self.period + RESPONSE_TIMEOUT) as driver:
            for notification in driver.notifies(timeout=self.period):
                self._handle(notification.payload)
            if time.monotonic() - self._last_activity > PING_INTERVAL:
                driver.execute("SELECT 1")
                self._last_activity = time.monotonic()
        return 0.0

    def recover(self) -> None:
        """Disconnect, so that the next iteration reconnects and listens again."""
        self._listening = False
        self._connection.drop()

    def _listen(self) -> None:
        from psycopg.sql import SQL, Identifier

        with self._sender() as sender:
            channel = sender.scalars(select(schema_channel()), {"schema": translated_schema(sender)}).one()
        with self._connection.driver(timeout=SELF_TEST_TIMEOUT + RESPONSE_TIMEOUT) as driver:
            driver.autocommit = True
            driver.execute(SQL("LISTEN {}").format(Identifier(channel)))  # Core has no construct for it
            self._listening = self._self_test(driver)
        if self._listening:
            # There is no pooler, so session settings are safe.
            self._connections.get(Dispatcher.name).use_generic_plans()
            self._dispatcher.check_for_jobs()  # jobs may have arrived before LISTEN
            return
        self._behind_pooler = True
        self.recover()
        for connection in self._connections:
            connection.enable_pooler_mode()
        log.warning(
            "LISTEN received no notification (transaction pooler?); polling instead. "
            "Set QUEUE_WAKEUP=poll to disable LISTEN."
        )

    def _self_test(self, driver: Any) -> bool:
        """Return whether notifications arrive. Behind a transaction pooler, LISTEN succeeds but receives nothing."""
        token = f"echo:{secrets.token_hex(8)}"
        with self._sender() as connection:
            connection.execute(notify(), {"wakeups": [token], "schema": translated_schema(connection)})
        deadline = time.monotonic() + SELF_TEST_TIMEOUT
        while (remaining := deadline - time.monotonic()) > 0:
            for notification in driver.notifies(timeout=remaining, stop_after=1):
                self._handle(notification.payload)
                if notification.payload == token:
                    return True
        return False

    def _handle(self, payload: str) -> None:
        self._last_activity = time.monotonic()
        if payload in self._dispatcher.handlers:
            self._dispatcher.check_for_jobs([payload])
        elif payload == RESOLVE_WAKEUP:
            self._tracker.wake_resolver()
        elif payload == self._cancel_payload:
            self._on_cancel()
