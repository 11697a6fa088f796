"""The scenarios. Each is a function that takes one measurement; at scale 1, that lasts a few seconds on two cores."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.benchmark import comparison, orm
from tests.benchmark.applications import CONCURRENCY, TASKS
from tests.benchmark.child import Child, spawn
from tests.benchmark.command import resident_mb, run_worker
from tests.benchmark.contestants import JobKind, Kind
from tests.benchmark.server import Database
from tests.benchmark.tasks import JOBS_PER_BATCH, TOPIC, EnqueueBulk, EnqueueSingle, EntryPoint, Progress, RunWorker
from tests.benchmark.trial import MIN_WORKER_CONNECTIONS, WORK_STATEMENT, Metrics, Trial, temporary_progress, warm_up

SCENARIOS: Final[dict[str, Scenario]] = {}

Measure = Callable[..., Metrics]


class Case:
    """A row of a scenario's table. *arguments* are passed to its function; *peers* includes the other queues."""

    def __init__(self, name: str, *, peers: bool = True, **arguments: Any) -> None:
        self.name = name
        self.peers = peers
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
        relative: Whether to show each case as a ratio to the first one.
    """

    measure: Measure
    title: str
    kinds: set[Kind]
    metrics: Mapping[str, int]
    cases: Sequence[Case]
    relative: bool = False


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
    cases=[Case("default settings", concurrent=False), Case(f"{CONCURRENCY} at a time", concurrent=True)],
)
def application(trial: Trial, concurrent: bool) -> Metrics:
    return comparison.measure(trial, concurrent=concurrent)


@scenario(
    "Drain of a backlog, with the best settings for each queue",
    kinds={"async", "threads", "loop", "peer"},
    metrics={"jobs/s": 0, "WAL B/job": 0, "jobs": 0},
    cases=[Case("1 process", processes=1), Case("2 processes", processes=2)],
)
def queues(trial: Trial, processes: int) -> Metrics:
    count = trial.scaled(trial.contestant.rates.drain * 2)
    with trial.database({"ready": count}) as database:
        return {**trial.drain(database, count, slots=1_000, processes=processes), "jobs": count}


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
    "Drain of a backlog",
    kinds={"async", "threads", "loop"},
    metrics={"jobs/s": 0, "WAL B/job": 0},
    cases=[
        Case(f"{slots:,} {'slot' if slots == 1 else 'slots'}, {label}", count=count, slots=slots, processes=processes)
        for processes, label in [(1, "1 process"), (2, "2 processes")]
        for slots, count in [(1, 5_000), (10, 30_000), (200, 120_000), (1_000, 150_000)]
    ],
)
def drain(trial: Trial, count: int, slots: int, processes: int) -> Metrics:
    count = trial.scaled(count * processes)
    with trial.database(insert=count) as database:
        return trial.drain(database, count, slots, processes)


@scenario(
    "Pickup by an idle worker, default settings",
    kinds={"async", "threads", "loop", "peer"},
    metrics={"p50 ms": 2, "p99 ms": 2, "max ms": 2},
    cases=[Case("10 jobs/s", count=150, interval=0.1), Case("1 job every 1.7 s", count=12, interval=1.7, peers=False)],
)
def pickup(trial: Trial, count: int, interval: float) -> Metrics:
    return trial.pickup(trial.scaled(count, minimum=5), interval)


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
    cases=[Case("without keys", keyed=False), Case("each with a key", keyed=True, peers=False)],
    relative=True,
)
def bulk(trial: Trial, keyed: bool) -> Metrics:
    count = trial.scaled(min(200_000, trial.contestant.rates.bulk * 1.2))
    with trial.database() as database:
        return trial.enqueue(database, EnqueueBulk(database.url, count, keyed))


@scenario(
    "Single enqueue",
    kinds={"async", "loop", "peer"},
    metrics={"jobs/s": 0, "WAL B/job": 0},
    cases=[Case("queue.enqueue"), Case("session.add, commit", entry_point="session", peers=False)],
)
def single(trial: Trial, entry_point: EntryPoint = "enqueue") -> Metrics:
    count = trial.scaled(trial.contestant.rates.single * 1.5)
    with trial.database() as database:
        return trial.enqueue(database, EnqueueSingle(database.url, count, entry_point))


@scenario(
    "I/O-bound handlers, 100 at a time in one process",
    kinds={"async", "threads", "peer"},
    metrics={"jobs/s": 0, "efficiency": 2},
    cases=[Case("5 ms", seconds=0.005, count=25_000), Case("100 ms", seconds=0.1, count=2_000)],
)
def handlers(trial: Trial, seconds: float, count: int, slots: int = 100) -> Metrics:
    count = trial.scaled(min(count, trial.contestant.rates.drain * 2))
    with trial.database({"ready": count}) as database:
        rate = trial.drain(database, count, slots, seconds=seconds)["jobs/s"]
    return {"jobs/s": rate, "efficiency": rate * seconds / slots}


@scenario(
    "Failures, retried after 0.1 s",
    kinds={"async", "threads"},
    metrics={"jobs/s": 0, "WAL B/job": 0},
    cases=[Case("no failures", fail_every=0), Case("10 % fail once", fail_every=10)],
    relative=True,
)
def retries(trial: Trial, fail_every: int) -> Metrics:
    count = trial.scaled(100_000)
    with trial.database({"ready": count}) as database:
        return trial.drain(database, count, slots=200, fail_every=fail_every)


@scenario(
    "Slow commits",
    kinds={"async", "loop", "peer"},
    metrics={"jobs/s": 0, "enqueued/s": 0, "commit ms": 2},
    cases=[Case("no delay", delay_ms=0), Case("1 ms delay", delay_ms=1), Case("5 ms delay", delay_ms=5)],
    relative=True,
)
def commits(trial: Trial, delay_ms: int) -> Metrics:
    """Simulate network storage or a synchronous replica by sleeping before every WAL flush."""
    count = trial.scaled(trial.contestant.rates.drain)
    with trial.database({"ready": count}) as database:
        database.set("commit_siblings", "0")
        database.set("commit_delay", str(delay_ms * 1000))
        return {
            "commit ms": _median_commit_ms(database),
            "jobs/s": trial.drain(database, count, slots=1_000)["jobs/s"],
            "enqueued/s": trial.enqueue(database, EnqueueSingle(database.url, trial.scaled(200)))["jobs/s"],
        }


@scenario(
    "Chains of three jobs, 100 slots",
    kinds={"async"},
    metrics={"chains/s": 0, "p50 ms": 2, "p99 ms": 2},
    cases=[Case("a backlog"), Case("10 chains/s", interval=0.1)],
)
def chains(trial: Trial, interval: float | None = None) -> Metrics:
    if interval:
        return trial.pickup(trial.scaled(80, minimum=5), interval, slots=100, steps=3)
    count = trial.scaled(2_000)
    with trial.database({"ready": count}) as database:
        return {"chains/s": trial.drain(database, count, slots=100, steps=3)["jobs/s"]}


@scenario(
    "brooq-worker run, 1,000 slots per process",
    kinds={"command"},
    metrics={"jobs/s": 0},
    cases=[Case("--processes 1", processes=1), Case("--processes 2", processes=2)],
    relative=True,
)
def command(trial: Trial, processes: int) -> Metrics:
    count = trial.scaled(120_000)
    with trial.server.database(trial.contestant) as database, temporary_progress(count) as progress:
        task = RunWorker(database.url, progress.path, count, slots=1_000, processes=processes)
        with spawn(trial.contestant, task) as (worker,):
            warm_up(worker, database, processes * MIN_WORKER_CONNECTIONS)
            engine = create_engine(database.url)
            with Session(engine) as session, session.begin():
                session.execute(text(trial.contestant.insert_sql("ready", count - 1)))
                session.execute(text("ANALYZE job"))
                session.add(brooq.Job(TOPIC, {"n": count - 1}))  # this one notifies the workers
            engine.dispose()
            return {"jobs/s": trial.wait_for_drain(database, progress, [worker])}


@scenario(
    "Drain with 1,000,000 finished jobs in the table",
    kinds={"async", "loop"},
    metrics={"jobs/s": 0},
    cases=[Case("an empty table"), Case("1,000,000 terminal rows", other_rows="finished")],
    relative=True,
)
def history(trial: Trial, other_rows: JobKind | None = None) -> Metrics:
    count = trial.scaled(120_000)
    with trial.database({other_rows: trial.scaled(1_000_000)} if other_rows else {}, insert=count) as database:
        return trial.drain(database, count, slots=200)


@scenario(
    "Drain with 1,000,000 unrelated pending jobs in the table",
    kinds={"async"},  # bare SQL has no topics
    metrics={"jobs/s": 0},
    cases=[
        Case("an empty table"),
        Case("1,000,000 older rows of 50 other topics", other_rows="others"),
        Case("1,000,000 future rows", other_rows="future"),
    ],
    relative=True,
)
def backlog(trial: Trial, other_rows: JobKind | None = None) -> Metrics:
    return history(trial, other_rows)


@scenario(
    "Drain of 300,000 jobs under a held snapshot",
    kinds={"async"},  # bare SQL scans the dead rows and would take minutes
    metrics={"jobs/s": 0},
    cases=[Case("no snapshot", held=False), Case("a held snapshot", held=True)],
    relative=True,
)
def snapshot(trial: Trial, held: bool) -> Metrics:
    count = trial.scaled(300_000)
    with trial.database(insert=count) as database, database.hold_snapshot() if held else nullcontext():
        return trial.drain(database, count, slots=200)


@scenario(
    "Write-ahead log",
    kinds={"async", "loop"},
    metrics={"total B/job": 0, "enqueue B/job": 0, "run B/job": 0},
    cases=[Case("enqueued in bulk, 200 slots")],
)
def wal(trial: Trial) -> Metrics:
    """Measure WAL bytes per job, including the full-page images that follow a checkpoint."""
    count = trial.scaled(120_000)
    with trial.database() as database:
        enqueue = trial.enqueue(database, EnqueueBulk(database.url, count))["WAL B/job"]
        database.vacuum_and_checkpoint()
        run = trial.drain(database, count, slots=200)["WAL B/job"]
    return {"total B/job": enqueue + run, "enqueue B/job": enqueue, "run B/job": run}


@scenario(
    "Idle worker, default settings",
    kinds={"command"},
    metrics={"statements/s": 2, "connections": 0, "MB": 1},
    cases=[Case("one topic", factory="plain_queue"), Case("all services", factory="queue_with_all_services")],
)
def idle(trial: Trial, factory: str) -> Metrics:
    """Count statements, and take the median of the open connections, because some are opened only briefly."""
    with trial.server.database(trial.contestant) as database:
        database.enable_statement_count()
        with run_worker(f"tests.benchmark.command:{factory}", database) as worker:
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


@scenario(
    "Memory of a worker with 1,000 slots",
    kinds={"async", "threads"},
    metrics={"growth MB": 1, "MB after 100,000 jobs": 1, "MB after 1,000,000 jobs": 1, "jobs/s": 0},
    cases=[Case("1,000,000 jobs")],
)
def memory(trial: Trial) -> Metrics:
    """Sample the resident set size after a tenth of the jobs and at the end. Linux only."""
    count = trial.scaled(1_000_000)
    samples: list[float] = []

    def sample(progress: Progress, worker: Child) -> None:
        if samples or progress.all_started(first=count // 10):
            samples.append(resident_mb(worker.pid))

    with trial.database({"ready": count}) as database:
        metrics = trial.drain(database, count, slots=1_000, on_poll=sample)
    if samples:
        first, last = samples[0], samples[-1]
        metrics |= {"growth MB": last - first, "MB after 100,000 jobs": first, "MB after 1,000,000 jobs": last}
    return metrics


def _median_commit_ms(database: Database) -> float:
    database.execute("CREATE TABLE bench_probe (n int)")
    durations = []
    with database.connect() as connection:  # database settings apply to new connections only
        for number in range(50):
            started = time.perf_counter()
            connection.execute("INSERT INTO bench_probe VALUES (%s)", [number])
            durations.append(time.perf_counter() - started)
    return median(durations) * 1000
