"""Percentiles of the run time and the waiting time of finished jobs.

No index has the finished jobs of one topic, so the statements read those of all topics, up to a limit.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

from sqlalchemy import cast, func, literal_column, select, true
from sqlalchemy.sql.expression import ColumnElement
from sqlalchemy.types import Float

from sqlalchemy_brooq.db.sql.common import AnySelect, exact_interval, in_states, state_literal
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import TERMINAL, JobState


def count_finished(start: datetime, limit: int) -> AnySelect:
    """Count up to *limit* jobs of any topic that have finished since *start*."""
    jobs = select(JOB.c.updated_at).where(in_states(TERMINAL), JOB.c.updated_at >= start)
    return select(func.count()).select_from(jobs.order_by(JOB.c.updated_at).limit(limit).subquery())


def percentiles(topic: str, start: datetime, width: timedelta, buckets: int, jobs_per_bucket: int) -> AnySelect:
    """Select (bucket, jobs, run, wait) for each time bucket that has jobs, and a total row whose ``bucket`` is NULL.

    ``run`` and ``wait`` are arrays [p50, p95] in seconds, for the last attempts of done and dead jobs. Only the latest
    *jobs_per_bucket* jobs of a bucket are read.
    """
    numbers = select(func.generate_series(0, buckets - 1).label("bucket")).subquery()
    interval = exact_interval(width)
    bucket_start = cast(start, JOB.c.updated_at.type) + interval.op("*")(numbers.c.bucket)
    in_bucket = JOB.c.updated_at >= bucket_start, JOB.c.updated_at < bucket_start + interval
    latest = select(*JOB.c["topic", "state", "available_at", "claimed_at", "updated_at"])
    latest = latest.where(in_states(TERMINAL), *in_bucket).order_by(JOB.c.updated_at.desc()).limit(jobs_per_bucket)
    jobs = latest.lateral()
    job = jobs.c
    rows = select(
        numbers.c.bucket,
        func.count().label("jobs"),
        _percentiles(job.claimed_at, job.updated_at).label("run"),
        _percentiles(job.available_at, job.claimed_at).label("wait"),
    ).join_from(numbers, jobs, true())
    has_run = job.state != state_literal(JobState.CANCELED), job.claimed_at <= job.updated_at
    return rows.where(job.topic == topic, *has_run).group_by(func.rollup(numbers.c.bucket))


def _percentiles(start: ColumnElement[datetime], end: ColumnElement[datetime]) -> ColumnElement[Any]:
    # Not end - start: plain SQL can write infinite timestamps, which PostgreSQL cannot subtract before version 17.
    seconds = func.date_part("epoch", end, type_=Float) - func.date_part("epoch", start, type_=Float)
    aggregate = func.percentile_cont(literal_column("ARRAY[0.5, 0.95]")).within_group(seconds)
    return aggregate.filter(func.isfinite(start), start <= end)
