"""A worker whose handlers, watchdog and database are simulated, and whose other parts are real."""

from __future__ import annotations

import random
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast
from unittest.mock import patch

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.config.options import HandlerOptions
from sqlalchemy_brooq.models.outcomes import SUCCESS
from sqlalchemy_brooq.worker.claiming.limits import LimitedTopics
from sqlalchemy_brooq.worker.claiming.planner import ClaimPlanner
from sqlalchemy_brooq.worker.claiming.prefetch import Prefetch, create_prefetch
from sqlalchemy_brooq.worker.execution.attempt import Attempt, Handler
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.execution.tracker import AttemptTracker
from sqlalchemy_brooq.worker.services.dispatcher import Dispatcher
from sqlalchemy_brooq.worker.services.watchdog import WATCHDOG_BUSY_INTERVAL
from sqlalchemy_brooq.worker.store import Backlog
from tests.worker.claiming.simulation.clock import Clock
from tests.worker.claiming.simulation.table import JobTable
from tests.worker.claiming.simulation.workloads import ENDLESS, Arrivals, Task, Workload, random_workload

CONFIG: Final = Config()
POLL_INTERVAL: Final = 1.0
ITERATION_TIME: Final = 0.0001
"""Seconds that the dispatcher's own code takes in each iteration."""


class Simulation:
    """Runs a *workload*, and raises `Violation` if the order is wrong. The same workload always has the same result."""

    def __init__(self, workload: Workload) -> None:
        self.clock = Clock()
        self.started: list[Claim] = []
        self._workload = workload
        self._random = random.Random(workload.seed)
        self._tasks = {task.topic: task for task in workload.tasks}
        self._start_counts: Counter[str] = Counter()
        self._wakeup = threading.Event()
        self.table = JobTable(workload, self.clock, self._notify)
        self._properties = self.table.properties

        handlers = {task.topic: _create_handler(task, workload.tasks) for task in workload.tasks}
        limited, prefetch = LimitedTopics(handlers), create_prefetch(workload.prefetch, workload.slots, ())
        self._tracker = AttemptTracker("worker", cast(Any, _Reporter()), self._wakeup, threading.Event(), limited)
        with self._replace_time_and_chance():
            self._executor = _Executor(self._tracker, workload.slots, prefetch, self.clock, self._start)
        planner = ClaimPlanner(handlers, limited, prefetch, POLL_INTERVAL)
        store = cast(Any, self.table)
        self._dispatcher = Dispatcher(store, handlers, planner, self._tracker, self._executor, self._wakeup)
        self.enqueue(*workload.arrivals)
        self.clock.call_later(0, self._watch)

    def enqueue(self, *arrivals: Arrivals) -> None:
        """Add *arrivals*, whose times count from now."""
        for each in arrivals:
            self.clock.call_later(each.at, partial(self._arrive, each))

    def run(self, seconds: float, max_iterations: int = ENDLESS) -> Counter[str]:
        """Let time pass, and return how many jobs of each topic have started meanwhile."""
        end, before = self.clock.now + seconds, len(self.started)
        with self._replace_time_and_chance():
            self.clock.sleep(0)
            for _ in range(max_iterations):
                if self.clock.now >= end:
                    break
                self._wakeup.clear()
                delay = self._dispatcher.run_once()
                self._properties.check_waits()
                self.clock.sleep(ITERATION_TIME)
                self.clock.sleep(max(0.0, min(delay, end - self.clock.now)), until=self._wakeup.is_set)
        return Counter(claim.topic for claim in self.started[before:])

    def held(self) -> Counter[str]:
        """Return how many slots each topic holds."""
        return Counter(attempt.claim.topic for attempt in self._executor.running())

    @contextmanager
    def _replace_time_and_chance(self) -> Iterator[None]:
        """Make the worker's modules use the simulated clock and the seed, without affecting any other code."""
        modules = [module for name, module in sys.modules.items() if name.startswith("sqlalchemy_brooq.worker.")]
        with ExitStack() as stack:
            for module in modules:
                for real, replacement in ((time, self.clock), (random, self._random)):
                    if getattr(module, real.__name__, None) is real:
                        stack.enter_context(patch.object(module, real.__name__, replacement))
            yield

    def _notify(self, topics: Collection[str]) -> None:
        self._dispatcher.check_for_jobs(topics)

    def _arrive(self, arrivals: Arrivals) -> None:
        self.table.enqueue(Backlog(arrivals.priority, arrivals.topic), arrivals.jobs)
        if arrivals.every is not None:
            self.clock.call_later(self._random.expovariate(1 / arrivals.every), partial(self._arrive, arrivals))

    def _start(self, attempt: Attempt) -> None:
        task = self._tasks[attempt.claim.topic]
        seconds = task.slow_seconds if self._start_counts[task.topic] in task.slow_jobs else task.seconds
        seconds *= 1 + self._workload.jitter * self._random.uniform(-1, 1)
        self.clock.call_later(seconds, partial(self._finish, attempt))
        self._start_counts[task.topic] += 1
        self.started.append(attempt.claim)
        self._properties.on_started(attempt.claim)

    def _finish(self, attempt: Attempt) -> None:
        self._properties.on_ended(attempt.claim)
        attempt.begin_settling()
        self._tracker.settle(attempt, SUCCESS)
        self._executor._finish(attempt)

    def _watch(self) -> None:
        """Do what the watchdog does to the slots."""
        self._executor.release_delayed(self.clock.now)
        for attempt in self._executor.running():
            if self.clock.now - attempt.started_at >= self._tasks[attempt.claim.topic].timeout:
                attempt.is_overdue = True
                self._properties.on_overdue(attempt.claim)
        self._executor.offer_spare_slot()
        self.clock.call_later(WATCHDOG_BUSY_INTERVAL, self._watch)


def run_seed(seed: int) -> Simulation:
    """Run the random workload of *seed* for half a minute, or for less if it keeps the dispatcher busy."""
    simulation = Simulation(random_workload(seed))
    simulation.run(30, max_iterations=800)
    return simulation


class _Executor(Executor):
    """Passes each attempt to *start* instead of a thread, and waits on the simulated *clock*."""

    def __init__(
        self, tracker: AttemptTracker, slots: int, prefetch: Prefetch, clock: Clock, start: Callable[[Attempt], None]
    ) -> None:
        loop = SimpleNamespace(alive=True, blocked=False)
        super().__init__(tracker, cast(Any, None), cast(Any, loop), slots, prefetch)
        self._clock = clock
        self._start = start

    def wait_for_prefetched(self, timeout: float) -> None:
        self._clock.sleep(timeout, until=lambda: not self._waiting)

    def _launch(self, attempts: Sequence[Attempt]) -> None:
        for attempt in attempts:
            self._start(attempt)


class _Reporter:
    """Ignores all events."""

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *_: None


def _create_handler(task: Task, tasks: Sequence[Task]) -> Handler:
    options = HandlerOptions(limit=task.limit, **task.limits).resolve(CONFIG)
    members = tuple(each.topic for each in tasks if task.limit and each.limit == task.limit)
    return Handler(task.topic, print, options, is_async=False, members=members)
