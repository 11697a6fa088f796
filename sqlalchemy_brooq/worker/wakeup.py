"""The signals by which threads wake a service.

They are created before the services, so that whoever sends a signal needs no reference to the service.
"""

from __future__ import annotations

import threading


class Wakeup:
    """Ends the delay between two iterations of one service."""

    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        """Start the next iteration now, or right after the current one."""
        if not self._event.is_set():  # called for every job, and is_set() takes no lock
            self._event.set()

    def consume(self) -> bool:
        """Reset the signal, and return whether it was set."""
        was_set = self._event.is_set()
        if was_set:
            self._event.clear()
        return was_set

    def wait(self, timeout: float) -> None:
        """Wait up to *timeout* seconds for the signal."""
        self._event.wait(timeout)


class DispatcherWakeups:
    """Decides which of a worker's dispatchers to wake. They are numbered from 0.

    One large statement is cheaper than two small ones, so two dispatchers overlap only if there is work for both.

    Args:
        count: The number of dispatchers.
        min_batch_size: The number of outcomes that justifies an extra statement.
    """

    def __init__(self, count: int = 1, min_batch_size: int = 1) -> None:
        self.each = [Wakeup() for _ in range(count)]
        self._min_batch_size = min_batch_size
        self._active: set[int] = set()
        self._lock = threading.Lock()

    def wake(self, outcomes: int = 0) -> None:
        """Wake a dispatcher, unless an active one can do the work, which includes this many waiting *outcomes*.

        This is called for every job, so it takes no lock.
        """
        if not self._active:
            self.each[0].set()
        elif outcomes >= self._min_batch_size:
            for number, wakeup in enumerate(self.each):
                if number not in self._active:
                    wakeup.set()
                    return

    def enter(self, number: int, outcomes: int, *, has_backlog: bool) -> bool:
        """Mark a dispatcher active. Return False if there is little work, which the active or first one does."""
        with self._lock:
            is_extra = number > 0 or bool(self._active)
            if is_extra and outcomes < self._min_batch_size and not has_backlog:
                self.wake()
                return False
            self._active.add(number)
            return True

    def leave(self, number: int) -> None:
        """Mark a dispatcher idle. It must then check for work that arrived meanwhile, since that woke nobody."""
        with self._lock:
            self._active.discard(number)
