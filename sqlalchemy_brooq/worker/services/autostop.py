"""Stops a worker from within: at the end of a burst, or when its process retires."""

from __future__ import annotations

import faulthandler
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.worker.execution.attempt import Handler
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.execution.retirement import Retirement
from sqlalchemy_brooq.worker.execution.taskstatus import TaskStatus
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from sqlalchemy_brooq.worker.service import Service
from sqlalchemy_brooq.worker.services.scheduler import Scheduler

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
    """Tells the supervisor, if there is one, about the tasks of extensions."""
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


class AutoStop(Service):
    """Decides when the worker takes no more jobs, and calls `RunOptions.on_drained` to have it stopped.

    Args:
        options: The limits and the stop callbacks.
        executor: The worker's executor.
        tracker: The worker's attempts.
        scheduler: The worker's scheduler, for which a burst waits.
        jobs_left: Returns whether a burst must wait for jobs in the database.
        mark_stopping: Has the worker listed as stopping.
    """

    name = "autostop"
    period = 0.1

    def __init__(
        self,
        options: RunOptions,
        executor: Executor,
        tracker: AttemptTracker,
        scheduler: Scheduler,
        jobs_left: Callable[[], bool],
        mark_stopping: Callable[[], None],
    ) -> None:
        super().__init__()
        self.enabled = options.burst or options.retirement is not None
        self._options = options
        self._executor = executor
        self._tracker = tracker
        self._scheduler = scheduler
        self._jobs_left = jobs_left
        self._mark_stopping = mark_stopping
        self._is_draining = False
        if options.max_jobs:
            executor.quota = options.max_jobs

    def run_once(self) -> float:
        """Check the limits. Request a stop only once all outcomes are written, so that the stop interrupts no job."""
        options = self._options
        is_catching_up = options.burst and self._scheduler.is_catching_up()
        if retirement := options.retirement:
            if not is_catching_up:  # the replacement fires no schedules, and would end the burst without their jobs
                self._check_limits(retirement)
            if retirement.has_begun:
                self._stop_taking_jobs(f"its process retires, because {retirement.explanation}")
        if self._is_draining:
            self._executor.release_waiting()
        elif not options.burst:
            return self.period
        self._executor.start_waiting()
        # The job of a stuck handler stays claimed until the exit, so the exit cannot wait for it.
        if is_catching_up or any(attempt.deferred_outcome is None for attempt in self._tracker.all()):
            return self.period
        started = time.monotonic()
        if self._is_draining:
            options.on_drained()
        elif not self._jobs_left():
            self._stop_taking_jobs("no job is ready or running in its topics")
        # A large FIFO backlog makes _jobs_left() slow. Wait longer then, because other services share the connection.
        return self.period + min(time.monotonic() - started, 1.0)

    def _check_limits(self, retirement: Retirement) -> None:
        has_used_quota = self._executor.has_used_quota()  # first, because the last job may exceed the memory too
        if used := self._executor.exceeded_memory:
            retirement.begin("max_memory", f"it uses {used / 1e6:.0f} MB of memory")
        elif has_used_quota:
            retirement.begin("max_jobs", f"it has reached --max-jobs {self._options.max_jobs}")

    def _stop_taking_jobs(self, explanation: str) -> None:
        self._executor.stop_admitting()
        if not self._is_draining:
            self._is_draining = True
            self._mark_stopping()
            self.wake()
            extra = {"brooq_event": LogEvent.WORKER_DRAINING.value, "worker": self._tracker.worker}
            log.info("worker %s takes no more jobs: %s", self._tracker.worker, explanation, extra=extra)
