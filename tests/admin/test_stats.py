"""The figures of the dashboard: what ended in which period, who holds leases, and what retention has to delete."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from sqlalchemy import URL, Engine, create_engine, text

from sqlalchemy_brooq.admin import stats
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.states import JobState
from tests.support.catalogs import run_sql
from tests.support.queues import transactions_on
from tests.support.rows import insert_jobs

SECONDS = timedelta(seconds=30)
QUARTER = timedelta(minutes=15)


def test_what_ended_is_counted_by_periods_whatever_the_time_zone_of_the_session(
    engine: Engine, database_url: URL
) -> None:
    begin = datetime(2026, 12, 1, 8, tzinfo=UTC)
    for state, moment in {
        "canceled": begin - timedelta(microseconds=1),
        "done": begin,
        "dead": begin + QUARTER - timedelta(microseconds=1),
    }.items():
        insert_jobs(engine, state, updated_at=f"'{moment}'")
    insert_jobs(engine, "done", updated_at=f"'{begin + QUARTER}'", count=2)
    insert_jobs(engine, "done", updated_at="now() + interval '1 h'")
    elsewhere = create_engine(database_url, connect_args={"options": "-c timezone=Asia/Tokyo"})

    with elsewhere.begin() as connection:
        connection.execute(text("INSERT INTO job (topic, state, updated_at) VALUES ('u', 'canceled', now())"))
        found = connection.execute(stats_sql.throughput((), begin, QUARTER)).all()
        today = connection.scalar(stats_sql.current_bucket(timedelta(days=1)))

    elsewhere.dispose()
    first, second = begin.timestamp(), (begin + QUARTER).timestamp()
    assert sorted(row for row in found if row.topic == "t") == [
        ("t", "dead", first, 1),
        ("t", "done", first, 1),
        ("t", "done", second, 2),
    ]
    assert [row.jobs for row in found if row.topic == "u"] == [1]
    assert today is not None
    assert today.astimezone(UTC).hour == 0


def test_a_worker_is_shown_by_its_first_claim_and_the_lease_that_ends_next(engine: Engine) -> None:
    insert_jobs(engine, "processing", count=4)
    run_sql(
        engine,
        "UPDATE job SET locked_by = 'w' || n / 3, claimed_at = now() - n * interval '1 min',"
        " locked_until = now() + (3 - n) * interval '1 min'"
        " FROM (SELECT id, 5 - row_number() OVER (ORDER BY id) AS n FROM job) AS numbered WHERE job.id = numbered.id",
    )

    one, two = stats.lease_holders(transactions_on(engine), timeout=SECONDS)

    assert (one.worker, one.leases, one.expired) == ("w0", 2, 0)
    assert (two.worker, two.leases, two.expired) == ("w1", 2, 2)
    assert one.oldest is not None
    assert round((one.asked_at - one.oldest) / timedelta(minutes=1)) == 2
    assert one.until is not None
    assert round((one.until - one.asked_at) / timedelta(minutes=1)) == 1


def test_a_lease_that_ends_now_is_not_expired(engine: Engine) -> None:
    insert_jobs(engine, "processing")
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET locked_until = now()"))

        assert connection.execute(stats_sql.lease_holders()).one().expired == 0


def test_no_more_due_rows_are_counted_than_is_said(engine: Engine) -> None:
    insert_jobs(engine, "done", count=5, updated_at="now() - interval '2 h'")
    insert_jobs(engine, "done", count=5)

    with engine.connect() as connection:
        for limit, count in ((3, 3), (9, 5)):
            due = stats_sql.due_for_deletion(JobState.DONE, timedelta(hours=1), limit)
            assert connection.scalar(due) == count
