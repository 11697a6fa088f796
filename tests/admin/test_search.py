"""Looking for jobs in a large table: pages that lose none, what a question means, and cursors."""

from __future__ import annotations

import base64
import json
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, text

from sqlalchemy_brooq.admin import jobs
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery, QueryTimeout
from sqlalchemy_brooq.states import TERMINAL, JobState
from tests.support.catalogs import run_sql
from tests.support.queues import transactions_on
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually

DEAD = frozenset({JobState.DEAD})
HOUR, MINUTE = timedelta(hours=1), timedelta(minutes=1)
SECONDS = timedelta(seconds=30)


def page(engine: Engine, query: JobQuery, limit: int = 1_000, **options: Any) -> jobs.JobPage:
    return jobs.get_page(transactions_on(engine), query, limit=limit, timeout=SECONDS, **options)


def topics(engine: Engine, query: JobQuery) -> str:
    return "".join(sorted(job.topic for job in page(engine, query).jobs))


# -- pages


@pytest.mark.parametrize("query", [JobQuery(), JobQuery(states=TERMINAL)], ids=["by id", "by end"])
def test_pages_lose_no_job_and_repeat_none_whatever_happens_meanwhile(engine: Engine, query: JobQuery) -> None:
    # Many ended at the same moment, and some at one that only plain SQL writes.
    ids = {
        *insert_jobs(engine, "done", count=20),
        *insert_jobs(engine, "dead", count=20),
        *(one for end in ("infinity", "-infinity", "20000-01-01", "0044-03-15 BC") for one in ended_at(engine, end)),
    }
    query = JobQuery(query.topics, query.states, ended_since=timedelta(days=36_500) if query.states else None)
    seen = []
    cursor = None
    while True:
        found = page(engine, query, limit=7, after=cursor)
        seen += [job.id for job in found.jobs]
        cursor = found.next
        if cursor is None:
            break
        insert_jobs(engine, "done", count=3, updated_at="now()")
        run_sql(engine, f"UPDATE job SET updated_at = now() WHERE state = 'pending' AND id <> '{seen[0]}'")

    assert len(seen) == len(set(seen))
    missing = ids - set(seen)
    assert missing == (set(ended_ids(engine, "updated_at < now() - interval '40000 days'")) if query.states else set())


def ended_at(engine: Engine, moment: str) -> list[Any]:
    return insert_jobs(engine, "done", count=3, updated_at=f"'{moment}'")


def ended_ids(engine: Engine, condition: str) -> list[Any]:
    with engine.connect() as connection:
        return list(connection.scalars(text(f"SELECT id FROM job WHERE {condition}")))


def test_a_row_that_retention_deletes_takes_no_page_with_it(engine: Engine) -> None:
    ids = insert_jobs(engine, "done", count=10)
    first = page(engine, JobQuery(states=TERMINAL), limit=4)
    run_sql(engine, f"DELETE FROM job WHERE id = '{first.jobs[-1].id}'")

    rest = page(engine, JobQuery(states=TERMINAL), after=first.next)

    assert {*ids} == {job.id for job in (*first.jobs, *rest.jobs)}


def test_durations_count_from_the_first_page(engine: Engine) -> None:
    insert_jobs(engine, "done", count=4)
    query = JobQuery(ended_since=HOUR)

    def in_the_last_second() -> str | None:
        run_sql(engine, "UPDATE job SET updated_at = now() - interval '59 min 59 s'")
        return page(engine, query, limit=2).next

    cursor = eventually(in_the_last_second)
    eventually(lambda: page(engine, query).jobs == [])

    assert len(page(engine, query, after=cursor).jobs) == 2


@pytest.mark.parametrize(
    "cursor",
    ["", "x", "é", "W10", "====", "\x00", "bnVsbA", "WzEsMiwzXQ", "W1tbW1tb", "9" * 10_000]
    + [
        base64.urlsafe_b64encode(json.dumps(parts).encode()).decode()
        for parts in ([0, "2026-12-01T00:00:00Z", "x"], [0, "2026-12-01", "0" * 32], [0, 1, 2, 3, 4], {"a": 1}, "abc")
    ],
)
def test_what_is_no_cursor_is_refused_before_any_sql(cursor: str) -> None:
    with pytest.raises(InvalidQuery, match="Invalid cursor"):
        jobs.get_page(lambda: pytest.fail("asked"), JobQuery(), after=cursor, limit=1, timeout=SECONDS)


@pytest.mark.parametrize("end", ["9999-99-99T00:00:00+00:00", "now", "x'; --", "1" * 30])
def test_a_forged_end_in_a_cursor_is_refused(engine: Engine, end: str) -> None:
    with pytest.raises(InvalidQuery, match="Invalid cursor"):
        page(engine, JobQuery(states=TERMINAL), after=forged(engine, end))


def test_a_forged_end_without_a_time_zone_is_a_moment_like_any_other(engine: Engine) -> None:
    assert page(engine, JobQuery(states=TERMINAL), after=forged(engine, "2020-12-01T00:00:00")).jobs == []


def forged(engine: Engine, end: str) -> str:
    """Return a cursor of the jobs that are over, with another *end* in it."""
    insert_jobs(engine, "done", count=2)
    cursor = page(engine, JobQuery(states=TERMINAL), limit=1).next
    assert cursor is not None
    parts = json.loads(base64.urlsafe_b64decode(cursor + "=="))
    return base64.urlsafe_b64encode(json.dumps([*parts[:3], end]).encode()).decode()


def test_a_cursor_of_another_question_is_refused(engine: Engine) -> None:
    insert_jobs(engine, "done", count=2)
    cursor = page(engine, JobQuery(), limit=1).next

    for other in (JobQuery(topics=("t",)), JobQuery(key="k"), JobQuery(states=frozenset({JobState.PENDING}))):
        with pytest.raises(InvalidQuery, match="belongs to a different query"):
            page(engine, other, after=cursor)


def test_the_order_of_states_is_no_part_of_a_question(engine: Engine) -> None:
    insert_jobs(engine, "done", count=2)
    cursor = page(engine, JobQuery(states=frozenset(map(JobState, ["done", "dead", "canceled"]))), limit=1).next

    assert len(page(engine, JobQuery(states=TERMINAL), after=cursor).jobs) == 1


# -- questions


@pytest.mark.parametrize(
    ("query", "found"),
    [
        (JobQuery(), "abcdef"),
        (JobQuery(topics=("a", "d")), "ad"),
        (JobQuery(states=DEAD), "d"),
        (JobQuery(states=DEAD | {JobState.PENDING, JobState.PROCESSING}), "abd"),
        (JobQuery(key="k"), "e"),
        (JobQuery(topics=("a",), key="k"), ""),
        (JobQuery(created_since=timedelta(hours=2)), "acde"),
        # What is over is looked for within a day, unless the question says otherwise: not "f".
        (JobQuery(created_until=timedelta(hours=2)), "b"),
        (JobQuery(created_since=datetime(2020, 1, 1, tzinfo=UTC), created_until=timedelta(hours=2)), "bf"),
        (JobQuery(ended_since=timedelta(minutes=20)), "d"),
        (JobQuery(ended_until=timedelta(minutes=20)), "e"),
        (JobQuery(ended_until=timedelta(hours=30)), "f"),
        (JobQuery(ended_until=datetime.now(UTC) - timedelta(hours=30)), "f"),
        (JobQuery(ended_until=datetime(1, 1, 1, tzinfo=UTC)), ""),
        (JobQuery(ended_until=datetime(9999, 1, 1, tzinfo=UTC)), "de"),
        (JobQuery(ended_since=timedelta(days=3)), "def"),
        (JobQuery(payload=(("customer.id", "42"),)), "bc"),
        (JobQuery(payload=(("customer.id", "42"), ("n.1", "x"))), "c"),
        (JobQuery(payload=(("gone", "true"),)), "a"),
        (JobQuery(payload=(("gone", "null"),)), ""),
        (JobQuery(payload=(("customer.'; --", "42"),)), ""),
    ],
)
def test_a_question_finds_what_it_says(engine: Engine, query: JobQuery, found: str) -> None:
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

    assert topics(engine, query) == found
    assert jobs.count_jobs(transactions_on(engine), query, limit=100, timeout=SECONDS).total == len(found)
    assert len(jobs.find_ids(transactions_on(engine), query, limit=100, timeout=SECONDS)) == len(found)


def test_a_page_says_how_far_back_it_looked(engine: Engine) -> None:
    assert page(engine, JobQuery()).period is None
    assert page(engine, JobQuery(key="k")).period is None
    assert page(engine, JobQuery(states=frozenset({JobState.PENDING}))).period is None
    assert page(engine, JobQuery(topics=("t",))).period == timedelta(days=1)
    assert page(engine, JobQuery(states=DEAD)).period == timedelta(days=1)
    assert page(engine, JobQuery(states=DEAD, ended_since=HOUR)).period == HOUR
    assert page(engine, JobQuery(created_since=HOUR)).period == HOUR
    assert page(engine, JobQuery(ended_until=HOUR)).period == timedelta(hours=25)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"topics": ("\x00",)}, "NUL"),
        ({"key": "\ud800"}, "not UTF-8"),
        ({"payload": (("a", "\x00"),)}, "NUL"),
        ({"payload": (("\ud800", ""),)}, "not UTF-8"),
        ({"payload": (("a..b", ""),)}, "names separated by dots"),
        ({"payload": (("", ""),)}, "names separated by dots"),
        ({"payload": ((".".join("a" * 33), ""),)}, "at most 16 paths of 32 names"),
        ({"payload": (("a", ""),) * 17}, "at most 16 paths of 32 names"),
        ({"states": {JobState.PENDING}, "ended_since": HOUR}, "finished jobs, got state pending"),
    ],
)
def test_a_question_that_nothing_could_answer_is_refused(fields: dict[str, Any], reason: str) -> None:
    with pytest.raises(InvalidQuery, match=reason):
        JobQuery(**fields)


def test_no_more_are_counted_than_is_said(engine: Engine) -> None:
    insert_jobs(engine, "pending", count=20)
    insert_jobs(engine, "dead", count=20)

    assert jobs.count_jobs(transactions_on(engine), JobQuery(), limit=30, timeout=SECONDS).total == 31
    assert len(jobs.find_ids(transactions_on(engine), JobQuery(), limit=30, timeout=SECONDS)) == 31


def test_what_takes_too_long_is_given_up(engine: Engine) -> None:
    soon = timedelta(milliseconds=50)
    with engine.begin() as other:
        other.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))

        with pytest.raises(QueryTimeout, match="the query took longer than 50ms and was canceled"):
            jobs.get_page(transactions_on(engine), JobQuery(), limit=1, timeout=soon)
        with pytest.raises(QueryTimeout, match="the query took longer"):
            jobs.count_jobs(transactions_on(engine), JobQuery(), limit=1, timeout=soon)
        with pytest.raises(QueryTimeout, match="took longer"):
            jobs.list_dead(transactions_on(engine), limit=1, timeout=soon)


def test_what_runs_for_longest_and_what_died_last_come_first(engine: Engine) -> None:
    now = datetime.now(UTC)
    for number, ago, topic in ((2, 5, "d"), (4, 60, "a"), (3, 7, "c"), (1, 7, "b"), (5, 3, "e")):
        since = f"'{now - ago * MINUTE}'"
        insert_jobs(engine, "dead", topic=topic, updated_at=since, id=f"'{UUID(int=number)}'")
        insert_jobs(engine, "done", topic="well", updated_at=since)
        (job_id,) = insert_jobs(engine, "processing", topic=topic, id=f"'{UUID(int=10 + number)}'")
        run_sql(engine, f"UPDATE job SET claimed_at = {since} WHERE id = '{job_id}'")
    insert_jobs(engine, "dead", topic="long ago", updated_at="now() - interval '2 days'")

    in_flight = jobs.list_running(transactions_on(engine), limit=4, timeout=SECONDS)
    died = jobs.list_dead(transactions_on(engine), limit=4, timeout=SECONDS)

    assert "".join(job.topic for job in in_flight) == "abcd"
    assert "".join(job.topic for job in died) == "edcb"
    assert len(jobs.list_dead(transactions_on(engine), limit=10, timeout=SECONDS)) == 5
