"""Handles Ctrl-C and similar signals: the first one ends the demo, and none interrupts the cleanup."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType, TracebackType
from typing import Any, Final, Self

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Stopped(KeyboardInterrupt):
    """A signal has stopped the demo. This is a ``KeyboardInterrupt``, so that database drivers stop waiting."""


class Interrupts:
    """Raises `Stopped` in the main thread for the first signal within the ``with`` block. Later signals are ignored.

    In another thread this does nothing, because Python runs signal handlers only in the main thread.
    """

    def __init__(self) -> None:
        self.number: int | None = None
        """The first signal that arrived."""
        self._is_deferred = False
        self._is_over = False
        self._old: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            for number in SIGNALS:
                # Under nohup, the program continues when the terminal is closed.
                if number is not signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
                    self._old[number] = signal.signal(number, self._note)
        return self

    def __exit__(
        self, _type: type[BaseException] | None, _error: BaseException | None, _at: TracebackType | None
    ) -> None:
        for number, old in self._old.items():
            signal.signal(number, old)

    def check(self) -> None:
        """Raise `Stopped` if a signal has arrived. The exception raised by the signal itself may have been caught
        somewhere.
        """
        if self.number is not None:
            self._is_over = True
            raise Stopped

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Delay the exception for a signal until the end of the ``with`` block. A second signal is not delayed.

        This is for starting a process: an exception before the process was stored would leave it running.
        """
        self._is_deferred = True
        try:
            yield
        finally:
            self._is_deferred = False
        self.check()

    @contextmanager
    def over_afterwards(self) -> Iterator[None]:
        """Only record signals after the end of the ``with`` block, while the cleanup runs."""
        try:
            yield
        finally:
            self._is_over = True

    def _note(self, number: int, _frame: FrameType | None) -> None:
        is_first, self.number = self.number is None, self.number or number
        if not self._is_over and not (self._is_deferred and is_first):
            self.check()
