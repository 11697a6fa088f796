"""Percentiles of the run time and the waiting time."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.admin import durations
from sqlalchemy_brooq.admin.durations import Durations, Percentiles
from sqlalchemy_brooq.admin.jobs import QueryTimeout, fetch_rows
from tests.support.catalogs import run_sql
from tests.support.queues import transactions_on

pytestmark = pytest.mark.extended


def insert_finished(engine: Engine, ago: str, run: str, count: int = 1, topic: str = "t", state: str = "done") -> None:
    """Insert jobs that waited twice as long as they ran. *run* is in seconds, and may use the job's number ``n``."""
    run_sql(
        engine,
        "INSERT INTO job (topic, state, updated_at, claimed_at, available_at)"
        f" SELECT '{topic}', '{state}', ended, ended - run, ended - 3 * run FROM generate_series(0, {count - 1}) AS n,"
        f" LATERAL (SELECT now() - interval '{ago}' AS ended, ({run}) * interval '1 s' AS run) AS times",
    )


def get_durations(engine: Engine) -> Durations:
    return durations.topic_durations(transactions_on(engine), "t", timedelta(days=1), 4, timeout=timedelta(seconds=30))


def test_percentiles_in_total_and_over_time(engine: Engine) -> None:
    assert get_durations(engine).total == Percentiles()
    insert_finished(engine, "12 h", "0.5", state="dead")
    insert_finished(engine, "0 s", "n", count=101)
    insert_finished(engine, "0 s", "999", topic="other")
    insert_finished(engine, "0 s", "999", state="canceled")
    insert_finished(engine, "25 h", "999")

    result = get_durations(engine)

    assert [bucket for bucket in result.buckets if bucket.jobs] == [
        Percentiles(1, 0.5, 0.5, 1, 1),
        Percentiles(101, 50, 95, 100, 190),
    ]
    assert (result.total.jobs, result.total.run_p50_seconds, result.sample_size) == (102, 49.5, None)


def test_timeout_falls_back_to_a_smaller_sample(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    def time_out_once(*_: Any) -> None:
        monkeypatch.setattr(durations, "fetch_rows", fetch_rows)
        raise QueryTimeout

    monkeypatch.setattr(durations, "fetch_rows", time_out_once)
    monkeypatch.setattr(durations, "MAX_JOBS_READ_AFTER_TIMEOUT", 8)
    insert_finished(engine, "0 s", "1", count=9)

    assert get_durations(engine).sample_size == 2
