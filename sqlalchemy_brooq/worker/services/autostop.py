"""Stops a worker from within: at the end of a burst, or when its process retires."""

from __future__ import annotations

import time
from collections.abc import Callable

from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.execution.retirement import Retirement
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from sqlalchemy_brooq.worker.options import RunOptions
from sqlalchemy_brooq.worker.service import Service
from sqlalchemy_brooq.worker.services.scheduler import Scheduler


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
