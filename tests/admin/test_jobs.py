"""Looking at jobs: pages that lose none, filters, what is known of a job, counts by topic, and what all that reads."""

from __future__ import annotations

from collections.abc import Callable, Collection
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Connection, Engine, func, select, text

from sqlalchemy_brooq.admin import jobs as browse
from sqlalchemy_brooq.admin.bulk import CANCELABLE
from sqlalchemy_brooq.admin.jobs import JobQuery, JobView, QueryTimeout
from sqlalchemy_brooq.admin.redact import RawJson
from sqlalchemy_brooq.admin.stats import TopicStats, topic_stats
from sqlalchemy_brooq.db.sql import jobs as jobs_sql
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.db.sql.common import AnySelect
from sqlalchemy_brooq.states import TERMINAL, JobState
from tests.support.catalogs import run_sql
from tests.support.queues import transactions_on
from tests.support.rows import insert_jobs
from tests.support.scripts import import_script

SECONDS = timedelta(seconds=30)


def listed(engine: Engine, wanted: JobQuery, limit: int = 1_000_000, **options: Any) -> list[JobView]:
    return list(browse.iter_jobs(transactions_on(engine), wanted, limit=limit, timeout=SECONDS, **options))


def seen(engine: Engine, job_id: UUID, **options: Any) -> JobView:
    return browse.get_job(transactions_on(engine), job_id, timeout=SECONDS, **options)


def counted(engine: Engine, *topics: str) -> list[TopicStats]:
    return topic_stats(transactions_on(engine), topics, timeout=SECONDS)


# -- pages


def test_pages_lose_no_job_and_repeat_none_whatever_happens_meanwhile(engine: Engine) -> None:
    ids = {*insert_jobs(engine, "pending", count=40), *insert_jobs(engine, "done", count=40)}
    pages: list[UUID] = []
    after = None
    while page := listed(engine, JobQuery(), limit=7, after=after):
        pages += (job.id for job in page)
        after = pages[-1]
        insert_jobs(engine, "pending", count=3)
        run_sql(engine, "UPDATE job SET state = 'canceled', updated_at = now() WHERE state = 'pending'")

    assert len(pages) == len(set(pages))
    assert ids <= set(pages)


def test_many_pages_are_read_as_one_list(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(browse, "PAGE_SIZE", 10)
    ids = insert_jobs(engine, "pending", count=35)

    assert [job.id for job in listed(engine, JobQuery())] == sorted(ids, reverse=True)
    assert len(listed(engine, JobQuery(), limit=23)) == 23
    assert len(listed(engine, JobQuery(), limit=20)) == 20


@pytest.mark.parametrize(
    ("wanted", "found"),
    [
        (JobQuery(), "abcdef"),
        (JobQuery(topics=("a", "b")), "ab"),
        (JobQuery(states=frozenset({JobState.DEAD, JobState.FAILED})), "cd"),
        (JobQuery(key="k"), "e"),
        (JobQuery(topics=("f",), key="k"), ""),
        (JobQuery(created_until=timedelta(hours=2)), "b"),
        (JobQuery(created_since=timedelta(hours=2)), "acdef"),
        (JobQuery(created_until=timedelta(minutes=30), created_since=timedelta(hours=2)), "acef"),
        (JobQuery(states=TERMINAL, ended_since=timedelta(minutes=20)), "de"),
        (JobQuery(states=frozenset({JobState.DONE}), ended_since=timedelta(minutes=20)), "e"),
    ],
    # Not by the text of a filter, whose sets are in no order: all processes of a run must find the same tests.
    ids=["all", "topics", "states", "key", "key of another topic", "old", "new", "between", "ended", "ended and done"],
)
def test_a_filter_finds_what_it_says(engine: Engine, wanted: JobQuery, found: str) -> None:
    insert_jobs(engine, "pending", topic="a")
    insert_jobs(engine, "processing", topic="b", created_at="now() - interval '3 h'")
    insert_jobs(engine, "failed", topic="c")
    insert_jobs(engine, "dead", topic="d", created_at="now()")
    insert_jobs(engine, "done", topic="e", idempotency_key="'k'")
    insert_jobs(engine, "canceled", topic="f", updated_at="now() - interval '30 min'")

    assert "".join(sorted(job.topic for job in listed(engine, wanted))) == found


def test_a_key_is_found_in_all_topics(engine: Engine) -> None:
    for topic in "cadb":
        insert_jobs(engine, "done", topic=topic, idempotency_key="'k'")
        insert_jobs(engine, "done", topic=topic, idempotency_key="'another'")

    assert sorted(job.topic for job in listed(engine, JobQuery(key="k"))) == ["a", "b", "c", "d"]


def test_a_period_has_its_beginning_and_not_its_end(engine: Engine) -> None:
    moment = datetime(2026, 12, 1, 8, 30, tzinfo=UTC)
    insert_jobs(engine, "done", created_at=f"'{moment}'", updated_at=f"'{moment}'")

    assert len(listed(engine, JobQuery(created_since=moment))) == 1
    assert len(listed(engine, JobQuery(states=TERMINAL, ended_since=moment))) == 1
    assert listed(engine, JobQuery(created_until=moment)) == []
    assert listed(engine, JobQuery(states=TERMINAL, ended_until=moment)) == []


def test_rows_that_only_plain_sql_writes_are_shown(engine: Engine) -> None:
    for moment in ("'infinity'", "'-infinity'", "'20000-01-01'", "'0044-03-15 BC'"):
        insert_jobs(
            engine,
            "pending",
            available_at=moment,
            created_at=moment,
            updated_at=moment,
            meta="'[1]'",
            payload="'1e400'",
        )

    jobs = listed(engine, JobQuery(), private=("payload", "key"))
    assert len(jobs) == 4
    assert len({str(job.to_dict()) for job in jobs}) == 4
    assert seen(engine, jobs[0].id, pretty=True).chained_by is None
    (stats,) = counted(engine)
    assert (stats.ready, stats.scheduled) == (2, 2)
    assert stats.oldest_ready_seconds == timedelta(days=3_650_000).total_seconds()


def test_what_is_the_consumer_s_comes_only_where_it_is_asked_for(engine: Engine) -> None:
    (job_id,) = insert_jobs(
        engine, "dead", idempotency_key="'secret-key'", last_error="'secret-error'", payload="'\"secret\"'"
    )

    (plain,) = listed(engine, JobQuery())
    (full,) = listed(engine, JobQuery(), private=("key", "error", "payload"))

    assert "secret" not in str(plain)
    assert "secret-key" in str(full)
    assert full.private["error"] == "secret-error"
    assert full.private["payload"] == RawJson('"secret"')
    assert "payload" not in seen(engine, job_id, payload=False).private


def test_documents_come_as_they_are_or_indented(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "pending", payload="'{\"n\": 1.50}'")

    assert seen(engine, job_id).private["payload"] == RawJson('{"n": 1.50}')
    assert seen(engine, job_id, pretty=True).private["payload"] == RawJson('{\n    "n": 1.50\n}')


def test_a_list_that_takes_too_long_is_given_up(engine: Engine) -> None:
    with engine.begin() as other:
        other.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))

        with pytest.raises(QueryTimeout, match=r"took longer than 50ms and was canceled"):
            list(browse.iter_jobs(transactions_on(engine), JobQuery(), limit=1, timeout=timedelta(milliseconds=50)))


# -- one job


@pytest.mark.parametrize(
    ("state", "columns", "waited", "ran"),
    [
        ("pending", {}, 15, None),
        ("pending", {"available_at": "now() + interval '5 min'"}, None, None),
        ("processing", {}, 5, 10),
        ("failed", {}, 15, 1),
        ("done", {}, 3, 2),
        ("dead", {"available_at": "now() - interval '20 min'"}, 8, 2),
        ("canceled", {}, None, None),
        ("done", {"updated_at": "now() - interval '13 min'"}, 3, None),  # by hand, with the time of its enqueuing
    ],
)
def test_what_a_job_waited_and_ran_is_known_from_its_row(
    engine: Engine, state: str, columns: dict[str, Any], waited: int | None, ran: int | None
) -> None:
    (job_id,) = insert_jobs(engine, state, **columns)

    job = seen(engine, job_id)

    assert (minutes(job.waited), minutes(job.ran)) == (waited, ran)


def minutes(duration: timedelta | None) -> int | None:
    return None if duration is None else round(duration / timedelta(minutes=1))


def test_a_job_tells_of_those_that_it_hangs_together_with(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "dead", meta='\'{"chained_by": "one", "replays": "two"}\'')
    assert seen(engine, job_id).replayed_by is None
    insert_jobs(engine, "done", topic="a topic before", idempotency_key=f"'replay:{job_id}'")
    (replay_id,) = insert_jobs(engine, "pending", idempotency_key=f"'replay:{job_id}'")
    insert_jobs(engine, "done", topic="z", idempotency_key=f"'replay:{job_id}'")

    job = seen(engine, job_id)

    assert (job.chained_by, job.replays, job.replayed_by) == ("one", "two", (replay_id, "pending"))


# -- counts


def test_stats_count_each_topic(engine: Engine) -> None:
    insert_jobs(engine, "pending", topic="a", count=3)
    insert_jobs(engine, "pending", topic="a", count=2, available_at="now() + interval '1 h'")
    insert_jobs(engine, "failed", topic="a", available_at="now() - interval '20 min'")
    insert_jobs(engine, "processing", topic="b", count=4)
    insert_jobs(engine, "done", topic="b", count=5)
    insert_jobs(engine, "done", topic="b", count=6, updated_at="now() - interval '2 h'")
    insert_jobs(engine, "dead", topic="b", count=7, updated_at="now() - interval '2 h'")
    insert_jobs(engine, "canceled", topic="c")

    a, b, c = counted(engine)

    assert a.oldest_ready_seconds == pytest.approx(1_200, abs=60)
    a.oldest_ready_seconds = None
    nothing = {"done": 0, "dead": 0, "canceled": 0}
    assert a == TopicStats("a", ready=4, scheduled=2, failed=1, last_hour=nothing)
    assert b == TopicStats("b", in_flight=4, dead=7, last_hour={**nothing, "done": 5})
    assert c == TopicStats("c", last_hour={**nothing, "canceled": 1})
    assert [one.topic for one in counted(engine, "c", "a", "nowhere")] == ["a", "c"]


@pytest.mark.parametrize(
    "count",
    [stats_sql.waiting, stats_sql.in_flight, partial(stats_sql.finished, period=timedelta(hours=1)), stats_sql.dead],
)
def test_only_the_topics_that_are_asked_for_are_counted(
    engine: Engine, count: Callable[[Collection[str]], AnySelect]
) -> None:
    for topic in ("a", "b"):
        for state in ("pending", "processing", "dead"):
            insert_jobs(engine, state, topic=topic)

    with engine.connect() as connection:
        assert [row.topic for row in connection.execute(count(["b"]))] == ["b"]


def test_a_job_is_ready_from_the_moment_on_for_which_it_was_planned(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic, available_at) VALUES ('t', now())"))

        assert connection.execute(stats_sql.waiting()).all() == [("t", 1, 0, 0)]


def test_the_latest_dead_are_those_among_the_jobs_that_ended_last(engine: Engine) -> None:
    for ago, state in enumerate(("done", "dead", "canceled", "dead", "dead")):
        insert_jobs(engine, state, updated_at=f"now() - interval '{ago} min'")

    with engine.connect() as connection:
        assert connection.execute(stats_sql.latest_dead(5)).all() == [("t", 3)]
        assert connection.execute(stats_sql.latest_dead(3)).all() == [("t", 1)]


def test_a_count_that_takes_too_long_is_unknown_and_spoils_no_other(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    insert_jobs(engine, "dead")
    monkeypatch.setattr(stats_sql, "dead", lambda _topics: select(func.pg_sleep(60)))

    (stats,) = topic_stats(transactions_on(engine), timeout=timedelta(seconds=2))

    assert (stats.dead, stats.dead_at_least) == (None, 1)
    assert stats.ready == 0
    assert stats.last_hour == {"done": 0, "dead": 1, "canceled": 0}


# -- plans


def test_what_is_asked_of_a_large_table_is_read_through_an_index(engine: Engine) -> None:
    plans = import_script("plans.py")

    def select_page(query: JobQuery, *after: UUID, limit: int = 20) -> AnySelect:
        return jobs_sql.page(query.conditions(), (), limit, by_end=False, after=after)

    with engine.begin() as connection:
        plans.fill(connection, 50_000)
        for statement, index in (
            (select_page(JobQuery()), "job_pkey"),
            (select_page(JobQuery(), UUID(int=1 << 127)), "job_pkey"),
            (select_page(JobQuery(states=frozenset({JobState.PROCESSING}))), "job_leased"),
            (select_page(JobQuery(("email.send",), key="key-10")), "job_idempotency"),
            (select_page(JobQuery(key="key-10")), "job_idempotency"),
            (select_page(JobQuery(ended_since=timedelta(minutes=5)), limit=5_000), "job_terminal"),
            (jobs_sql.matching(JobQuery(states=CANCELABLE).conditions()), "job_leased"),
            (jobs_sql.job_statuses().params(job_id=[UUID(int=5)]), "job_pkey"),
            (jobs_sql.job_details(UUID(int=5), ["payload"]), "job_pkey"),
            (stats_sql.waiting(), "job_ready"),
            (stats_sql.in_flight(), "job_leased"),
            (stats_sql.finished((), timedelta(minutes=10)), "job_terminal"),
            (stats_sql.latest_dead(1_000), "job_terminal"),
        ):
            plan = planned(connection, statement)
            assert f" {index}" in plan, plan
            assert "Seq Scan on job" not in plan, plan


def planned(connection: Connection, statement: AnySelect) -> str:
    """Return the plan with the parameters known: these statements are never prepared."""
    compiled = statement.compile(dialect=connection.dialect, compile_kwargs={"render_postcompile": True})
    explained = connection.exec_driver_sql(f"EXPLAIN {compiled}", compiled.params)
    return "\n".join(explained.scalars())
