"""The time limits of a task.

Tasks with different time limits share a topic, so these cannot be options of the handler. And unlike ours, Celery's
soft limit is an ordinary exception, after which the task may go on.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import Pool, event
from sqlalchemy.pool import ConnectionPoolEntry

from sqlalchemy_brooq.celery_support import InterruptibleThread, SocketHandle

_T = TypeVar("_T")

_ABORT_DELAY: Final = 1.0
"""Seconds that a task has after its hard limit to return its database connections, before they are aborted."""

_limited_threads: Final[set[int]] = set()
"""The IDs of the threads that are running a task with a hard limit."""
_checked_out: Final[dict[ConnectionPoolEntry, tuple[int, SocketHandle]]] = {}
"""The thread ID and the socket of each connection that one of these tasks has taken from any SQLAlchemy pool."""


class HardLimitReached(BaseException):
    """Stops a task at its ``time_limit``. Celery's tracer lets it pass, and so stores no result."""


class Stopwatch:
    """Measures the run time of a task, without the time for which the worker makes it wait for the database."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._paused_for = 0.0

    def call_paused(self, function: Callable[[], None]) -> None:
        """Call *function*. Its time does not count, and no limit interrupts it."""
        with self._lock:
            start = time.monotonic()
            try:
                function()
            finally:
                self._paused_for += time.monotonic() - start

    def call_after(self, seconds: float, function: Callable[[], None], canceled: threading.Event) -> None:
        """Block for *seconds* of run time and then call *function*, unless *canceled* is set before."""
        due_at = time.monotonic() - self._paused_for + seconds
        while not canceled.wait(seconds):
            with self._lock:
                seconds = due_at + self._paused_for - time.monotonic()
                if seconds <= 0:
                    function()
                    return


def call_within_limits(
    function: Callable[[], _T],
    stopwatch: Stopwatch,
    hard: float | None,
    soft: float | None,
    on_hard_limit: Callable[[Callable[[], None]], None],
) -> _T:
    """Call *function*, and raise ``SoftTimeLimitExceeded`` in it after *soft* seconds.

    After *hard* seconds, another thread calls *on_hard_limit* with a function that raises `HardLimitReached` in
    *function*. A thread that is blocked outside Python gets these exceptions only when its call returns. The database
    connections that *function* still has after that are aborted: its locks would block the application, and the other
    tasks for which the process waits before it exits.

    This is not a context manager: an exception in its ``__exit__`` would leave the other limit to hit the next job.
    """
    if not (hard or soft):
        return function()
    thread, thread_id = InterruptibleThread(), threading.get_ident()
    has_unwound = threading.Event()

    def kill() -> None:
        on_hard_limit(lambda: thread.throw(HardLimitReached()))
        has_unwound.wait(_ABORT_DELAY)
        for socket in _take_sockets(thread_id):
            socket.abort()

    timers = []
    if soft:
        warn = partial(thread.throw, SoftTimeLimitExceeded())
        timers.append(threading.Thread(target=stopwatch.call_after, args=(soft, warn, has_unwound)))
    if hard:
        timers.append(threading.Thread(target=stopwatch.call_after, args=(hard, kill, has_unwound)))
        _limited_threads.add(thread_id)
    try:
        for timer in timers:
            timer.name, timer.daemon = "brooq-time-limit", True
            timer.start()
        return function()
    finally:
        thread.accepts_exceptions = False
        thread.discard_pending()
        _limited_threads.discard(thread_id)
        has_unwound.set()
        for timer in filter(threading.Thread.is_alive, timers):
            timer.join()  # so that the caller sees the effect of on_hard_limit
        for socket in _take_sockets(thread_id):
            socket.close()


def _take_sockets(thread_id: int) -> list[SocketHandle]:
    """Return the sockets of the connections that the task in that thread has checked out, and stop tracking them."""
    entries = [entry for entry, (owner, _) in _checked_out.copy().items() if owner == thread_id]
    return [found[1] for entry in entries if (found := _checked_out.pop(entry, None))]


@event.listens_for(Pool, "checkout")
def _track_connection(_dbapi_connection: Any, entry: ConnectionPoolEntry, _proxy: Any) -> None:
    if (thread_id := threading.get_ident()) in _limited_threads:
        _forget_connection(None, entry)  # the event repeats if the pool has to reconnect
        _checked_out[entry] = thread_id, SocketHandle(entry.driver_connection)


@event.listens_for(Pool, "checkin")
def _forget_connection(_dbapi_connection: Any, entry: ConnectionPoolEntry) -> None:
    if found := _checked_out.pop(entry, None):
        found[1].close()
