"""The project's performance goals, and whether the published results meet them."""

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
BARE: Final = "bare SQL"
PGQUEUER: Final = "pgqueuer, asyncpg"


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
    """Limits for a measurement, or for its ratio to *base*."""

    label: str
    measurement: Measurement
    base: Measurement | None = None
    required: float | None = None
    goal: float | None = None
    lower_is_better: bool = False
    unit: str = ""
    min_rate: float = 0
    """The jobs per second that the producer must reach for the measurement to count."""

    def cells(self, results: Sequence[Result]) -> list[str]:
        """Return this goal's row in the table. The status is based on the rounded value that is shown."""
        operator = "≤" if self.lower_is_better else "≥"
        limits = ", ".join(
            f"{operator} {limit:,g}{self.unit}{note}"
            for limit, note in [(self.goal, ""), (self.required, " required")]
            if limit
        )
        if not (values := self.values(results)):
            return [self.label, "not measured", limits, ""]
        magnitude = max(self.required or 0, self.goal or 0)
        digits = 2 if magnitude < 2.5 else 1 if magnitude < 200 else 0
        value = round(median(values), digits)
        rates = values_of(self.measurement.select(results), "enqueued/s")
        status = "not confirmed" if self.min_rate and median(rates) < self.min_rate else self._status(value)
        return [self.label, summarize(values, digits) + self.unit, limits, status]

    def values(self, results: Sequence[Result]) -> list[float]:
        measured = self.measurement.select(results)
        if self.base is None:
            return values_of(measured, self.measurement.metric)
        return ratios(measured, self.base.select(results), self.measurement.metric, self.base.metric)

    def _status(self, value: float) -> str:
        for limit, status in [(self.required, "**requirement missed**"), (self.goal, "goal missed")]:
            if limit and (value > limit if self.lower_is_better else value < limit):
                return status
        return "reached" if self.required or self.goal else ""


def format_goals(goals: Iterable[Goal], results: Sequence[Result]) -> list[str]:
    return ["| | measured | goal | |", "|---|--:|--:|---|", *(format_row(goal.cells(results)) for goal in goals)]


def _queues(case: str, contestant: str) -> Measurement:
    return Measurement("queues", case, contestant)


def _slots(count: str, contestant: str) -> Measurement:
    return Measurement("drain", f"{count}, 1 process", contestant)


def _enqueued(contestant: str, case: str = "queue.enqueue") -> Measurement:
    return Measurement("single", case, contestant)


def _bulk(contestant: str, metric: str = "jobs/s") -> Measurement:
    return Measurement("bulk", "without keys", contestant, metric)


def _everyday_goals() -> Iterator[Goal]:
    for case, label in (
        ("add", "`session.add(Job)` and commit ÷ the same for an ordinary ORM row"),
        ("transactional", "transactional handler with one insert ÷ that ORM transaction alone, 8 threads"),
    ):
        yield Goal(label, Measurement("everyday", case, THREADS, "ratio"))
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


def _drain_goals() -> Iterator[Goal]:
    one, two = "1 process", "2 processes"
    suffix, fastest = "÷ pgqueuer on asyncpg", _queues(one, PGQUEUER)
    hundred = _queues(one, "bare SQL, 100 rows")
    yield Goal(f"drain, `async def` {suffix}", _queues(one, ASYNC), fastest, 1.2, 1.5)
    yield Goal("drain, `async def` ÷ bare SQL, 100 rows at a time", _queues(one, ASYNC), hundred, goal=1.0)
    yield Goal(f"drain, sync handlers on 8 threads {suffix}", _queues(one, THREADS), fastest, 1.2, 2)
    for count in ("10 slots", "1 slot"):
        for contestant, kind in ((ASYNC, "`async def`"), (THREADS, "sync handlers")):
            text = f"drain, {count}, {kind} ÷ bare SQL"
            yield Goal(text, _slots(count, contestant), _slots(count, BARE), 0.6, 0.9)
    yield Goal(f"drain, two processes {suffix}", _queues(two, ASYNC), _queues(two, PGQUEUER), 1.1, 1.3)


def _enqueue_goals() -> Iterator[Goal]:
    fastest, session = _bulk(PGQUEUER), "session.add, commit"
    bulk, one, added = "bulk enqueue, prebuilt jobs", "`queue.enqueue`", "`session.add` and a commit"
    yield Goal(f"{bulk} ÷ pgqueuer on asyncpg", _bulk(ASYNC), fastest, required=1.0)
    yield Goal(f"{bulk} ÷ awa", _bulk(ASYNC), _bulk("awa"), goal=1.2)
    yield Goal(f"{one} ÷ oban", _enqueued(ASYNC), _enqueued("oban"), required=1.0)
    yield Goal(f"{one} ÷ bare SQL", _enqueued(ASYNC), _enqueued(BARE), goal=0.75)
    yield Goal(f"{added} ÷ beanqueue", _enqueued(ASYNC, session), _enqueued("beanqueue"), required=1.3)
    yield Goal(f"{added} ÷ chancy", _enqueued(ASYNC, session), _enqueued("chancy"), goal=1.0)


def _pickup_goals() -> Iterator[Goal]:
    for metric, required, goal in (("p50 ms", 2.0, 1.4), ("p99 ms", 6.0, 4.0)):
        latency = Measurement("pickup", "10 jobs/s", ASYNC, metric)
        yield Goal(
            f"pickup, default settings, {metric[:3]}", latency, None, required, goal, lower_is_better=True, unit=" ms"
        )


def _large_table_goals() -> Iterator[Goal]:
    empty = "an empty table"
    history = Measurement("history", "1,000,000 terminal rows", ASYNC)
    yield Goal("drain with a million terminal rows ÷ without", history, Measurement("history", empty, ASYNC), 0.9, 0.97)
    for case, text in (
        ("1,000,000 older rows of 50 other topics", "time per job with a million rows of other topics ÷ without"),
        ("1,000,000 future rows", "time per job with a million future rows ÷ without"),
    ):
        # Inverted, because the time per job is the reciprocal of the rate.
        yield Goal(
            text,
            Measurement("backlog", empty, ASYNC),
            Measurement("backlog", case, ASYNC),
            3,
            1.5,
            lower_is_better=True,
        )
    held, none = Measurement("snapshot", "a held snapshot", ASYNC), Measurement("snapshot", "no snapshot", ASYNC)
    yield Goal("drain of 300,000 jobs under a held snapshot ÷ none held", held, none, 0.8, 0.95)


def _resource_goals() -> Iterator[Goal]:
    wal = Measurement("wal", "enqueued in bulk, 200 slots", ASYNC, "total B/job")
    yield Goal("WAL per job, enqueued and run", wal, None, 1_600, 1_250, lower_is_better=True, unit=" B")
    growth = Measurement("memory", "1,000,000 jobs", ASYNC, "growth MB")
    yield Goal(
        "memory: growth from the 100,000th job to the millionth", growth, None, 10, 10, lower_is_better=True, unit=" MB"
    )
    total = Measurement("memory", "1,000,000 jobs", ASYNC, "MB after 1,000,000 jobs")
    yield Goal("memory after a million jobs", total, None, goal=150, lower_is_better=True, unit=" MB")


EVERYDAY_GOALS: Final = tuple(_everyday_goals())
WORKER_GOALS: Final = tuple(_worker_goals())
GOALS: Final[Sequence[Goal]] = (
    *EVERYDAY_GOALS,
    *WORKER_GOALS,
    *_drain_goals(),
    *_enqueue_goals(),
    *_pickup_goals(),
    *_large_table_goals(),
    *_resource_goals(),
)
