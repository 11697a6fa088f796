"""Job searches: values out of range, and invalid queries and cursors."""

from __future__ import annotations

import base64
import json
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.admin import jobs
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery
from sqlalchemy_brooq.admin.redact import to_json
from sqlalchemy_brooq.admin.stats import topic_stats
from sqlalchemy_brooq.states import JobState
from tests.support.operations import TIMEOUT, get_job, get_page, list_jobs
from tests.support.queues import transactions_on
from tests.support.rows import insert_jobs

HOUR = timedelta(hours=1)


def test_out_of_range_values_are_readable(engine: Engine) -> None:
    for timestamp in ("'infinity'", "'-infinity'", "'20000-01-01'", "'0044-03-15 BC'"):
        insert_jobs(
            engine,
            "pending",
            available_at=timestamp,
            created_at=timestamp,
            updated_at=timestamp,
            meta="'[1]'",
            payload="'1e400'",
        )

    views = list_jobs(engine, JobQuery(), private=("payload", "key"))
    assert len(views) == 4
    assert len({to_json(job) for job in views}) == 4
    assert get_job(engine, views[0].id, pretty=True).chained_by is None
    (counts,) = topic_stats(transactions_on(engine), timeout=TIMEOUT)
    assert (counts.ready, counts.scheduled) == (2, 2)
    assert counts.oldest_ready_seconds == timedelta(days=3_650_000).total_seconds()


@pytest.mark.parametrize(
    "cursor",
    ["", "é", "bnVsbA", "W1tbW1tb"]
    + [
        base64.urlsafe_b64encode(json.dumps(parts).encode()).decode()
        for parts in ([0, "2026-12-01T00:00:00Z", "x"], [0, "2026-12-01", "0" * 32], [0, 1, 2, 3, 4])
    ],
)
def test_malformed_cursor_is_rejected_without_query(cursor: str) -> None:
    with pytest.raises(InvalidQuery, match="Invalid cursor"):
        jobs.get_page(lambda: pytest.fail("asked"), JobQuery(), after=cursor, limit=1, timeout=TIMEOUT)


def test_cursor_of_other_query_is_rejected(engine: Engine) -> None:
    insert_jobs(engine, "done", count=2)
    cursor = get_page(engine, JobQuery(), limit=1).next

    for other in (JobQuery(topics=("t",)), JobQuery(key="k"), JobQuery(states=frozenset({JobState.PENDING}))):
        with pytest.raises(InvalidQuery, match="belongs to a different query"):
            get_page(engine, other, after=cursor)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"topics": ("\x00",)}, "NUL"),
        ({"key": "\ud800"}, "not UTF-8"),
        ({"payload": (("a..b", ""),)}, "names separated by dots"),
        ({"payload": ((".".join("a" * 33), ""),)}, "at most 16 paths of 32 names"),
        ({"payload": (("a", ""),) * 17}, "at most 16 paths of 32 names"),
        ({"states": {JobState.PENDING}, "ended_since": HOUR}, "finished jobs, got state pending"),
    ],
)
def test_invalid_query_is_rejected(fields: dict[str, Any], reason: str) -> None:
    with pytest.raises(InvalidQuery, match=reason):
        JobQuery(**fields)
