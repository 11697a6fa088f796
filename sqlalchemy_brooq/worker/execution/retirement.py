"""Retirement, the one way in which a process is replaced: it stops claiming, finishes its other jobs and exits."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Literal

Cause = Literal["stuck", "max_jobs", "max_memory"]


class Retirement:
    """Records whether and why the process retires. All queues of a process share one instance. Thread-safe.

    Args:
        request_replacement: Tells the supervisor, if there is one. It is called once for each cause.
    """

    def __init__(self, request_replacement: Callable[[Cause], None] | None = None) -> None:
        self.is_supervised = request_replacement is not None
        self.explanation: str | None = None
        """The first cause, in words for the log."""
        self._request_replacement = request_replacement
        self._causes: set[Cause] = set()
        self._lock = threading.Lock()

    @property
    def has_begun(self) -> bool:
        """Whether the process must start no further job."""
        return self.explanation is not None

    @property
    def has_stuck_handler(self) -> bool:
        """Whether a handler has become stuck, so that the process should exit as soon as it can."""
        return "stuck" in self._causes

    def begin(self, cause: Cause, explanation: str) -> None:
        """Retire the process, or add a further *cause* if it is already retiring."""
        with self._lock:
            if cause in self._causes:
                return
            self._causes.add(cause)
            if self._request_replacement:  # first, so that the supervisor knows the cause before the process exits
                self._request_replacement(cause)
            self.explanation = self.explanation or explanation
