"""The scenarios. Each is a function that takes one measurement; at scale 1, that lasts a few seconds on two cores."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

from sqlalchemy import Engine, create_engine

from tests.benchmark import comparison, orm
from tests.benchmark.applications import CONCURRENCY, ROUND_TRIP_MS, TASKS
from tests.benchmark.command import run_worker
from tests.benchmark.contestants import Kind
from tests.benchmark.processes import resident_mb
from tests.benchmark.tasks import JOBS_PER_BATCH, EnqueueBulk, EnqueueSingle
from tests.benchmark.trial import WORK_STATEMENT, Metrics, Trial

SCENARIOS: Final[dict[str, Scenario]] = {}

Measure = Callable[..., Metrics]


class Case:
    """A row of a scenario's table. *arguments* are passed to its function."""

    def __init__(self, name: str, **arguments: Any) -> None:
        self.name = name
        self.arguments = arguments


@dataclass(frozen=True)
class Scenario:
    """A measurement and its variants.

    Args:
        measure: Called with a `Trial` and the arguments of a case.
        title: The heading of the table.
        kinds: The kinds of contestant that it applies to.
        metrics: The columns of the table and their decimal places. Ratios compare the first one.
        cases: The variants.
    """

    measure: Measure
    title: str
    kinds: set[Kind]
    metrics: Mapping[str, int]
    cases: Sequence[Case]


def scenario(title: str, **fields: Any) -> Callable[[Measure], Measure]:
    """Register a function as the `Scenario` of the same name."""

    def register(function: Measure) -> Measure:
        SCENARIOS[function.__name__] = Scenario(function, title, **fields)
        return function

    return register


@scenario(
    f"An application with {TASKS} tasks, each job with one ORM transaction",
    kinds={"application"},
    metrics={"jobs/s": 0, "CPU ms/job": 2, "in servers": 2, "p50 ms": 1, "p95 ms": 1},
    cases=[
        Case("default settings", concurrent=False),
        Case(f"{CONCURRENCY} at a time", concurrent=True),
        Case(f"{ROUND_TRIP_MS} ms away", concurrent=True, remote=True),
    ],
)
def application(trial: Trial, concurrent: bool, remote: bool = False) -> Metrics:
    return comparison.measure(trial, concurrent=concurrent, remote=remote)


@scenario(
    "Quick jobs beside slow ones, with the waiting time of the quick jobs",
    kinds={"application"},
    metrics={"quick jobs/s": 1, "p50 ms": 1, "p95 ms": 1, "% not started": 0, "slow jobs/s": 1},
    cases=[Case("default settings", advised=False), Case("as advised", advised=True)],
)
def mixed(trial: Trial, advised: bool) -> Metrics:
    return comparison.measure_mix(trial, advised=advised)


@scenario(
    "Drain of a backlog, with the best settings for each queue",
    kinds={"async", "threads", "loop", "peer"},
    metrics={"jobs/s": 0, "WAL B/job": 0, "jobs": 0},
    cases=[Case("1 process")],
)
def queues(trial: Trial) -> Metrics:
    count = trial.scaled(trial.contestant.rates.drain * 2)
    with trial.database({"ready": count}) as database:
        return {**trial.drain(database, count, slots=1_000), "jobs": count}


@scenario(
    "Drain of a backlog, with default settings",
    kinds={"async", "threads", "peer"},
    metrics={"jobs/s": 0},
    cases=[Case("1 process")],
)
def defaults(trial: Trial) -> Metrics:
    count = trial.scaled(min(4_000, trial.contestant.rates.drain / 2))
    with trial.database({"ready": count}) as database:
        return trial.drain(database, count, slots=None)


@scenario(
    "Everyday operations, relative to their baselines",
    kinds={"threads"},
    metrics={"ratio": 2, "jobs/s": 0, "baseline/s": 0},
    cases=[Case(compare.__name__, compare=compare) for compare in (orm.add, orm.transactional)],
)
def everyday(trial: Trial, compare: Callable[[Trial, Engine], tuple[float, float]]) -> Metrics:
    with trial.server.database(trial.contestant) as database:
        engine = create_engine(database.url, pool_size=orm.POOL_SIZE)
        try:
            orm.Base.metadata.create_all(engine)
            rate, baseline = compare(trial, engine)
        finally:
            engine.dispose()
    return {"ratio": rate / baseline, "jobs/s": rate, "baseline/s": baseline}


@scenario(
    "Pickup by an idle worker, default settings",
    kinds={"async", "threads", "loop", "peer"},
    metrics={"p50 ms": 2, "p99 ms": 2, "max ms": 2},
    cases=[Case("10 jobs/s")],
)
def pickup(trial: Trial) -> Metrics:
    return trial.pickup(trial.scaled(150, minimum=5), interval=0.1)


@scenario(
    "Pickup at 1,000 jobs per second",
    kinds={"async", "threads", "loop", "peer"},
    metrics={"p50 ms": 2, "p99 ms": 2, "max ms": 2, "enqueued/s": 0},
    cases=[Case("1,000 jobs/s"), Case("1,000 jobs/s in batches", batched=True)],
)
def flow(trial: Trial, batched: bool = False) -> Metrics:
    """On a slow machine, the producer only reaches the rate with several jobs in each transaction."""
    if batched and not trial.contestant.spec.startswith(("ours:", "peers:pgqueuer")):
        raise NotImplementedError("batches are only measured for brooq and pgqueuer")
    size = JOBS_PER_BATCH if batched else 1
    return trial.pickup(trial.scaled(3_000 // size), interval=0.001 * size, slots=100, batched=batched)


@scenario(
    "Many workers at 30 jobs per second, default settings",
    kinds={"async"},
    metrics={"claims/job": 1, "p50 ms": 2, "p99 ms": 2, "enqueued/s": 0},
    cases=[Case("12 workers", processes=12)],
)
def fleet(trial: Trial, processes: int) -> Metrics:
    return trial.pickup(trial.scaled(240), interval=1 / 30, processes=processes)


@scenario(
    "Bulk enqueue",
    kinds={"async", "loop", "peer", "producer"},
    metrics={"jobs/s": 0, "jobs/s with construction": 0, "WAL B/job": 0},
    cases=[Case("without keys")],
)
def bulk(trial: Trial) -> Metrics:
    count = trial.scaled(min(200_000, trial.contestant.rates.bulk * 1.2))
    with trial.database() as database:
        return trial.enqueue(database, EnqueueBulk(database.url, count))


@scenario(
    "Single enqueue",
    kinds={"async", "loop", "peer"},
    metrics={"jobs/s": 0, "WAL B/job": 0},
    cases=[Case("queue.enqueue")],
)
def single(trial: Trial) -> Metrics:
    count = trial.scaled(trial.contestant.rates.single * 1.5)
    with trial.database() as database:
        return trial.enqueue(database, EnqueueSingle(database.url, count))


@scenario(
    "Idle worker, default settings",
    kinds={"command"},
    metrics={"statements/s": 2, "connections": 0, "MB": 1},
    cases=[Case("all services")],
)
def idle(trial: Trial) -> Metrics:
    """Count statements, and take the median of the open connections, because some are opened only briefly."""
    with trial.server.database(trial.contestant) as database:
        database.enable_statement_count()
        with run_worker("tests.benchmark.command:queue_with_all_services", database) as worker:
            before, started = database.statement_count(WORK_STATEMENT), time.monotonic()
            connections = []
            for _ in range(trial.scaled(15, minimum=1)):
                time.sleep(1)
                connections.append(database.session_count())
            seconds = time.monotonic() - started
            return {
                "statements/s": (database.statement_count(WORK_STATEMENT) - before) / seconds,
                "connections": median(connections),
                "MB": resident_mb(worker.pid),
            }
