"""A long run at a constant rate, which shows whether table size, latency and memory level off. Linux only.

The worker appends the start time of each job to a file. Shared memory would count towards its resident set size.
"""

from __future__ import annotations

import os
import struct
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import mean, median, quantiles
from typing import Any, Final, NamedTuple

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.benchmark.command import URL_VARIABLE, run_worker
from tests.benchmark.processes import resident_mb
from tests.benchmark.report import format_row
from tests.benchmark.server import Database
from tests.benchmark.tasks import TOPIC

WORKERS: Final = 100
JOBS_PER_TRANSACTION: Final = 50
SAMPLE_INTERVAL: Final = 10.0
MIN_SAMPLES: Final = 4
MAX_STEAL_PERCENT: Final = 1.0
STARTS_VARIABLE: Final = "BROOQ_BENCH_STARTS"
_START: Final = struct.Struct("qd")  # the number of the job's transaction, and the monotonic time
# From the statistics, because counting the rows would delay jobs.
_TABLE_SIZES: Final = """
    SELECT n_tup_ins - n_tup_del, pg_table_size(relid), pg_indexes_size(relid)
    FROM pg_stat_user_tables WHERE relname = 'job'"""


class Sample(NamedTuple):
    """The state after *seconds*. Rates and latencies cover the time since the previous sample."""

    seconds: float
    enqueued_per_s: float
    started_per_s: float
    rows: int
    table_mb: float
    index_mb: float
    worker_mb: float
    p50_ms: float | None = None
    p99_ms: float | None = None
    steal_percent: float = 0.0
    """The share of CPU time that the hypervisor gave to other virtual machines."""

    @property
    def undisturbed_p99_ms(self) -> float | None:
        return self.p99_ms if self.steal_percent < MAX_STEAL_PERCENT else None


class Trend(NamedTuple):
    """A row of the summary.

    It is level if the last quarter exceeds the highest earlier one by at most the fraction *tolerance*. The third
    quarter alone would not do, because the table shrinks and grows with each vacuum.
    """

    label: str
    field: str
    aggregate: Callable[[Sequence[float]], float]
    digits: int = 0
    tolerance: float | None = None


# Something that grows steadily from zero gains 33% in the last quarter.
TRENDS: Final = (
    Trend("jobs enqueued per second", "enqueued_per_s", mean),
    Trend("jobs started per second", "started_per_s", mean),
    Trend("rows, peak", "rows", max, 0, 0.1),
    Trend("table, peak MB", "table_mb", max, 0, 0.1),
    Trend("indexes, peak MB", "index_mb", max, 0, 0.1),
    Trend("pickup p50, median ms", "p50_ms", median, 1, 0.25),
    Trend("pickup p99, median ms", "p99_ms", median, 1, 0.25),
    Trend("CPU steal, mean %", "steal_percent", mean, 1),
    Trend(f"pickup p99 with steal under {MAX_STEAL_PERCENT:g}%, median ms", "undisturbed_p99_ms", median, 1, 0.25),
    Trend("worker memory, peak MB", "worker_mb", max, 1, 0.02),
)


def create_queue() -> brooq.Queue:
    """The queue factory of the worker process."""
    queue = brooq.Queue(create_engine(os.environ[URL_VARIABLE]), brooq.Config.from_env())
    starts = Path(os.environ[STARTS_VARIABLE]).open("ab", buffering=_START.size * JOBS_PER_TRANSACTION)  # noqa: SIM115

    @queue.handler(TOPIC)
    async def record_start(claim: brooq.Claim) -> None:
        starts.write(_START.pack(claim.payload["n"], time.monotonic()))

    return queue


def run(database: Database, seconds: float, rate: int, ttl: str) -> Generator[Sample, None, None]:
    """Enqueue and run *rate* jobs per second for *seconds*, keeping finished jobs for *ttl*, and yield samples."""
    settings = {"QUEUE_WORKERS": str(WORKERS), "QUEUE_PREFETCH": "0", "QUEUE_RETENTION_TTL": ttl}
    sample_count = max(round(seconds / SAMPLE_INTERVAL), MIN_SAMPLES)
    committed_at: list[float] = []
    stopping = threading.Event()
    with (
        tempfile.NamedTemporaryFile(prefix="brooq-bench-") as starts,
        run_worker(f"{__name__}:create_queue", database, **settings, **{STARTS_VARIABLE: starts.name}) as worker,
        ThreadPoolExecutor(1) as executor,
    ):
        producer = executor.submit(produce, database.url, rate, JOBS_PER_TRANSACTION, committed_at, stopping)
        started = previous_time = time.monotonic()
        previous_commits, previous_steal = 0, _steal_seconds()
        try:
            for number in range(1, sample_count + 1):
                time.sleep(max(0.0, started + seconds * number / sample_count - time.monotonic()))
                if producer.done():
                    producer.result()
                now, commits, steal = time.monotonic(), len(committed_at), _steal_seconds()
                latencies = [(start - committed_at[n]) * 1000 for n, start in _START.iter_unpack(starts.read())]
                rows, table_bytes, index_bytes = database.connection.execute(_TABLE_SIZES).fetchall()[0]
                yield Sample(
                    round(now - started, 1),
                    round((commits - previous_commits) * JOBS_PER_TRANSACTION / (now - previous_time)),
                    round(len(latencies) / (now - previous_time)),
                    rows,
                    round(table_bytes / 2**20, 1),
                    round(index_bytes / 2**20, 1),
                    round(resident_mb(worker.pid), 1),
                    *_percentiles(latencies),
                    round(100 * (steal - previous_steal) / (now - previous_time), 1),
                )
                previous_time, previous_commits, previous_steal = now, commits, steal
        finally:
            stopping.set()


def load_samples(document: Mapping[str, Any]) -> list[Sample]:
    return [Sample(*values) for values in document["samples"]]


def format_summary(samples: Sequence[Sample]) -> Iterator[str]:
    """Yield the lines of a table that compares the quarters of a run."""
    if len(samples) < MIN_SAMPLES:
        return
    quarters = [samples[len(samples) * index // 4 : len(samples) * (index + 1) // 4] for index in range(4)]
    yield format_row(["", *(f"to minute {quarter[-1].seconds / 60:.3g}" for quarter in quarters), "last quarter"])
    yield "|---|--:|--:|--:|--:|---|"
    for trend in TRENDS:
        values = [_aggregate(trend, quarter) for quarter in quarters]
        cells = ["-" if value is None else f"{value:,.{trend.digits}f}" for value in values]
        highest = max((value for value in values[:3] if value is not None), default=None)
        yield format_row([trend.label, *cells, _verdict(trend, highest, values[3])])


def _aggregate(trend: Trend, samples: Sequence[Sample]) -> float | None:
    values = [value for sample in samples if (value := getattr(sample, trend.field)) is not None]
    return trend.aggregate(values) if values else None


def _verdict(trend: Trend, before: float | None, after: float | None) -> str:
    if trend.tolerance is None or not before or after is None:
        return ""
    growth = after / before - 1
    return f"{'level' if growth <= trend.tolerance else '**growing**'} ({growth:+z.0%})"


def _percentiles(latencies: Sequence[float]) -> tuple[float | None, float | None]:
    if len(latencies) < 2:
        return None, None
    percentiles = quantiles(latencies, n=100, method="inclusive")
    return round(percentiles[49], 2), round(percentiles[98], 2)


def _steal_seconds() -> float:
    """Return the steal time since boot, averaged over the CPUs."""
    return int(Path("/proc/stat").read_text().split()[8]) / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)


def produce(url: str, rate: int, size: int, committed_at: list[float], stopping: threading.Event) -> None:
    """Enqueue *rate* jobs per second in transactions of *size*, and append the time of each commit."""
    engine = create_engine(url)
    started = time.monotonic()
    try:
        while not stopping.wait(started + len(committed_at) * size / rate - time.monotonic()):
            jobs = [brooq.Job(TOPIC, {"n": len(committed_at)}) for _ in range(size)]
            with Session(engine) as session:
                brooq.enqueue_many(session, jobs)
                committed_at.append(time.monotonic())  # provisional: a job can start before commit() returns
                session.commit()
                committed_at[-1] = time.monotonic()
    finally:
        engine.dispose()
