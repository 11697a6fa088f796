"""What ``brooq-worker run`` tells a worker beyond the settings of its queue, and the timer that ends its process."""

from __future__ import annotations

import faulthandler
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from sqlalchemy_brooq.worker.execution.attempt import Handler
from sqlalchemy_brooq.worker.execution.retirement import Retirement
from sqlalchemy_brooq.worker.execution.taskstatus import TaskStatus

CLEANUP_TIMEOUT: Final = 5.0
"""Seconds that a process has for its lifespans and exit functions once it has abandoned handlers."""
RELEASE_TIMEOUT: Final = 0.9
"""Seconds after the cleanup in which the process releases the jobs of abandoned handlers, and exits.

It is less than a second to leave the kernel time to end the process.
"""


class ExitTimer:
    """Limits the cleanup of a process that has abandoned handlers, and then ends the process with code 1.

    Only the exit stops such handlers, so their jobs are released between the cleanup and the exit.
    """

    def __init__(self) -> None:
        self._devnull = os.open(os.devnull, os.O_WRONLY)  # a handler may use up the file descriptors later
        self._cleaned_up = threading.Event()
        self._cleanup_ends_at = 0.0

    def start(self) -> None:
        """Start the countdown: `CLEANUP_TIMEOUT` for the cleanup, and then `RELEASE_TIMEOUT` until the exit."""
        self._cleanup_ends_at = time.monotonic() + CLEANUP_TIMEOUT
        self._exit_in(CLEANUP_TIMEOUT + RELEASE_TIMEOUT)

    def end_cleanup(self) -> None:
        """Note that the cleanup has finished, so that the jobs are released now and the process exits sooner."""
        if time.monotonic() < self._cleanup_ends_at:
            self._exit_in(RELEASE_TIMEOUT)
            self._cleaned_up.set()

    def wait_for_cleanup(self) -> bool:
        """Wait until the cleanup has finished or its time is up. Return False at once if the timer was not started."""
        self._cleaned_up.wait(self._cleanup_ends_at - time.monotonic())
        return bool(self._cleanup_ends_at)

    def _exit_in(self, seconds: float) -> None:
        # Unlike a Python thread, this timer works while a handler holds the GIL, and while the interpreter shuts down.
        faulthandler.dump_traceback_later(seconds, file=self._devnull, exit=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """The options of ``brooq-worker run`` that are not settings of the queue."""

    queue_name: str | None = None
    """Identifies the queue in the log, if the process serves several."""
    excluded_topics: frozenset[str] = frozenset()
    """Topics that have a handler, but whose jobs this worker leaves to others."""
    pools: frozenset[str] | None = None
    """The only pools whose jobs this worker claims; by default, all."""
    burst: bool = False
    """Fire due schedules only once, and stop when no work is left."""
    schedules: bool = True
    """Whether to fire schedules. In a burst with several processes, only the first process does."""
    max_jobs: int | None = None
    max_memory: int | None = None
    """Resident memory of the process, in bytes."""
    retirement: Retirement | None = None
    """Retires the process. ``None`` if the process belongs to the application, and so must not end."""
    task_status: TaskStatus | None = None
    """Tells the supervisor, if there is one, about the tasks of integrations."""
    on_drained: Callable[[], None] = lambda: None
    """Called when the worker owns no jobs and takes no more, and then repeatedly until the worker is stopped."""
    exit_timer: ExitTimer | None = None
    """Ends the process after the worker has abandoned handlers.

    If ``None``, the process may outlive the worker, so the handlers' jobs stay claimed until their leases expire.
    """
    on_burst_error: Callable[[str], None] = lambda _: None
    """Called with a message if a burst leaves a job behind that keeps killing its process."""
    on_created: Callable[[str], None] = lambda _: None
    """Called with the worker's name before the worker claims a job."""
    exited_workers: Callable[[], Collection[str]] = tuple
    """Returns the names of workers whose process is known to have died, but whose leases may not have expired yet."""

    @property
    def is_retiring(self) -> bool:
        """Whether the process has begun to retire."""
        return self.retirement is not None and self.retirement.has_begun

    def select(self, handlers: Mapping[str, Handler]) -> dict[str, Handler]:
        """Return the *handlers* whose topics the worker serves."""
        return {
            topic: handler
            for topic, handler in handlers.items()
            if topic not in self.excluded_topics and (self.pools is None or handler.options.pool in self.pools)
        }
