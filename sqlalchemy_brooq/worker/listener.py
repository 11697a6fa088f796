"""Listens for the notifications of other processes, and finds out if they don't arrive.

Notifications only make workers faster: polling finds all jobs without them.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection
from typing import Any, Final

from sqlalchemy_brooq.states import CANCEL_PREFIX, CHANNEL
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.store import WorkerConnections

WAIT: Final = 1.0
"""Seconds for which a round waits for notifications."""
PROBE: Final = 5.0
"""Seconds without a notification after which a query tests the connection: a broken one looks the same."""
ECHO: Final = 3.0
"""Seconds within which the notification of the self-test must arrive."""
LIMIT: Final = 3.0
"""Seconds that the server may take to answer, in addition to the time for which we wait on purpose."""


class Listener:
    """Listens for notifications about new jobs and cancels.

    If they don't arrive, there is a pooler that shares sessions among clients, and all connections of the worker are
    switched to a mode that works with it.

    Args:
        lines: The worker's connections.
        topics: The topics that the worker serves.
        worker: The worker's name.
        on_jobs: Called when there may be ready jobs of these topics.
        on_cancel: Called when a job of this worker was canceled.
    """

    def __init__(
        self,
        lines: WorkerConnections,
        topics: Collection[str],
        worker: str,
        on_jobs: Callable[[], None],
        on_cancel: Callable[[], None],
    ) -> None:
        self._lines = lines
        self._connection = lines.listener
        self._topics = frozenset(topics)
        self._canceled = f"{CANCEL_PREFIX}{worker}"
        self._on_jobs = on_jobs
        self._on_cancel = on_cancel
        self._listening = False
        self._deaf = False
        self._heard_from = 0.0

    def run_once(self) -> float:
        """Wait for notifications, and return 0. If they don't arrive here, return the pause until the next round."""
        if self._deaf:
            return WAIT
        if not self._listening:
            self._listen()
            return 0.0
        with self._connection.driver(limit=WAIT + LIMIT) as driver:
            for notification in driver.notifies(timeout=WAIT):
                self._heard(notification.payload)
            if time.monotonic() - self._heard_from > PROBE:
                driver.execute("SELECT 1")
                self._heard_from = time.monotonic()
        return 0.0

    def recover(self) -> None:
        """Close the connection. The next round makes a new one, and listens again."""
        self._listening = False
        self._connection.drop()

    def _listen(self) -> None:
        """Connect, start listening, and test with a notification whether it arrives.

        With a pooler in transaction mode LISTEN succeeds, but nothing arrives. The test uses another connection: a
        session gets its own notifications with the answer to a query, even through a pooler.
        """
        echo = f"echo:{secrets.token_hex(8)}"
        with self._connection.driver(limit=ECHO + LIMIT) as driver:
            driver.autocommit = True
            driver.execute(f"LISTEN {CHANNEL}")  # Core has no construct for it
            self._lines.notify(echo)
            self._listening = self._hears(driver, echo)
        if self._listening:
            self._heard_from = time.monotonic()
            self._lines.own_sessions()
            # There may be jobs from before we listened.
            self._on_jobs()
            return
        self._deaf = True
        self.recover()
        self._lines.share_sessions()
        log.warning(
            "LISTEN receives nothing here (a transaction pooler?): polling instead. "
            "QUEUE_WAKEUP=poll says so for good, and uses nothing of a session's state"
        )

    def _hears(self, driver: Any, echo: str) -> bool:
        until = time.monotonic() + ECHO
        while (left := until - time.monotonic()) > 0:
            for notification in driver.notifies(timeout=left, stop_after=1):
                if notification.payload == echo:
                    return True
                self._heard(notification.payload)
        return False

    def _heard(self, payload: str) -> None:
        self._heard_from = time.monotonic()
        if payload in self._topics:
            self._on_jobs()
        elif payload == self._canceled:
            self._on_cancel()
