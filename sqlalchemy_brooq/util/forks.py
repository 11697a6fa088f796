"""Handles forks: a forked child process has the queues of its parent, but not the threads of their workers.

Two processes on the same connection would read each other's answers. So the child drops its parent's worker, detaches
from the worker's connections, and lets engines make new ones. A child that a handler has forked ends with the handler.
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

# Makes the locks that a module shares between all threads.


def fork_safe_lock() -> threading.Lock:
    """Return a lock that is free in every forked child process, whichever thread has used it at the fork.

    A fork waits until the lock is free, so it must be held only for moments, and never by the thread that forks. It is
    kept for as long as the process runs: for locks of modules, not of objects.
    """
    lock = threading.Lock()
    os.register_at_fork(before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release)
    return lock


STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
"""The signals that ask a process to stop."""

_kept: Final[list[object]] = []
"""Objects of the parent that must not be deleted here: SQLAlchemy would then roll back the parent's transactions."""
_told: Final[set[WeakMethod[Callable[[], None]]]] = set()


def register_after_fork(method: Callable[[], None]) -> None:
    """Call *method* first in each forked child process, if its object still exists. Only a weak reference is kept."""
    _told.add(WeakMethod(method, _told.discard))


_before: Final = threading.local()
"""The signals that the forking thread had blocked."""


def _hold_signals() -> None:
    """Let a signal wait that the child gets before `register_after_fork` has restored its signal handlers."""
    _before.blocked = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)


def _release_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _before.blocked)


def _in_child() -> None:
    for reference in list(_told):
        if (method := reference()) is not None:
            method()
    _release_signals()


os.register_at_fork(before=_hold_signals, after_in_parent=_release_signals, after_in_child=_in_child)


class ExitIfForked:
    """A context manager for the consumer's code: a child process that is forked in the block ends at the end of the
    block.

    Otherwise the child would go on with the worker's code, and run the jobs that wait in its parent a second time.
    """

    __slots__ = ("_process",)

    def __enter__(self) -> None:
        self._process = os.getpid()

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if os.getpid() != self._process:
            exit_process(error)


def exit_process(error: BaseException | None) -> NoReturn:
    """End this process with the exit code and the output of a program that ends with *error*, whatever its threads
    do.
    """
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
            traceback.print_exception(error)
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            print(error.code, file=sys.stderr)  # noqa: T201 - as Python does
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)  # without the functions of `atexit`: in a child, they are the parent's


def keep_alive(parents: object) -> None:
    """Keep *parents*, an object of the parent process, until this process ends."""
    _kept.append(parents)


def detach_socket(driver_connection: Any) -> None:
    """Detach this process from a connection of its parent, which the parent goes on using.

    The file descriptor is replaced by one of ``/dev/null``, so that nothing written here reaches the server.
    """
    nowhere = os.open(os.devnull, os.O_RDWR)
    try:
        os.dup2(nowhere, driver_connection.fileno(), inheritable=False)
    finally:
        os.close(nowhere)
