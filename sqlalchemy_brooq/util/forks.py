"""Fork safety. A forked child inherits its parent's queues and connections, but not the worker threads.

Two processes that share a connection would read each other's responses, so the child discards the parent's worker and
detaches from its connections. A child that is forked by a handler exits when the handler returns.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any, Final, NoReturn
from weakref import WeakMethod

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
SIGNAL_REPEAT_WINDOW: Final = 1.0
"""Seconds after a stop signal during which a second signal is not taken as a request to stop faster.

Wrappers such as ``uv run`` and ``timeout`` forward a signal that the process has already received directly.
"""

_inherited: Final[list[object]] = []
_after_fork_callbacks: Final[set[WeakMethod[Callable[[], None]]]] = set()
_forking_thread: Final = threading.local()


class ExitIfForked:
    """A context manager for application code: a child process forked inside the block exits at its end.

    Otherwise the child would return into the worker and run its parent's prefetched jobs a second time.
    """

    __slots__ = ("_pid",)

    def __enter__(self) -> None:
        self._pid = os.getpid()

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if os.getpid() != self._pid:
            exit_process(error)


def exit_process(error: BaseException | None) -> NoReturn:
    """Exit without waiting for threads, with the exit code and output that Python gives an uncaught *error*."""
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
            traceback.print_exception(error)
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            print(error.code, file=sys.stderr)  # noqa: T201
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)  # skips the atexit functions, which in a child belong to the parent


def fork_safe_lock() -> threading.Lock:
    """Return a lock that is always unlocked in a forked child.

    A fork waits for the lock, so hold it only briefly and never while forking. It is never garbage collected, so use it
    only at module level.
    """
    lock = threading.Lock()
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release)
    return lock


def register_after_fork(method: Callable[[], None]) -> None:
    """Call the bound *method* in each forked child. Only a weak reference is kept."""
    _after_fork_callbacks.add(WeakMethod(method, _after_fork_callbacks.discard))


def keep_alive(inherited: object) -> None:
    """Protect an inherited object from garbage collection, which would roll back the parent's transactions."""
    _inherited.append(inherited)


def detach_socket(driver_connection: Any) -> None:
    """Point an inherited connection's file descriptor at ``/dev/null``, so that only the parent can use it."""
    devnull = os.open(os.devnull, os.O_RDWR)
    try:
        os.dup2(devnull, driver_connection.fileno(), inheritable=False)
    finally:
        os.close(devnull)


def _block_signals() -> None:
    """Defer stop signals until the after-fork callbacks have restored the child's signal handlers."""
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)


def _restore_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking_thread.mask)


def _after_fork_in_child() -> None:
    for reference in list(_after_fork_callbacks):
        if (method := reference()) is not None:
            method()
    _restore_signals()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block_signals, after_in_parent=_restore_signals, after_in_child=_after_fork_in_child)
