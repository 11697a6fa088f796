"""Stops a worker from within: at the end of a burst, at a limit on jobs or memory, or to kill a handler."""

from __future__ import annotations

import faulthandler
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final, Literal

from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.worker.execution.attempt import Attempt, Handler
from sqlalchemy_brooq.worker.execution.events import claim_fields
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from sqlalchemy_brooq.worker.service import Service
from sqlalchemy_brooq.worker.services.scheduler import Scheduler

CLEANUP_TIMEOUT: Final = 5.0
"""Seconds that a process has for its lifespans and exit functions once it has abandoned handlers."""
RELEASE_TIMEOUT: Final = 0.9
"""Seconds after the cleanup in which the process releases the jobs of abandoned handlers, and exits.

It is less than a second to leave the kernel time to end the process.
"""
KILL_MARGIN: Final = CLEANUP_TIMEOUT + 3.0
"""Seconds between the grace period and the kill deadline: to interrupt handlers, clean up and release their jobs."""

StopReason = Literal["finished", "recycled"]


@dataclass(slots=True)
class ProcessKiller:
    """The means to have this process killed when a handler does not stop. All its queues share one instance."""

    grace: float
    """The longest ``shutdown_grace`` among the queues of the process, in seconds."""
    request: Callable[[float], None]
    """Requests a graceful stop, and a kill if the process is still running at the given monotonic time."""
    deadline: float | None = None
    """The monotonic time by which the process is killed, or ``None`` if no kill has been requested."""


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
    is_recyclable: bool = False
    """Whether the handlers of an extension may set `recycling`."""
    recycling: threading.Event = field(default_factory=threading.Event)
    """Set when the process has to be replaced, as when one of its queues has reached `max_jobs` or `max_memory`."""
    on_drained: Callable[[StopReason], None] = lambda _: None
    """Called when the worker owns no jobs and takes no more, and then repeatedly until the worker is stopped."""
    killer: ProcessKiller | None = None
    """Enforces hard time limits by killing the process. If ``None``, time limits are soft."""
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
    ) -> None:
        super().__init__()
        self.enabled = bool(options.burst or options.max_jobs or options.max_memory or options.is_recyclable)
        self.hard_limits = options.killer is not None
        self._options = options
        self._executor = executor
        self._tracker = tracker
        self._scheduler = scheduler
        self._jobs_left = jobs_left
        self._reason: StopReason | None = None
        if options.max_jobs:
            executor.quota = options.max_jobs

    def run_once(self) -> float:
        """Check the limits. Request a stop only once all outcomes are written, so that the stop interrupts no job."""
        if used := self._executor.exceeded_memory:
            self._stop_taking_jobs("recycled", f"it uses {used / 1e6:.0f} MB of memory")
        if self._options.recycling.is_set():
            self._stop_taking_jobs("recycled", "its process has to be replaced")
        # Read these values before the tracker's length: a job is tracked before it uses up the quota or starts.
        reason, quota = self._reason, self._executor.quota
        options = self._options
        if reason:
            self._executor.release_waiting()
        self._executor.start_isolated()
        if len(self._tracker) or (options.burst and self._scheduler.is_catching_up()):
            return self.period
        started = time.monotonic()
        if reason:
            options.on_drained(reason)
        elif quota <= 0:
            self._stop_taking_jobs("recycled", f"it has reached --max-jobs {options.max_jobs}")
        elif options.burst and not self._jobs_left():
            self._stop_taking_jobs("finished", "no job is ready or running in its topics")
        # A large FIFO backlog makes _jobs_left() slow. Wait longer then, because other services share the connection.
        return self.period + min(time.monotonic() - started, 1.0)

    def kill(self, attempt: Attempt) -> None:
        """Have the process killed because the handler of *attempt* does not stop. Do nothing without a `killer`."""
        killer = self._options.killer
        if killer is None or killer.deadline is not None:
            return
        killer.deadline = time.monotonic() + killer.grace + KILL_MARGIN
        self._executor.prepare_for_kill()
        killer.request(killer.deadline)
        claim = attempt.claim
        extra = {"brooq_event": LogEvent.WORKER_KILLING.value, **claim_fields(claim)}
        log.error("%s %s does not stop; killing the process after its other jobs", claim.topic, claim.id, extra=extra)

    def time_to_kill(self) -> timedelta | None:
        """Return how long handlers can still run in this process, or ``None`` if it is not going to be killed."""
        killer = self._options.killer
        if killer is None or killer.deadline is None:
            return None
        return timedelta(seconds=max(0.0, killer.deadline - time.monotonic()))

    def _stop_taking_jobs(self, reason: StopReason, explanation: str) -> None:
        if self._reason is None:
            self._executor.stop_admitting()
            self._reason = reason
            if reason == "recycled":
                self._options.recycling.set()
            self.wake()
            extra = {"brooq_event": LogEvent.WORKER_DRAINING.value, "worker": self._tracker.worker}
            log.info("worker %s takes no more jobs: %s", self._tracker.worker, explanation, extra=extra)
