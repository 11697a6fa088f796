"""The boundaries of the statements that count jobs, leases and holds."""

from __future__ import annotations

from collections.abc import Callable, Collection
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from sqlalchemy import URL, Engine, create_engine, text

from sqlalchemy_brooq.admin import stats
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.db.sql.common import AnySelect
from sqlalchemy_brooq.db.sql.holds import active
from sqlalchemy_brooq.states import JobState
from tests.support.catalogs import run_sql
from tests.support.operations import TIMEOUT
from tests.support.queues import transactions_on
from tests.support.rows import insert_jobs

pytestmark = pytest.mark.extended


QUARTER = timedelta(minutes=15)


HOUR = timedelta(hours=1)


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


def test_active_holds_omits_ended_holds_and_rate_limits(engine: Engine) -> None:
    holds = """
        INSERT INTO brooq_hold SELECT topic, now() + hours * interval '1h'
        FROM (VALUES ('a', 1), ('a', 2), ('ended', -1)) hold (topic, hours);
        INSERT INTO brooq_key SELECT key, topic, now() + hours * interval '1h', is_hold
        FROM (VALUES (1, 'b', 1, true), (1, 'b', 3, true), (2, 'b', 1, true), (3, 'b', -1, true), (4, 'b', 9, false))
            hold (key, topic, hours, is_hold)"""
    with engine.begin() as connection:
        connection.execute(text(holds))
        now = connection.scalar(text("SELECT now()"))

        assert list(map(tuple, connection.execute(active()))) == [
            ("a", now + 2 * HOUR, 0, None, now),
            ("b", None, 2, now + 3 * HOUR, now),
        ]
        assert list(connection.scalars(active(["b", "other"]))) == ["b"]
