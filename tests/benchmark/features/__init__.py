"""Scenarios that check the performance goals of single features: ``python -m tests.benchmark.features [NAME]...``.

Each module in this package registers its scenarios with `scenario`; see ``producers.py`` for an example.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from statistics import median
from typing import Final, Self

import sqlalchemy_brooq as brooq
from tests.benchmark.contestants import Parent, load_contestant
from tests.benchmark.contestants.ours import Ours
from tests.benchmark.tasks import Progress, RunWorker
from tests.benchmark.trial import Trial

QueueFactory = Callable[[RunWorker, Progress], brooq.Queue]
"""A module-level function that creates the queue of a worker process. Its handlers mark their jobs in the progress."""


@dataclass(frozen=True)
class Figure:
    """A measured value, and its goal if it has one."""

    label: str
    value: float
    at_least: float | None = None
    at_most: float | None = None

    @property
    def meets_goal(self) -> bool:
        return (self.at_least is None or self.value >= self.at_least) and (
            self.at_most is None or self.value <= self.at_most
        )

    def __str__(self) -> str:
        bounds = {"≥": self.at_least, "≤": self.at_most}
        goal = ", ".join(f"{sign} {bound:,g}" for sign, bound in bounds.items() if bound is not None)
        verdict = f"  goal {goal}: {'met' if self.meets_goal else 'MISSED'}" if goal else ""
        return f"{self.label:60} {self.value:12,.2f}{verdict}"


@dataclass(frozen=True)
class FeatureTrial(Trial):
    """A trial of this library. By default, its workers have an empty async handler."""

    repeat: int

    def with_queue(self, factory: QueueFactory) -> Self:
        """Return a trial whose worker processes run the queue that *factory* creates."""
        name = getattr(factory, "__name__", "")
        return replace(self, contestant=load_contestant(f"{__name__}:{factory.__module__}:{name}"))

    def ratio(self, measure: Callable[[], float], base: Callable[[], float]) -> float:
        """Return the median of ``measure() / base()``. They take turns going first, so that drift affects both."""
        return median(1 / base() * measure() if turn % 2 else measure() / base() for turn in range(self.repeat))


Scenario = Callable[[FeatureTrial], Iterable[Figure]]
SCENARIOS: Final[dict[str, Scenario]] = {}


def scenario(function: Scenario) -> Scenario:
    """Register a function that yields figures, under its name."""
    SCENARIOS[getattr(function, "__name__", "")] = function
    return function


class _CustomQueue(Ours):
    def __init__(self, factory: QueueFactory) -> None:
        super().__init__("async")
        self._factory = factory

    def run_worker(self, task: RunWorker, progress: Progress, parent: Parent) -> None:
        queues = [self._factory(task, progress) for _ in range(task.queues)]
        parent.wait_for_start()
        with ExitStack() as stack:
            for queue in queues:
                stack.enter_context(queue)
            parent.finished.wait()


def create(variant: str) -> Ours:
    """Return the contestant for the queue factory ``module:function``."""
    return _CustomQueue(pkgutil.resolve_name(variant))
