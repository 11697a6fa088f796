"""The project's performance goals, and whether results meet them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final, NamedTuple

from tests.benchmark.report import Repetitions, by_repetition, format_row, ratios, summarize, values_of
from tests.benchmark.runner import Result
from tests.benchmark.tasks import JOBS_PER_BATCH

ASYNC: Final = "brooq, async"
THREADS: Final = "brooq, threads"
PGQUEUER: Final = "PgQueuer, asyncpg"


class Measurement(NamedTuple):
    """Identifies one metric in the results."""

    scenario: str
    case: str
    contestant: str
    metric: str = "jobs/s"

    def select(self, results: Sequence[Result]) -> Repetitions:
        return by_repetition(results, self.scenario, self.case, self.contestant)


@dataclass(frozen=True)
class Goal:
    """A limit for a measurement, or for its ratio to *base*."""

    label: str
    measurement: Measurement
    base: Measurement | None = None
    goal: float | None = None
    lower_is_better: bool = False
    min_rate: float = 0
    """The jobs per second that the producer must reach for the goal to count as reached."""

    def cells(self, results: Sequence[Result]) -> list[str]:
        """Return this goal's row in the table. The status is based on the rounded value that is shown."""
        operator = "≤" if self.lower_is_better else "≥"
        limit = f"{operator} {self.goal:,g}" if self.goal else ""
        if not (values := self.values(results)):
            return [self.label, "not measured", limit, ""]
        digits = 2 if (self.goal or 0) < 2.5 else 1
        value = round(median(values), digits)
        rates = values_of(self.measurement.select(results), "enqueued/s")
        status = self._status(value)
        if status == "reached" and self.min_rate and median(rates) < self.min_rate:
            status = "not confirmed"
        return [self.label, summarize(values, digits), limit, status]

    def values(self, results: Sequence[Result]) -> list[float]:
        measured = self.measurement.select(results)
        if self.base is None:
            return values_of(measured, self.measurement.metric)
        return ratios(measured, self.base.select(results), self.measurement.metric, self.base.metric)

    def _status(self, value: float) -> str:
        if not self.goal:
            return ""
        is_missed = value > self.goal if self.lower_is_better else value < self.goal
        return "goal missed" if is_missed else "reached"


def format_goals(goals: Iterable[Goal], results: Sequence[Result]) -> list[str]:
    return ["| | measured | goal | |", "|---|--:|--:|---|", *(format_row(goal.cells(results)) for goal in goals)]


def _bulk(contestant: str, metric: str = "jobs/s") -> Measurement:
    return Measurement("bulk", "without keys", contestant, metric)


def _everyday_goals() -> Iterator[Goal]:
    for case, label, goal in (
        ("add", "`session.add(Job)` and commit ÷ the same for an ordinary ORM row", None),
        ("transactional", "transactional handler with one insert ÷ that ORM transaction alone, 8 threads", 0.4),
    ):
        yield Goal(label, Measurement("everyday", case, THREADS, "ratio"), goal=goal)
    ours, theirs = (Measurement("pickup", "10 jobs/s", name, "p50 ms") for name in (ASYNC, PGQUEUER))
    yield Goal("pickup p50 at 10 jobs/s ÷ pgqueuer on asyncpg", ours, theirs, goal=1.5, lower_is_better=True)
    built = _bulk(ASYNC, "jobs/s with construction")
    yield Goal("bulk enqueue, including `Job()` construction ÷ pgqueuer on asyncpg", built, _bulk(PGQUEUER), goal=0.8)
    for case, size in (("1,000 jobs/s", 1), ("1,000 jobs/s in batches", JOBS_PER_BATCH)):
        ours, theirs = (Measurement("flow", case, name, "p50 ms") for name in (ASYNC, PGQUEUER))
        label = f"pickup p50 at 1,000 jobs/s, {size} per transaction ÷ pgqueuer on asyncpg"
        yield Goal(label, ours, theirs, goal=2, lower_is_better=True, min_rate=950)


def _worker_goals() -> Iterator[Goal]:
    claims = Measurement("fleet", "12 workers", ASYNC, "claims/job")
    yield Goal("claim statements per job, with 12 workers at 30 jobs/s", claims, goal=15, lower_is_better=True)
    for metric, label, goal in (
        ("connections", "connections held by an idle worker", 4),
        ("statements/s", "statements per second of an idle worker", 5),
        ("MB", "memory of an idle worker, MB", 100),
    ):
        yield Goal(
            label, Measurement("idle", "all services", "brooq, command", metric), goal=goal, lower_is_better=True
        )


GOALS: Final = (*_everyday_goals(), *_worker_goals())
