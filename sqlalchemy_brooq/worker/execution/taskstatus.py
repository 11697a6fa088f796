"""What the supervisor must know about the running tasks of an integration, such as Celery's.

It has to be told in advance, because a process can send nothing while a task holds the GIL.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from sqlalchemy_brooq.worker.execution.attempt import Attempt


class TaskStatus:
    """Tracks these tasks for all queues of a process. Thread-safe.

    Args:
        send: Tells the supervisor whether a task delays a shutdown, and the earliest deadline as a monotonic time.
    """

    def __init__(self, send: Callable[[bool, float], None] = lambda *_: None) -> None:
        self._send = send
        self._deadlines: dict[Attempt, float] = {}
        self._sent = False, math.inf
        self._lock = threading.Lock()

    @contextmanager
    def running(self, attempt: Attempt) -> Iterator[None]:
        """Track *attempt* during the block. Its end waits for the next `report`, so quick tasks cost no messages."""
        self.set_deadline(attempt, math.inf)
        try:
            yield
        finally:
            with self._lock:
                del self._deadlines[attempt]

    def set_deadline(self, attempt: Attempt, deadline: float) -> None:
        """Have the process killed if it is frozen after *deadline*."""
        with self._lock:
            self._deadlines[attempt] = deadline
        self.report()

    def report(self) -> None:
        """Send the status if it has changed."""
        with self._lock:
            delays_shutdown = any(attempt.delays_shutdown for attempt in self._deadlines)
            status = delays_shutdown, min(self._deadlines.values(), default=math.inf)
            if status != self._sent:
                self._sent = status
                self._send(*status)
