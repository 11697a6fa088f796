"""A steady stream of jobs while another transaction holds a snapshot, so that dead rows pile up in the indexes.

Beside the stream, a *late* job is enqueued again and again in a transaction that stays open for a few seconds. By the
time it commits, the worker has claimed later jobs, so it is only found by a search from the start of the index.
"""

from __future__ import annotations

import os
import struct
import tempfile
import threading
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from statistics import median
from typing import Final

from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.benchmark.command import URL_VARIABLE, run_worker
from tests.benchmark.features import Figure
from tests.benchmark.server import Database
from tests.benchmark.soak import STARTS_VARIABLE, WORKERS, produce
from tests.benchmark.tasks import TOPIC
from tests.benchmark.trial import percentiles

JOBS_PER_TRANSACTION: Final = 20
LATE_SECONDS: Final = 3.0
"""How long the transaction of a late job stays open."""
MAX_LATE_DELAY: Final = 30.0
MAX_P50_MS: Final = 100
MIN_SHARE_COMPLETED: Final = 0.98
TASKS_VARIABLE: Final = "BROOQ_BENCH_TASKS"

_START: Final = struct.Struct("?qd")  # whether the job is late, the number of its transaction, and the monotonic time
# The IDs ascend, as those of real jobs do.
_PAST_JOBS: Final = f"""
    INSERT INTO job (id, topic, payload, state, available_at, created_at, claimed_at, locked_by, locked_until)
    SELECT ('{{prefix}}' || lpad(to_hex(n), 30, '0'))::uuid, '{TOPIC}', '{{{{}}}}', '{{state}}', at, at, {{lease}}
    FROM (SELECT n, now() - ({{count}} - n) * interval '1 s' / {{rate}} AS at
          FROM generate_series(1, {{count}}) n) past"""
_COMPLETED: Final = "SELECT count(*) FROM job WHERE state = 'done' AND updated_at > %s AND updated_at <= %s"


@dataclass
class Period:
    """What happened in *seconds* of a run."""

    seconds: float = 0.0
    enqueued: int = 0
    completed: int = 0
    pickup_ms: list[float] = field(default_factory=list)
    late_delays: list[float] = field(default_factory=list)
    """The seconds from commit to start of the late jobs that started."""
    late_waiting: float = 0.0
    """For how many seconds the oldest late job that had not started by the end had been waiting."""

    def __str__(self) -> str:
        pickup = percentiles(self.pickup_ms) if len(self.pickup_ms) > 1 else {}
        facts = [
            f"{self.enqueued / self.seconds:4.0f} enqueued/s",
            f"{self.completed / self.seconds:4.0f} completed/s",
            *(f"{name[:3]} {pickup[name]:7,.1f} ms" for name in ("p50 ms", "p95 ms") if pickup),
        ]
        if self.late_delays:
            facts.append(f"late jobs started after up to {max(self.late_delays):.2f} s")
        if self.late_waiting:
            facts.append(f"a late job has been waiting for {self.late_waiting:.2f} s")
        return ", ".join(facts)


def create_queue() -> brooq.Queue:
    """The queue factory of the worker process."""
    queue = brooq.Queue(create_engine(os.environ[URL_VARIABLE]), brooq.Config.from_env())
    starts = Path(os.environ[STARTS_VARIABLE]).open("ab", buffering=0)  # noqa: SIM115

    async def record_start(n: int, is_late: bool = False) -> None:
        starts.write(_START.pack(is_late, n, time.monotonic()))

    for topic in [TOPIC, *(f"idle.{number}" for number in range(1, int(os.environ[TASKS_VARIABLE])))]:
        queue.task(topic)(record_start)
    return queue


def add_dead_rows(database: Database, count: int, rate: int) -> None:
    """Leave the dead rows of *count* jobs: one that was ready and one that was leased. A snapshot must be held."""

    def insert_and_delete(prefix: str, state: str, lease: str) -> None:
        with database.connect() as connection:
            connection.execute(_PAST_JOBS.format(prefix=prefix, state=state, lease=lease, count=count, rate=rate))
            connection.execute("DELETE FROM job WHERE state = %s", [state])

    versions = [("00", "pending", "NULL, NULL, NULL"), ("01", "processing", "at, 'past', at + interval '2 min'")]
    with ThreadPoolExecutor(len(versions)) as executor:
        list(executor.map(lambda version: insert_and_delete(*version), versions))
    database.vacuum_and_checkpoint()  # removes nothing, but sets the hint bits, as autovacuum would have


def run(database: Database, seconds: float, interval: float, rate: int, tasks: int) -> Generator[Period, None, None]:
    """Enqueue and run *rate* jobs per second for *seconds*, and yield what happened in each *interval*."""
    settings = {"QUEUE_WORKERS": str(WORKERS), TASKS_VARIABLE: str(tasks)}
    committed_at: list[float] = []
    late_committed_at: dict[int, float] = {}  # until the job starts
    stopping = threading.Event()
    database.execute("SET enable_seqscan = off")
    with (
        tempfile.NamedTemporaryFile(prefix="brooq-bench-") as starts,
        run_worker(f"{__name__}:create_queue", database, **settings, **{STARTS_VARIABLE: starts.name}),
        ThreadPoolExecutor(2) as executor,
    ):
        producers = [
            executor.submit(produce, database.url, rate, JOBS_PER_TRANSACTION, committed_at, stopping),
            executor.submit(_produce_late_jobs, database.url, late_committed_at, stopping),
        ]
        started, since, previous_commits = time.monotonic(), _database_time(database), 0
        try:
            for number in range(1, max(round(seconds / interval), 1) + 1):
                time.sleep(max(0.0, started + number * interval - time.monotonic()))
                for producer in producers:
                    if producer.done():
                        producer.result()
                until, commits = _database_time(database), len(committed_at)
                period = Period((until - since).total_seconds(), (commits - previous_commits) * JOBS_PER_TRANSACTION)
                for is_late, n, started_at in _START.iter_unpack(starts.read()):
                    if not is_late:
                        period.pickup_ms.append((started_at - committed_at[n]) * 1000)
                    elif n in late_committed_at:
                        period.late_delays.append(started_at - late_committed_at.pop(n))
                now = time.monotonic()
                period.late_waiting = now - min([now, *late_committed_at.values()])
                [(period.completed,)] = database.connection.execute(_COMPLETED, [since, until], prepare=False)
                yield period
                since, previous_commits = until, commits
        finally:
            stopping.set()


def summarize(periods: Sequence[Period], rate: int) -> Iterator[Figure]:
    """Yield the figures of a whole run."""
    seconds = sum(period.seconds for period in periods)
    yield Figure("jobs enqueued per second", sum(period.enqueued for period in periods) / seconds)
    completed = sum(period.completed for period in periods)
    yield Figure("jobs completed per second", completed / seconds, at_least=rate * MIN_SHARE_COMPLETED)
    if len(latencies := _join(period.pickup_ms for period in periods)) > 1:
        pickup = percentiles(latencies)
        yield Figure("pickup p50, ms", pickup["p50 ms"], at_most=MAX_P50_MS)
        yield Figure("pickup p95, ms", pickup["p95 ms"])
    delays = _join(period.late_delays for period in periods)
    yield Figure("late jobs that started", len(delays), at_least=1)
    if delays:
        yield Figure("delay of a late job, median, s", median(delays))
    longest = max([*delays, periods[-1].late_waiting])
    yield Figure("delay of a late job, longest, including those that wait, s", longest, at_most=MAX_LATE_DELAY)


def _join(lists: Iterable[list[float]]) -> list[float]:
    return [value for values in lists for value in values]


def _database_time(database: Database) -> datetime:
    now: datetime = database.connection.execute("SELECT now()").fetchall()[0][0]
    return now


def _produce_late_jobs(url: str, committed_at: dict[int, float], stopping: threading.Event) -> None:
    with create_engine(url, poolclass=NullPool).connect() as connection, Session(connection) as session:
        number = 0
        while not stopping.is_set():
            session.add(brooq.Job(TOPIC, {"n": number, "is_late": True}))
            session.flush()
            stopping.wait(LATE_SECONDS)
            committed_at[number] = time.monotonic()
            session.commit()
            number += 1
