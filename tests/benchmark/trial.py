"""The building blocks of the scenarios: timing a drain, an enqueue or the pickup of jobs."""

from __future__ import annotations

import json
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import quantiles
from typing import Any, Final

from tests.benchmark.child import Child, run_task, spawn
from tests.benchmark.contestants import Contestant, JobKind
from tests.benchmark.server import Database, Server
from tests.benchmark.tasks import JOBS_PER_BATCH, EnqueueBulk, EnqueueSingle, Progress, RunWorker

DRAIN_POLL_INTERVAL: Final = 0.002
#: A drain that takes longer is cut short, and its rate is computed from the jobs started so far.
DRAIN_TIMEOUT: Final = 60.0
WAIT_TIMEOUT: Final = 30.0
#: Seconds for a connected worker to finish starting up.
WARMUP_SECONDS: Final = 1.0
MIN_WORKER_CONNECTIONS: Final = 2
CLAIM_STATEMENT: Final = re.compile(r"\bclaimed AS\s")
WORK_STATEMENT: Final = re.compile(r"\A(?!BEGIN|COMMIT|ROLLBACK|SAVEPOINT|RELEASE|SET\b|SELECT set_config\()")
"""Matches all statements except transaction control and settings."""

Metrics = dict[str, float]


@dataclass(frozen=True)
class Trial:
    """One measurement of one contestant."""

    server: Server
    contestant: Contestant
    scale: float

    def scaled(self, count: float, *, minimum: int = 20) -> int:
        return max(round(count * self.scale), minimum)

    @contextmanager
    def database(self, jobs: Mapping[JobKind, int] | None = None, *, insert: int = 0) -> Iterator[Database]:
        """Create a vacuumed database from a template with *jobs*, plus *insert* newly inserted ready jobs."""
        with self.server.database(self.contestant, jobs) as database:
            if insert:
                database.execute(self.contestant.insert_sql(insert))
            database.vacuum_and_checkpoint()
            yield database

    def enqueue(self, database: Database, task: EnqueueSingle | EnqueueBulk) -> Metrics:
        wal_before = database.wal_bytes()
        timings = run_task(self.contestant, task)
        return {
            "jobs/s": task.count / timings["seconds"],
            "jobs/s with construction": task.count / (timings["seconds"] + timings.get("building", 0.0)),
            "WAL B/job": (database.wal_bytes() - wal_before) / task.count,
        }

    def drain(self, database: Database, count: int, slots: int | None, processes: int = 1, **options: Any) -> Metrics:
        """Run the *count* ready jobs in *database*. The *options* are passed to `RunWorker`."""
        with temporary_progress(count) as progress:
            task = RunWorker(database.url, progress.path, count, slots, **options)
            with spawn(self.contestant, task, processes) as workers:
                wal_before = database.wal_bytes()
                for worker in workers:
                    worker.start()
                rate = self.wait_for_drain(database, progress, workers)
                return {"jobs/s": rate, "WAL B/job": (database.wal_bytes() - wal_before) / progress.started_count()}

    def wait_for_drain(self, database: Database, progress: Progress, workers: Sequence[Child]) -> float:
        """Return the jobs per second, from the start of the first job until the last one is settled."""
        deadline = time.monotonic() + DRAIN_TIMEOUT
        while not progress.all_started() and time.monotonic() < deadline:
            for worker in workers:
                worker.check()
            time.sleep(DRAIN_POLL_INTERVAL)
        while database.has_rows(self.contestant.unsettled_sql) and time.monotonic() < deadline:
            time.sleep(DRAIN_POLL_INTERVAL)
        elapsed = time.monotonic() - progress.first_started_at
        if not (count := progress.started_count()):
            raise TimeoutError(f"no job started within {DRAIN_TIMEOUT:g} s")
        return count / elapsed

    def pickup(
        self,
        count: int,
        interval: float,
        slots: int | None = None,
        processes: int = 1,
        batched: bool = False,
        queues: int = 1,
        discard: int = 0,
    ) -> Metrics:
        """Measure the latency from the producer's commit to the start of the handler.

        With several worker *processes*, each of which runs *queues* workers, also count their statements.
        If *batched*, each of the *count* transactions enqueues `JOBS_PER_BATCH` jobs. The percentiles leave out the
        first *discard* jobs, which measure the workers' cold start.
        """
        size = JOBS_PER_BATCH if batched else 1
        with (
            self.server.database(self.contestant) as database,
            temporary_progress(count) as committed,
            temporary_progress(count * size) as started,
        ):
            if processes > 1:
                database.enable_statement_count()
            worker_task = RunWorker(database.url, started.path, count * size, slots, timed=True, queues=queues)
            producer_task = EnqueueSingle(
                database.url, count, "batch" if batched else "enqueue", interval, committed.path
            )
            with spawn(self.contestant, worker_task, processes) as (worker, *others):
                for other in others:
                    other.start()
                warm_up(worker, database, 1 + (processes * queues - 1) * MIN_WORKER_CONNECTIONS)
                with spawn(self.contestant, producer_task) as (producer,):
                    claims_before, statements_before = _count_statements(database)
                    producer.start()
                    seconds = json.loads(producer.read_line())["seconds"]
                    _wait_until(started.all_started, worker, "all jobs to start")
                    claims, statements = _count_statements(database)
            commits = committed.timestamps()
            latencies = [(start - commits[n // size]) * 1000 for n, start in enumerate(started.timestamps())]
        return {
            **percentiles(latencies[discard:]),
            "max ms": max(latencies),
            "enqueued/s": len(latencies) / seconds,
            "claims/job": (claims - claims_before) / len(latencies),
            "statements/job": (statements - statements_before) / len(latencies),
        }


def percentiles(latencies: Sequence[float]) -> Metrics:
    cuts = quantiles(latencies, n=100, method="inclusive")
    return {f"p{percent} ms": cuts[percent - 1] for percent in (50, 95, 99)}


def _count_statements(database: Database) -> tuple[float, float]:
    return database.statement_count(CLAIM_STATEMENT), database.statement_count(WORK_STATEMENT)


@contextmanager
def temporary_progress(count: int) -> Iterator[Progress]:
    with tempfile.NamedTemporaryFile(prefix="brooq-bench-") as file, Progress(file.name, count) as progress:
        yield progress


def warm_up(worker: Child, database: Database, connections: int = 1) -> None:
    """Start *worker* and wait until it is connected and idle."""
    worker.start()
    _wait_until(lambda: database.session_count() >= connections, worker, "the worker to connect")
    time.sleep(WARMUP_SECONDS)


def _wait_until(condition: Callable[[], bool], worker: Child, description: str) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT
    while not condition():
        worker.check()
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {WAIT_TIMEOUT:g} s waiting for {description}")
        time.sleep(0.02)
