"""SIGINT and SIGTERM handling for a worker that runs in the foreground."""

from __future__ import annotations

import contextlib
import math
import signal
import socket
import threading
import time
from typing import Any, Self

from sqlalchemy_brooq.errors import LifecycleError
from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW, STOP_SIGNALS, register_after_fork


class StopSignals:
    """A context manager that counts stop signals, and restores the previous handlers on exit and in forked children.

    The signal handler wakes `wait` through a socket. A lock would be unsafe, because the interrupted code may hold it.

    Args:
        once: Count any number of signals as one, so that only `force_stop` counts as a second. A supervised worker
            needs this: systemd signals both processes, and the supervisor then signals the worker again.
        exiting: Whether the process exits after the block. If it was signaled, further signals are then ignored, so
            that a repeated signal does not kill it during its exit.

    Raises:
        LifecycleError: The context is entered outside the main thread.
    """

    def __init__(self, *, once: bool = False, exiting: bool = False) -> None:
        self.count = 0
        self.may_extend_grace = True
        """Whether the tasks of an integration may outlast the grace period. Any thread may clear this."""
        self._once = once
        self._exiting = exiting
        self._signaled_at = -math.inf
        self._previous_handlers: dict[signal.Signals, Any] = {}
        self._sockets: tuple[socket.socket, ...] = ()

    def __enter__(self) -> Self:
        if threading.current_thread() is not threading.main_thread():
            raise LifecycleError("run() handles signals and must be called in the main thread; use start() instead")
        self._sockets = socket.socketpair()
        self._sockets[1].setblocking(False)
        for signum in STOP_SIGNALS:
            self._previous_handlers[signum] = signal.signal(signum, self._on_signal)
        register_after_fork(self._restore)
        return self

    def __exit__(self, *_: object) -> None:
        if self._exiting and self._signaled_at > -math.inf:
            self._previous_handlers = dict.fromkeys(self._previous_handlers, signal.SIG_IGN)
        self._restore()

    def _restore(self) -> None:
        while self._previous_handlers:
            signum, handler = self._previous_handlers.popitem()
            # None stands for a handler installed outside Python, which cannot be restored.
            signal.signal(signum, handler if handler is not None else signal.SIG_DFL)
        sockets, self._sockets = self._sockets, ()
        for sock in sockets:
            sock.close()

    def wait(self, timeout: float) -> None:
        """Wait up to *timeout* seconds for a signal."""
        self._sockets[0].settimeout(timeout)  # select() would reject a descriptor above 1023
        with contextlib.suppress(TimeoutError, BlockingIOError):
            self._sockets[0].recv(64)

    def stop(self) -> None:
        """Act as if a first signal had been received. May be called from any thread."""
        self._set_count(1)

    def force_stop(self) -> None:
        """Act as if a second signal had been received. May be called from any thread."""
        self._set_count(2)

    def _on_signal(self, *_: object) -> None:
        now = time.monotonic()
        if now >= self._signaled_at + SIGNAL_REPEAT_WINDOW:
            self._signaled_at = now
            self._set_count(1 if self._once else self.count + 1)

    def _set_count(self, count: int) -> None:
        self.count = max(self.count, count)
        if sockets := self._sockets:
            with contextlib.suppress(OSError):  # full, or just closed by the main thread
                sockets[1].send(b"!")
