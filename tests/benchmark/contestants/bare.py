"""The baseline: psycopg alone, on the same table.

One autocommit statement claims a batch and another settles it. There are no topics, priorities, lease renewals, retries
or cancellation.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from importlib.metadata import version
from typing import Any, Final

import psycopg
from psycopg.types.json import Jsonb

from sqlalchemy_brooq.models import JOB, metadata
from sqlalchemy_brooq.util.uuid7 import new_id
from tests.benchmark.contestants import Contestant, JobTableContestant, Kind, Parent, Rates
from tests.benchmark.contestants.ours import batches
from tests.benchmark.server import conninfo
from tests.benchmark.tasks import TOPIC, EnqueueBulk, EnqueueSingle, Progress, RunWorker

BATCH_SIZE: Final = 100
MAX_BATCH_SIZE: Final = 500
"""Larger batches are no faster."""
POLL_INTERVAL: Final = 1.0
STOP_CHECK_INTERVAL: Final = 0.1

CLAIM: Final = """
    WITH picked AS MATERIALIZED (
        SELECT id FROM job WHERE state IN ('pending', 'failed') AND available_at <= now()
        ORDER BY available_at, id LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED)
    UPDATE job SET state = 'processing', attempts = attempts + 1, locked_by = 'bare', claimed_at = now(),
                   locked_until = now() + interval '2 min', updated_at = now()
    FROM picked WHERE job.id = picked.id RETURNING job.id, job.payload, job.claimed_at"""
SETTLE: Final = """
    UPDATE job SET state = 'done', updated_at = now()
    FROM unnest(%(ids)s::uuid[], %(claimed_at)s::timestamptz[]) AS settled (id, claimed_at)
    WHERE job.id = settled.id AND state = 'processing' AND locked_by = 'bare' AND job.claimed_at = settled.claimed_at"""
INSERT: Final = "INSERT INTO job (id, topic, payload) VALUES (%s, %s, %s::jsonb)"
INSERT_AND_NOTIFY: Final = f"WITH new AS ({INSERT} RETURNING 1) SELECT pg_notify('bench', '') FROM new"


class Bare(JobTableContestant):
    """Claims as many rows at a time as the task has slots."""

    name = "bare SQL"
    kind: Kind = "loop"
    tables = "bare"
    rates = Rates(240_000, 4_700, 40_000)

    def versions(self) -> Mapping[str, str]:
        return {"psycopg": f"{version('psycopg')} ({psycopg.pq.__impl__})"}

    def create_tables(self, url: str) -> None:
        from sqlalchemy import create_engine

        engine = create_engine(url)
        metadata.create_all(engine)
        with engine.begin() as connection:
            for index in JOB.indexes:
                if str(index.name).startswith("job_ready"):
                    index.drop(connection)
            connection.exec_driver_sql(
                "CREATE INDEX job_ready ON job (available_at, id) WHERE state IN ('pending', 'failed')"
            )
        engine.dispose()

    def run_worker(self, task: RunWorker, progress: Progress, parent: Parent) -> None:
        mark = progress.stamp if task.timed else progress.mark
        limit = min(task.slots or BATCH_SIZE, MAX_BATCH_SIZE)
        with connect(task.url) as connection:
            connection.execute("LISTEN bench")
            cursor = connection.cursor(binary=True)
            parent.wait_for_start()
            while not parent.finished.is_set():
                if not _run_batch(cursor, limit, mark):
                    _wait_for_notification(connection, parent)

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        statement = INSERT_AND_NOTIFY if task.interval else INSERT
        with connect(task.url) as connection:
            parent.wait_for_start()
            started = time.perf_counter()
            for number in range(task.count):
                if task.interval:
                    time.sleep(max(0.0, started + number * task.interval - time.perf_counter()))
                connection.execute(statement, [new_id(), TOPIC, json.dumps({"n": number})])
                if progress is not None:
                    progress.stamp(number)
            return {"seconds": time.perf_counter() - started}

    def enqueue_bulk(self, task: EnqueueBulk, parent: Parent) -> dict[str, float]:
        with connect(task.url) as connection:
            parent.wait_for_start()
            started = time.perf_counter()
            for numbers in batches(task.count):
                _copy(connection, numbers)
            return {"seconds": time.perf_counter() - started}


def connect(url: str) -> psycopg.Connection[tuple[Any, ...]]:
    return psycopg.connect(conninfo(url), autocommit=True, prepare_threshold=1)


def _run_batch(cursor: psycopg.Cursor[tuple[Any, ...]], limit: int, mark: Callable[[int], None]) -> bool:
    """Claim, run and settle one batch. Return whether there were any jobs."""
    rows = cursor.execute(CLAIM, {"limit": limit}).fetchall()
    for _, payload, _ in rows:
        mark(payload["n"])
    if rows:
        cursor.execute(SETTLE, {"ids": [row[0] for row in rows], "claimed_at": [row[2] for row in rows]})
    return bool(rows)


def _wait_for_notification(connection: psycopg.Connection[tuple[Any, ...]], parent: Parent) -> None:
    for _ in range(round(POLL_INTERVAL / STOP_CHECK_INTERVAL)):
        if parent.finished.is_set() or [*connection.notifies(timeout=STOP_CHECK_INTERVAL, stop_after=1)]:
            return


def _copy(connection: psycopg.Connection[tuple[Any, ...]], numbers: range) -> None:
    with connection.cursor().copy("COPY job (id, topic, payload) FROM STDIN (FORMAT BINARY)") as copy:
        copy.set_types(["uuid", "text", "jsonb"])
        for number in numbers:
            copy.write_row((new_id(), TOPIC, Jsonb({"n": number})))


def create(_variant: str) -> Contestant:
    return Bare()
