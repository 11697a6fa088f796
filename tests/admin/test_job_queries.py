"""Job searches: each filter, stable pages, forged cursors, timeouts and query plans."""

from __future__ import annotations

import base64
import json
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Connection, Engine, text

from sqlalchemy_brooq.admin import jobs, stats
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery, QueryTimeout, RelatedJob
from sqlalchemy_brooq.db.sql import jobs as jobs_sql
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.db.sql.common import AnySelect
from sqlalchemy_brooq.states import CANCELABLE, TERMINAL, JobState
from tests.support.catalogs import run_sql
from tests.support.operations import TIMEOUT, get_job, get_page, list_jobs
from tests.support.queues import transactions_on
from tests.support.rows import insert_jobs
from tests.support.scripts import import_script
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


DEAD = frozenset({JobState.DEAD})
HOUR, MINUTE = timedelta(hours=1), timedelta(minutes=1)


def test_iteration_is_stable_under_concurrent_changes(engine: Engine) -> None:
    ids = {*insert_jobs(engine, "pending", count=40), *insert_jobs(engine, "done", count=40)}
    pages: list[UUID] = []
    after = None
    while page := list_jobs(engine, JobQuery(), limit=7, after=after):
        pages += (job.id for job in page)
        after = pages[-1]
        insert_jobs(engine, "pending", count=3)
        run_sql(engine, "UPDATE job SET state = 'canceled', updated_at = now() WHERE state = 'pending'")

    assert len(pages) == len(set(pages))
    assert ids <= set(pages)


def test_key_is_found_in_all_topics(engine: Engine) -> None:
    for topic in "cadb":
        insert_jobs(engine, "done", topic=topic, idempotency_key="'k'")
        insert_jobs(engine, "done", topic=topic, idempotency_key="'another'")

    assert sorted(job.topic for job in list_jobs(engine, JobQuery(key="k"))) == ["a", "b", "c", "d"]


def test_time_range_is_half_open(engine: Engine) -> None:
    timestamp = datetime(2026, 12, 1, 8, 30, tzinfo=UTC)
    insert_jobs(engine, "done", created_at=f"'{timestamp}'", updated_at=f"'{timestamp}'")

    assert len(list_jobs(engine, JobQuery(created_since=timestamp))) == 1
    assert len(list_jobs(engine, JobQuery(states=TERMINAL, ended_since=timestamp))) == 1
    assert list_jobs(engine, JobQuery(created_until=timestamp)) == []
    assert list_jobs(engine, JobQuery(states=TERMINAL, ended_until=timestamp)) == []


@pytest.mark.parametrize(
    ("state", "columns", "waited", "ran"),
    [
        ("pending", {}, 15, None),
        ("pending", {"available_at": "now() + interval '5 min'"}, None, None),
        ("processing", {}, 5, 10),
        ("failed", {}, 15, 1),
        ("dead", {"available_at": "now() - interval '20 min'"}, 8, 2),
        ("canceled", {}, None, None),
        (
            "done",
            {"updated_at": "now() - interval '13 min'"},
            3,
            None,
        ),  # finished by plain SQL, without a new updated_at
    ],
)
def test_wait_and_run_durations(
    engine: Engine, state: str, columns: dict[str, Any], waited: int | None, ran: int | None
) -> None:
    (job_id,) = insert_jobs(engine, state, **columns)

    job = get_job(engine, job_id)

    assert (minutes(job.waited), minutes(job.ran)) == (waited, ran)


def minutes(duration: timedelta | None) -> int | None:
    return None if duration is None else round(duration / timedelta(minutes=1))


def test_job_links_to_related_jobs(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "dead", meta='\'{"chained_by": "one", "replays": "two"}\'')
    assert get_job(engine, job_id).replayed_by is None
    insert_jobs(engine, "done", topic="a topic before", idempotency_key=f"'replay:{job_id}'")
    (replay_id,) = insert_jobs(engine, "pending", idempotency_key=f"'replay:{job_id}'")
    insert_jobs(engine, "done", topic="z", idempotency_key=f"'replay:{job_id}'")

    job = get_job(engine, job_id)

    assert (job.chained_by, job.replays, job.replayed_by) == ("one", "two", RelatedJob(replay_id, JobState.PENDING))


def test_queries_use_indexes(engine: Engine) -> None:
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
            (select_page(JobQuery(key="key-10")), "job_unique"),
            (select_page(JobQuery(ended_since=timedelta(minutes=5)), limit=5_000), "job_terminal"),
            (jobs_sql.matching(JobQuery(states=CANCELABLE).conditions()), "job_leased"),
            (jobs_sql.job_statuses().params(job_id=[UUID(int=5)]), "job_pkey"),
            (jobs_sql.job_details(UUID(int=5), ["payload"]), "job_pkey"),
            (stats_sql.waiting(), "job_ready"),
            (stats_sql.in_flight(), "job_leased"),
            (stats_sql.finished((), timedelta(minutes=10)), "job_terminal"),
            (stats_sql.latest_dead(1_000), "job_terminal"),
        ):
            plan = explain(connection, statement)
            assert f" {index}" in plan, plan
            assert "Seq Scan on job" not in plan, plan


def explain(connection: Connection, statement: AnySelect) -> str:
    """Return the custom plan of *statement*."""
    compiled = statement.compile(dialect=connection.dialect, compile_kwargs={"render_postcompile": True})
    result = connection.exec_driver_sql(f"EXPLAIN {compiled}", compiled.params)
    return "\n".join(result.scalars())


def matching_topics(engine: Engine, query: JobQuery) -> str:
    return "".join(sorted(job.topic for job in get_page(engine, query).jobs))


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


def test_cursor_survives_deleted_job(engine: Engine) -> None:
    ids = insert_jobs(engine, "done", count=10)
    first = get_page(engine, JobQuery(states=TERMINAL), limit=4)
    run_sql(engine, f"DELETE FROM job WHERE id = '{first.jobs[-1].id}'")

    rest = get_page(engine, JobQuery(states=TERMINAL), after=first.next)

    assert {*ids} == {job.id for job in (*first.jobs, *rest.jobs)}


def test_ages_count_from_first_page(engine: Engine) -> None:
    insert_jobs(engine, "done", count=4)
    query = JobQuery(ended_since=HOUR)

    def in_the_last_second() -> str | None:
        run_sql(engine, "UPDATE job SET updated_at = now() - interval '59 min 59 s'")
        return get_page(engine, query, limit=2).next

    cursor = eventually(in_the_last_second)
    eventually(lambda: get_page(engine, query).jobs == [])

    assert len(get_page(engine, query, after=cursor).jobs) == 2


@pytest.mark.parametrize("end", ["9999-99-99T00:00:00+00:00", "now", "x'; --"])
def test_cursor_with_invalid_timestamp_is_rejected(engine: Engine, end: str) -> None:
    with pytest.raises(InvalidQuery, match="Invalid cursor"):
        get_page(engine, JobQuery(states=TERMINAL), after=forge_cursor(engine, end))


def test_cursor_with_naive_timestamp_is_accepted(engine: Engine) -> None:
    assert get_page(engine, JobQuery(states=TERMINAL), after=forge_cursor(engine, "2020-12-01T00:00:00")).jobs == []


def forge_cursor(engine: Engine, end: str) -> str:
    """Return a cursor over finished jobs, with its timestamp replaced by *end*."""
    insert_jobs(engine, "done", count=2)
    cursor = get_page(engine, JobQuery(states=TERMINAL), limit=1).next
    assert cursor is not None
    parts = json.loads(base64.urlsafe_b64decode(cursor + "=="))
    return base64.urlsafe_b64encode(json.dumps([*parts[:3], end]).encode()).decode()


def test_cursor_ignores_order_of_states(engine: Engine) -> None:
    insert_jobs(engine, "done", count=2)
    cursor = get_page(engine, JobQuery(states=frozenset(map(JobState, ["done", "dead", "canceled"]))), limit=1).next

    assert len(get_page(engine, JobQuery(states=TERMINAL), after=cursor).jobs) == 1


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


def test_page_reports_search_period(engine: Engine) -> None:
    assert get_page(engine, JobQuery()).period is None
    assert get_page(engine, JobQuery(key="k")).period is None
    assert get_page(engine, JobQuery(states=frozenset({JobState.PENDING}))).period is None
    assert get_page(engine, JobQuery(topics=("t",))).period == timedelta(days=1)
    assert get_page(engine, JobQuery(states=DEAD)).period == timedelta(days=1)
    assert get_page(engine, JobQuery(states=DEAD, ended_since=HOUR)).period == HOUR
    assert get_page(engine, JobQuery(created_since=HOUR)).period == HOUR
    assert get_page(engine, JobQuery(ended_until=HOUR)).period == timedelta(hours=25)


def test_count_stops_at_limit(engine: Engine) -> None:
    insert_jobs(engine, "pending", count=20)
    insert_jobs(engine, "dead", count=20)

    assert jobs.count_jobs(transactions_on(engine), JobQuery(), limit=30, timeout=TIMEOUT).total == 31
    assert len(jobs.find_ids(transactions_on(engine), JobQuery(), limit=30, timeout=TIMEOUT)) == 31


def test_searches_time_out(engine: Engine) -> None:
    timeout = timedelta(milliseconds=50)
    with engine.begin() as other:
        other.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))

        with pytest.raises(QueryTimeout, match="the query took longer than 50ms and was canceled"):
            jobs.get_page(transactions_on(engine), JobQuery(), limit=1, timeout=timeout)
        with pytest.raises(QueryTimeout, match="the query took longer"):
            jobs.count_jobs(transactions_on(engine), JobQuery(), limit=1, timeout=timeout)
        with pytest.raises(QueryTimeout, match="took longer"):
            stats.find_dead(transactions_on(engine), timeout=timeout)


def test_running_and_dead_list_order(engine: Engine) -> None:
    now = datetime.now(UTC)
    for number, ago, topic in ((2, 5, "d"), (4, 60, "a"), (3, 7, "c"), (1, 7, "b"), (5, 3, "e")):
        since = f"'{now - ago * MINUTE}'"
        insert_jobs(engine, "dead", topic=topic, updated_at=since, id=f"'{UUID(int=number)}'")
        insert_jobs(engine, "done", topic="well", updated_at=since)
        (job_id,) = insert_jobs(engine, "processing", topic=topic, id=f"'{UUID(int=10 + number)}'")
        run_sql(engine, f"UPDATE job SET claimed_at = {since} WHERE id = '{job_id}'")
    insert_jobs(engine, "dead", topic="long ago", updated_at="now() - interval '2 days'")

    in_flight = jobs.list_running(transactions_on(engine), limit=4, timeout=TIMEOUT)
    dead = stats.find_dead(transactions_on(engine), timeout=TIMEOUT).rows
    died = jobs.list_by_ids(transactions_on(engine), [job.id for job in dead[:4]], timeout=TIMEOUT)

    assert "".join(job.topic for job in in_flight) == "abcd"
    assert "".join(job.topic for job in died) == "edcb"
    assert len(dead) == 5


def test_iteration_spans_pages(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "PAGE_SIZE", 10)
    ids = insert_jobs(engine, "pending", count=35)

    assert [job.id for job in list_jobs(engine, JobQuery())] == sorted(ids, reverse=True)
    assert len(list_jobs(engine, JobQuery(), limit=23)) == 23
    assert len(list_jobs(engine, JobQuery(), limit=20)) == 20
