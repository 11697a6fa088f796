"""Statistics: counts by topic, throughput, lease holders and the retention backlog."""

from __future__ import annotations

from collections.abc import Callable, Collection
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, text

from sqlalchemy_brooq.admin import stats
from sqlalchemy_brooq.admin.jobs import QueryTimeout, fetch_rows
from sqlalchemy_brooq.admin.stats import TopicStats
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.db.sql.common import AnySelect
from sqlalchemy_brooq.states import JobState
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, invoke_json
from tests.support.queues import transactions_on
from tests.support.rows import insert_jobs

TIMEOUT = timedelta(seconds=30)
QUARTER = timedelta(minutes=15)


def get_stats(engine: Engine, *topics: str) -> list[TopicStats]:
    return stats.topic_stats(transactions_on(engine), topics, timeout=TIMEOUT)


def test_stats_count_each_topic(engine: Engine) -> None:
    insert_jobs(engine, "pending", topic="a", count=3)
    insert_jobs(engine, "pending", topic="a", count=2, available_at="now() + interval '1 h'")
    insert_jobs(engine, "failed", topic="a", available_at="now() - interval '20 min'")
    insert_jobs(engine, "processing", topic="b", count=4)
    insert_jobs(engine, "done", topic="b", count=5)
    insert_jobs(engine, "done", topic="b", count=6, updated_at="now() - interval '2 h'")
    insert_jobs(engine, "dead", topic="b", count=7, updated_at="now() - interval '2 h'")
    insert_jobs(engine, "canceled", topic="c")

    a, b, c = get_stats(engine)

    assert a.oldest_ready_seconds == pytest.approx(1_200, abs=60)
    a.oldest_ready_seconds = None
    zeros = {"done": 0, "dead": 0, "canceled": 0}
    assert a == TopicStats("a", ready=4, scheduled=2, failed=1, last_hour=zeros, unserved=True)
    assert b == TopicStats("b", in_flight=4, dead=7, last_hour={**zeros, "done": 5})
    assert c == TopicStats("c", last_hour={**zeros, "canceled": 1})
    assert [one.topic for one in get_stats(engine, "c", "a", "nowhere")] == ["a", "c"]


@pytest.mark.parametrize(
    "count",
    [stats_sql.waiting, stats_sql.in_flight, partial(stats_sql.finished, period=timedelta(hours=1)), stats_sql.dead],
)
def test_counts_filter_by_topic(engine: Engine, count: Callable[[Collection[str]], AnySelect]) -> None:
    for topic in ("a", "b"):
        for state in ("pending", "processing", "dead"):
            insert_jobs(engine, state, topic=topic)

    with engine.connect() as connection:
        assert [row.topic for row in connection.execute(count(["b"]))] == ["b"]


def test_job_is_ready_at_available_at(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic, available_at) VALUES ('t', now())"))

        assert connection.execute(stats_sql.waiting()).all() == [("t", 1, 0, 0, 0)]


def test_latest_dead_samples_most_recent_jobs(engine: Engine) -> None:
    for ago, state in enumerate(("done", "dead", "canceled", "dead", "dead")):
        insert_jobs(engine, state, updated_at=f"now() - interval '{ago} min'")

    with engine.connect() as connection:
        assert connection.execute(stats_sql.latest_dead(5)).all() == [("t", 3)]
        assert connection.execute(stats_sql.latest_dead(3)).all() == [("t", 1)]


def test_timed_out_counts_are_estimated(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    insert_jobs(engine, "pending", count=3_000, payload="to_jsonb(repeat('x', 1500))")
    insert_jobs(engine, "dead")
    insert_jobs(engine, "processing")
    monkeypatch.setattr(stats, "ESTIMATE_BYTES", 2**20)

    def fetch(transactions: Any, statement: Any, timeout: timedelta) -> Any:
        if timeout == timedelta(milliseconds=1) and "in_flight" not in statement.selected_columns:
            raise QueryTimeout
        return fetch_rows(transactions, statement, TIMEOUT)

    monkeypatch.setattr(stats, "fetch_rows", fetch)

    (counts,) = invoke_json(engine.url, "stats", "--timeout", "1ms")
    table = invoke("stats", "--timeout", "1ms", url=engine.url).out

    assert counts["ready"] == pytest.approx(3_000, rel=0.5)
    assert counts["dead"] >= counts["dead_at_least"] == 1
    assert counts["unserved"] is True
    assert {"ready", "dead", "in_flight"}.intersection(counts["estimated"]) == {"ready", "dead"}
    assert "~" in table
    assert "?" not in table


def test_throughput_buckets_ignore_session_time_zone(engine: Engine, database_url: URL) -> None:
    begin = datetime(2026, 12, 1, 8, tzinfo=UTC)
    for state, timestamp in {
        "canceled": begin - timedelta(microseconds=1),
        "done": begin,
        "dead": begin + QUARTER - timedelta(microseconds=1),
    }.items():
        insert_jobs(engine, state, updated_at=f"'{timestamp}'")
    insert_jobs(engine, "done", updated_at=f"'{begin + QUARTER}'", count=2)
    insert_jobs(engine, "done", updated_at="now() + interval '1 h'")
    tokyo_engine = create_engine(database_url, connect_args={"options": "-c timezone=Asia/Tokyo"})

    with tokyo_engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic, state, updated_at) VALUES ('u', 'canceled', now())"))
        found = connection.execute(stats_sql.throughput((), begin, QUARTER)).all()
        today = connection.scalar(stats_sql.current_bucket(timedelta(days=1)))

    tokyo_engine.dispose()
    first, second = begin.timestamp(), (begin + QUARTER).timestamp()
    assert sorted(row for row in found if row.topic == "t") == [
        ("t", "dead", first, 1),
        ("t", "done", first, 1),
        ("t", "done", second, 2),
    ]
    assert [row.jobs for row in found if row.topic == "u"] == [1]
    assert today is not None
    assert today.astimezone(UTC).hour == 0


def test_lease_holders_report_earliest_claim_and_expiry(engine: Engine) -> None:
    insert_jobs(engine, "processing", count=4)
    run_sql(
        engine,
        "UPDATE job SET locked_by = 'w' || n / 3, claimed_at = now() - n * interval '1 min',"
        " locked_until = now() + (3 - n) * interval '1 min'"
        " FROM (SELECT id, 5 - row_number() OVER (ORDER BY id) AS n FROM job) AS numbered WHERE job.id = numbered.id",
    )

    one, two = stats.lease_holders(transactions_on(engine), timeout=TIMEOUT)

    assert (one.worker, one.leases, one.expired) == ("w0", 2, 0)
    assert (two.worker, two.leases, two.expired) == ("w1", 2, 2)
    assert one.oldest is not None
    assert round((one.as_of - one.oldest) / timedelta(minutes=1)) == 2
    assert one.until is not None
    assert round((one.until - one.as_of) / timedelta(minutes=1)) == 1


def test_lease_ending_now_is_not_expired(engine: Engine) -> None:
    insert_jobs(engine, "processing")
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET locked_until = now()"))

        assert connection.execute(stats_sql.lease_holders()).one().expired == 0


def test_due_count_stops_at_limit(engine: Engine) -> None:
    insert_jobs(engine, "done", count=5, updated_at="now() - interval '2 h'")
    insert_jobs(engine, "done", count=5)

    with engine.connect() as connection:
        for limit, count in ((3, 3), (9, 5)):
            due = stats_sql.due_for_deletion(JobState.DONE, timedelta(hours=1), limit)
            assert connection.scalar(due) == count
