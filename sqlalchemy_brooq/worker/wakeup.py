"""The signals by which threads wake a service.

A signal can be created before its service, so that the sender needs no reference to the service.
"""

from __future__ import annotations

import threading


class Wakeup:
    """A signal that ends the delay between two iterations of one service."""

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
