"""Job searches: each filter, stable pages, and invalid queries and cursors."""

from __future__ import annotations

import base64
import json
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, text

from sqlalchemy_brooq.admin import jobs
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery
from sqlalchemy_brooq.admin.redact import to_json
from sqlalchemy_brooq.admin.stats import topic_stats
from sqlalchemy_brooq.states import TERMINAL, JobState
from tests.support.catalogs import run_sql
from tests.support.operations import TIMEOUT, get_job, get_page, list_jobs
from tests.support.queues import transactions_on
from tests.support.rows import insert_jobs

HOUR = timedelta(hours=1)


DEAD = frozenset({JobState.DEAD})
MINUTE = timedelta(minutes=1)


@pytest.mark.extended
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


@pytest.mark.extended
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


def minutes(duration: timedelta | None) -> int | None:
    return None if duration is None else round(duration / timedelta(minutes=1))


def matching_topics(engine: Engine, query: JobQuery) -> str:
    return "".join(sorted(job.topic for job in get_page(engine, query).jobs))


@pytest.mark.extended
@pytest.mark.parametrize("query", [JobQuery(), JobQuery(states=TERMINAL)], ids=["by id", "by end"])
def test_pages_are_stable_under_concurrent_changes(engine: Engine, query: JobQuery) -> None:
    # Many jobs share a finish time, and some have one outside Python's range.
    ids = {
        *insert_jobs(engine, "done", count=20),
        *insert_jobs(engine, "dead", count=20),
        *(
            one
            for end in ("infinity", "-infinity", "20000-01-01", "0044-03-15 BC")
            for one in insert_finished(engine, end)
        ),
    }
    query = JobQuery(query.topics, query.states, ended_since=timedelta(days=36_500) if query.states else None)
    seen = []
    cursor = None
    while True:
        found = get_page(engine, query, limit=7, after=cursor)
        seen += [job.id for job in found.jobs]
        cursor = found.next
        if cursor is None:
            break
        insert_jobs(engine, "done", count=3, updated_at="now()")
        run_sql(engine, f"UPDATE job SET updated_at = now() WHERE state = 'pending' AND id <> '{seen[0]}'")

    assert len(seen) == len(set(seen))
    missing = ids - set(seen)
    assert missing == (set(select_ids(engine, "updated_at < now() - interval '40000 days'")) if query.states else set())


def insert_finished(engine: Engine, timestamp: str) -> list[Any]:
    return insert_jobs(engine, "done", count=3, updated_at=f"'{timestamp}'")


def select_ids(engine: Engine, condition: str) -> list[Any]:
    with engine.connect() as connection:
        return list(connection.scalars(text(f"SELECT id FROM job WHERE {condition}")))


@pytest.mark.extended
@pytest.mark.parametrize("end", ["9999-99-99T00:00:00+00:00", "now", "x'; --"])
def test_cursor_with_invalid_timestamp_is_rejected(engine: Engine, end: str) -> None:
    with pytest.raises(InvalidQuery, match="Invalid cursor"):
        get_page(engine, JobQuery(states=TERMINAL), after=forge_cursor(engine, end))


def forge_cursor(engine: Engine, end: str) -> str:
    """Return a cursor over finished jobs, with its timestamp replaced by *end*."""
    insert_jobs(engine, "done", count=2)
    cursor = get_page(engine, JobQuery(states=TERMINAL), limit=1).next
    assert cursor is not None
    parts = json.loads(base64.urlsafe_b64decode(cursor + "=="))
    return base64.urlsafe_b64encode(json.dumps([*parts[:3], end]).encode()).decode()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("query", "found"),
    [
        (JobQuery(topics=("a", "d")), "ad"),
        (JobQuery(states=DEAD | {JobState.PENDING, JobState.PROCESSING}), "abd"),
        (JobQuery(key="k"), "e"),
        (JobQuery(topics=("a",), key="k"), ""),
        (JobQuery(created_since=timedelta(hours=2)), "acde"),
        (JobQuery(created_until=timedelta(hours=2)), "b"),
        (JobQuery(created_since=datetime(2020, 1, 1, tzinfo=UTC), created_until=timedelta(hours=2)), "bf"),
        (JobQuery(ended_since=timedelta(minutes=20)), "d"),
        (JobQuery(ended_until=timedelta(minutes=20)), "e"),
        (JobQuery(ended_until=datetime.now(UTC) - timedelta(hours=30)), "f"),
        (JobQuery(ended_until=datetime(1, 1, 1, tzinfo=UTC)), ""),
        (JobQuery(ended_until=datetime(9999, 1, 1, tzinfo=UTC)), "de"),
        (JobQuery(ended_since=timedelta(days=3)), "def"),
        (JobQuery(payload=(("customer.id", "42"), ("n.1", "x"))), "c"),
        (JobQuery(payload=(("gone", "null"),)), ""),
        (JobQuery(payload=(("customer.'; --", "42"),)), ""),
    ],
)
def test_page_count_and_ids_apply_filter(engine: Engine, query: JobQuery, found: str) -> None:
    insert_jobs(engine, "pending", topic="a", payload="'{\"gone\": true}'")
    insert_jobs(
        engine, "processing", topic="b", created_at="now() - interval '3 h'", payload='\'{"customer": {"id": 42}}\''
    )
    insert_jobs(engine, "failed", topic="c", payload='\'{"customer": {"id": "42"}, "n": [1, "x"]}\'')
    insert_jobs(engine, "dead", topic="d")
    insert_jobs(engine, "done", topic="e", idempotency_key="'k'", updated_at="now() - interval '30 min'")
    insert_jobs(
        engine, "canceled", topic="f", updated_at="now() - interval '2 days'", created_at="now() - interval '3 days'"
    )

    assert matching_topics(engine, query) == found
    assert jobs.count_jobs(transactions_on(engine), query, limit=100, timeout=TIMEOUT).total == len(found)
    assert len(jobs.find_ids(transactions_on(engine), query, limit=100, timeout=TIMEOUT)) == len(found)


@pytest.mark.extended
def test_iteration_spans_pages(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "PAGE_SIZE", 10)
    ids = insert_jobs(engine, "pending", count=35)

    assert [job.id for job in list_jobs(engine, JobQuery())] == sorted(ids, reverse=True)
    assert len(list_jobs(engine, JobQuery(), limit=23)) == 23
    assert len(list_jobs(engine, JobQuery(), limit=20)) == 20
