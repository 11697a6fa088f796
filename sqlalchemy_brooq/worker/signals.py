"""Runs a worker in the main thread, from its start until a signal stops it."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from types import FrameType
from typing import Any, Final, Protocol, Self

from sqlalchemy_brooq.errors import LifecycleError
from sqlalchemy_brooq.states import LogEvent
from sqlalchemy_brooq.util.forks import STOP_SIGNALS, register_after_fork
from sqlalchemy_brooq.util.log import log
from sqlalchemy_brooq.worker.eventloop import resolve_future
from sqlalchemy_brooq.worker.worker import Health, StopReport

# Handles SIGINT and SIGTERM while a worker runs in the main thread, and restores the previous handlers afterwards.
#
# Forked child processes get the previous handlers too: otherwise a signal could not end them.


class StopSignals:
    """A context manager that counts the signals which ask the process to stop.

    The signal handler wakes `wait` by a pipe. A lock would be unsafe: the interrupted code could hold it.

    Args:
        once: Count any number of signals as one; only `hurry` counts as a second one. A worker with a supervisor needs
            this: systemd, for example, signals both of them, and the supervisor signals the worker again.

    Raises:
        LifecycleError: It is entered outside of the main thread, where Python has no signal handlers.
    """

    def __init__(self, *, once: bool = False) -> None:
        self.count = 0
        self._once = once
        self._old: dict[signal.Signals, Any] = {}
        self._ends: tuple[int, int] | None = None

    def __enter__(self) -> Self:
        if threading.current_thread() is not threading.main_thread():
            raise LifecycleError("run() takes signals, and so must be called in the main thread; use start() elsewhere")
        self._ends = os.pipe()
        for end in self._ends:
            os.set_blocking(end, False)
        for number in STOP_SIGNALS:
            self._old[number] = signal.signal(number, self._note)
        register_after_fork(self._restore)
        return self

    def __exit__(self, *_: object) -> None:
        self._restore()

    def _restore(self) -> None:
        while self._old:
            number, old = self._old.popitem()
            # None means that the handler was not installed by Python, and can't be restored by it.
            signal.signal(number, old if old is not None else signal.SIG_DFL)
        for end in self._ends or ():
            os.close(end)
        self._ends = None

    def wait(self, timeout: float) -> bool:
        """Wait up to *timeout* seconds for a signal; return whether there was any since the context was entered."""
        if self._ends is not None:
            ready, _, _ = select.select([self._ends[0]], [], [], timeout)
            if ready:
                os.read(self._ends[0], 64)
        return self.count > 0

    def force_stop(self) -> None:
        """Behave as if a second signal had come. May be called from any thread."""
        self._count(2)

    def _note(self, _number: int, _frame: FrameType | None) -> None:
        self._count(1 if self._once else self.count + 1)

    def _count(self, count: int) -> None:
        self.count = max(self.count, count)
        if self._ends is not None:
            with contextlib.suppress(BlockingIOError):
                os.write(self._ends[1], b"!")


LOOK: Final = 1.0
"""Seconds between two checks whether hung handlers have taken all slots."""
LISTEN: Final = 0.1
"""Seconds between two checks for a second signal, while the worker stops."""


class Worked(Protocol):
    """The part of `Queue` that is used here."""

    def start(self) -> None: ...  # noqa: D102 - as the queue's
    def stop(self) -> StopReport | None: ...  # noqa: D102
    def health(self) -> Health | None: ...  # noqa: D102


def work(
    queue: Worked, signals: StopSignals, *, force_stop: Callable[[], object], ready: Callable[[], None] | None
) -> StopReport:
    """Start *queue*, wait for a signal, and stop it.

    Args:
        queue: The queue.
        signals: The signals. The caller must have entered it, and leaves it.
        force_stop: Ends the grace period while the queue stops.
        ready: Called once the worker has started.
    """
    hung = 0
    queue.start()
    try:
        if ready is not None:
            ready()
        while not hung and queue.health() is not None and not signals.wait(LOOK):
            hung = _all_hung(queue.health())
        if hung:
            text = "all slots (%d) are taken by handlers that hang: this worker stops"
            log.error(text, hung, extra={"event": LogEvent.SLOTS_HUNG.value})
    finally:
        report = _stop_unless_hurried(queue, signals, force_stop)
    return replace(report, hung=hung)


def _all_hung(health: Health | None) -> int:
    """Return the number of slots if hung handlers have taken all of them, and else 0."""
    return health.slots if health is not None and health.hung >= health.slots else 0


def _stop_unless_hurried(queue: Worked, signals: StopSignals, force_stop: Callable[[], object]) -> StopReport:
    """Stop the queue on another thread, while this one waits for a second signal."""
    expected = min(signals.count, 1)  # none, if the worker ends by itself
    reports: Future[StopReport | None] = Future()
    stopping = threading.Thread(target=resolve_future, args=[reports, queue.stop], name="brooq-stop")
    stopping.start()
    while stopping.is_alive():
        if signals.wait(LISTEN) and signals.count > expected:
            force_stop()
        stopping.join(LISTEN)
    return reports.result() or StopReport(0, 0)
