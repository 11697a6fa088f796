"""How long the jobs of a topic ran and waited.

The fields of the dataclasses are public: the HTTP API returns them as JSON.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy_brooq.admin.jobs import QueryTimeout, fetch_rows
from sqlalchemy_brooq.admin.stats import bucket_starts
from sqlalchemy_brooq.db.connection import Transactions
from sqlalchemy_brooq.db.sql import durations as durations_sql

MAX_JOBS_READ: Final = 100_000
"""How many finished jobs, of all topics, are read for one period."""
MAX_JOBS_READ_AFTER_TIMEOUT: Final = 10_000


@dataclass(frozen=True, slots=True)
class Percentiles:
    """The p50 and p95 of the last attempts of done and dead `jobs`. They are null if there is no such job.

    A job waits from the time at which it is ready until it is claimed, and then runs until it has finished.
    """

    jobs: int = 0
    run_p50_seconds: float | None = None
    run_p95_seconds: float | None = None
    wait_p50_seconds: float | None = None
    wait_p95_seconds: float | None = None


@dataclass(frozen=True, slots=True)
class Durations:
    """The percentiles of a topic in a whole period, and in each of its buckets. The last bucket is the current one."""

    total: Percentiles
    width_seconds: float
    bucket_starts: list[datetime]
    buckets: list[Percentiles]
    sample_size: int | None
    """If too many jobs have finished, only this many of each bucket were read: the latest ones, of all topics."""


def topic_durations(
    transactions: Transactions, topic: str, period: timedelta, buckets: int, *, timeout: timedelta
) -> Durations:
    """Return the percentiles of the jobs of *topic* that finished within the last *period*."""
    width = period / buckets
    starts = bucket_starts(transactions, width, buckets, timeout)

    def read_up_to(limit: int) -> Durations:
        ((finished,),) = fetch_rows(transactions, durations_sql.count_finished(starts[0], limit + 1), timeout)
        # Limit each bucket separately. One limit for the whole period would leave the earlier buckets empty.
        sample_size = limit // buckets if finished > limit else None
        statement = durations_sql.percentiles(topic, starts[0], width, buckets, sample_size or limit)
        found = {row.bucket: _to_percentiles(row) for row in fetch_rows(transactions, statement, timeout)}
        by_bucket = [found.get(index, Percentiles()) for index in range(buckets)]
        return Durations(found[None], width.total_seconds(), starts, by_bucket, sample_size)

    try:
        return read_up_to(MAX_JOBS_READ)
    except QueryTimeout:
        return read_up_to(MAX_JOBS_READ_AFTER_TIMEOUT)


def _to_percentiles(row: Any) -> Percentiles:
    run, wait = ([round(seconds, 5) for seconds in pair] if pair else [None, None] for pair in (row.run, row.wait))
    return Percentiles(row.jobs, run[0], run[1], wait[0], wait[1])
