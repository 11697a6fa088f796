"""SIGINT and SIGTERM handling for a worker that runs in the foreground."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import threading
from typing import Any, Self

from sqlalchemy_brooq.errors import LifecycleError
from sqlalchemy_brooq.util.forks import STOP_SIGNALS, register_after_fork


class StopSignals:
    """A context manager that counts stop signals, and restores the previous handlers on exit and in forked children.

    The signal handler wakes `wait` through a pipe. A lock would be unsafe, because the interrupted code may hold it.

    Args:
        once: Count any number of signals as one, so that only `force_stop` counts as a second. A supervised worker
            needs this: systemd signals both processes, and the supervisor then signals the worker again.

    Raises:
        LifecycleError: The context is entered outside the main thread.
    """

    def __init__(self, *, once: bool = False) -> None:
        self.count = 0
        self._once = once
        self._previous_handlers: dict[signal.Signals, Any] = {}
        self._pipe: tuple[int, ...] = ()

    def __enter__(self) -> Self:
        if threading.current_thread() is not threading.main_thread():
            raise LifecycleError("run() handles signals and must be called in the main thread; use start() instead")
        self._pipe = os.pipe()
        for fd in self._pipe:
            os.set_blocking(fd, False)
        for signum in STOP_SIGNALS:
            self._previous_handlers[signum] = signal.signal(signum, self._on_signal)
        register_after_fork(self.__exit__)
        return self

    def __exit__(self, *_: object) -> None:
        while self._previous_handlers:
            signum, handler = self._previous_handlers.popitem()
            # None stands for a handler installed outside Python, which cannot be restored.
            signal.signal(signum, handler if handler is not None else signal.SIG_DFL)
        for fd in self._pipe:
            os.close(fd)
        self._pipe = ()

    def wait(self, timeout: float) -> bool:
        """Wait up to *timeout* seconds for a signal, and return whether any has been received so far."""
        readable, _, _ = select.select([self._pipe[0]], [], [], timeout)
        if readable:
            os.read(self._pipe[0], 64)
        return self.count > 0

    def force_stop(self) -> None:
        """Act as if a second signal had been received. May be called from any thread."""
        self._set_count(2)

    def _on_signal(self, *_: object) -> None:
        self._set_count(1 if self._once else self.count + 1)

    def _set_count(self, count: int) -> None:
        self.count = max(self.count, count)
        if self._pipe:
            with contextlib.suppress(BlockingIOError):
                os.write(self._pipe[1], b"!")
