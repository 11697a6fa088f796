"""The JSON API: what it tells, what it changes, and what it makes of odd input."""

from __future__ import annotations

from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest
from sqlalchemy import Engine, event, func, select, text

from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.web import backend, create_app
from tests.support.catalogs import run_sql
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row
from tests.support.web import TOKEN, Program, bearer


@pytest.fixture
def api(engine: Engine) -> Program:
    return Program(engine, masks=["password", "card.number"])


# -- what it tells


def test_topics_are_told_with_depth_age_rates_and_failures(engine: Engine, api: Program) -> None:
    insert_jobs(engine, "pending", topic="a", count=3)
    insert_jobs(engine, "pending", topic="a", available_at="now() + interval '1 h'")
    insert_jobs(engine, "failed", topic="a")
    insert_jobs(engine, "processing", topic="b", count=2)
    insert_jobs(engine, "done", topic="b", count=3)
    insert_jobs(engine, "dead", topic="b")
    insert_jobs(engine, "dead", topic="b", count=4, updated_at="now() - interval '2 h'")
    insert_jobs(engine, "dead", topic="c", updated_at="now() - interval '2 days'")

    a, b = api.get("topics")["topics"]

    assert a.pop("oldest_ready_seconds") == pytest.approx(900, abs=60)
    nothing = {"done": 0, "dead": 0, "canceled": 0}
    unknown = {"failure_share_last_hour": None, "failure_share_last_day": None}
    counts = {"ready": 4, "scheduled": 1, "in_flight": 0, "failed": 1}
    assert a == {"topic": "a", **counts, "last_hour": nothing, "last_day": nothing, **unknown}
    assert (b["in_flight"], b["failure_share_last_hour"], b["failure_share_last_day"]) == (2, 0.25, 5 / 8)
    assert (b["last_hour"], b["last_day"]) == ({**nothing, "done": 3, "dead": 1}, {**nothing, "done": 3, "dead": 5})


def test_throughput_is_told_from_the_table_itself(engine: Engine, api: Program) -> None:
    insert_jobs(engine, "done", topic="a", count=2, updated_at="now()")
    insert_jobs(engine, "dead", topic="a", updated_at="now() - interval '30 min'")
    insert_jobs(engine, "canceled", topic="b", updated_at="now() - interval '2 h'")
    insert_jobs(engine, "done", topic="b", updated_at="'infinity'")

    hour = api.get("throughput?period=1h&buckets=4")
    assert (hour["width_seconds"], len(hour["moments"]), list(hour["topics"])) == (900, 4, ["a"])
    assert hour["topics"]["a"]["done"] in ([0, 0, 0, 2], [0, 0, 2, 0])  # if a quarter began meanwhile
    assert sum(hour["topics"]["a"]["dead"][:3]) == 1
    assert sum(api.get("throughput?period=1d&buckets=24&topic=b")["topics"]["b"]["canceled"]) == 1
    assert hour["topics"]["a"].keys() == {"done", "dead", "canceled"}
    assert api.get("throughput?topic=nothing")["topics"] == {}
    assert api.get("throughput?period=7h&buckets=500")["topics"].keys() == {"a", "b"}


def test_holders_of_leases_are_told(engine: Engine, api: Program) -> None:
    insert_jobs(engine, "processing", count=2)
    run_sql(
        engine,
        "UPDATE job SET locked_until = now() - interval '1 min' WHERE id = (SELECT min(id::text)::uuid FROM job)",
    )
    insert_jobs(engine, "done")

    (holder,) = api.get("holders")["holders"]

    assert (holder["worker"], holder["leases"], holder["expired"]) == ("w1", 2, 1)
    assert holder["until"].endswith("Z")


def test_retention_is_told_as_far_as_it_is_known(engine: Engine, api: Program) -> None:
    insert_jobs(engine, "done", count=60, updated_at="now() - interval '40 days'")
    insert_jobs(engine, "dead", count=40)
    insert_jobs(engine, "canceled", updated_at="'-infinity'")
    run_sql(engine, "CREATE TABLE orders (n int, job_id uuid CONSTRAINT its_job REFERENCES job) PARTITION BY LIST (n)")
    run_sql(engine, "CREATE TABLE orders_1 PARTITION OF orders FOR VALUES IN (1)")
    assert api.get("retention")["rows"] is None
    run_sql(engine, "ANALYZE job")

    found = api.get("retention")

    assert (found["ttl_seconds"], found["due"]) == (None, None)
    assert (found["rows"]["done"], found["rows"]["dead"]) == (60, 40)
    assert found["oldest_end"] == "0001-06-01T00:00:00Z"
    assert found["held_by"] == [{"table": "orders", "constraint": "its_job"}]


def test_what_is_due_is_told_where_the_settings_are_known(engine: Engine, make_queue: Any) -> None:
    insert_jobs(engine, "done", count=3, updated_at="now() - interval '40 days'")
    insert_jobs(engine, "dead", count=2, updated_at="now() - interval '40 days'")
    app = create_app(make_queue(engine, retention_ttl_dead="0", retention_ttl="31d"), token=TOKEN)

    found = Program(app).get("retention")

    assert found["ttl_seconds"] == {"done": 31 * 86_400, "dead": 0, "canceled": 31 * 86_400}
    assert found["due"] == {"done": 3, "dead": 0, "canceled": 0}


def test_jobs_are_found_by_what_they_are(engine: Engine, api: Program) -> None:
    (old,) = insert_jobs(engine, "pending", topic="a", created_at="now() - interval '3 h'")
    (dead,) = insert_jobs(engine, "dead", topic="b", payload='\'{"customer": {"id": 42}}\'')
    (keyed,) = insert_jobs(
        engine, "done", topic="b", idempotency_key="'k&=%'", payload='\'{"customer": {"id": "42"}}\''
    )

    def found(query: str) -> set[UUID]:
        return set(map(UUID, api.ids(query)))

    assert found("") == {old, dead, keyed}
    assert found("topic=a&topic=b&state=dead&state=pending") == {old, dead}
    assert found("key=k%26%3D%25") == {keyed}
    assert found("created_until=2h") == {old}
    assert found("created_since=2h&created_until=2100-01-01T00:00:00%2B01:00") == {dead, keyed}
    assert found("ended_since=1h&state=done") == {keyed}
    assert found("payload.customer.id=42") == {dead, keyed}
    assert found("payload.customer.id=42&state=dead") == {dead}


def test_pages_of_the_api_lose_no_job(engine: Engine, api: Program) -> None:
    ids = [str(one) for one in insert_jobs(engine, "done", count=23)]  # all ended at the same moment

    assert sorted(api.ids("state=done&limit=5")) == sorted(ids)
    assert api.ids("limit=4") == sorted(ids, reverse=True)


def test_a_list_tells_the_consumer_s_own_only_where_it_is_asked_for(engine: Engine, api: Program) -> None:
    document = '{"password": "p", "card": {"number": [1]}, "n": 1e400, "é": "\\u2028"}'
    insert_jobs(
        engine,
        "dead",
        last_error="'secret-error'",
        idempotency_key="'secret-key'",
        payload=f"'{document}'",
        result="'1'",
    )

    plain = api.get("jobs")["jobs"][0]
    answer = api.app.test_client().get(
        "/api/jobs?include=key&include=error&include=payload&include=result", headers=bearer()
    )

    assert "secret" not in str(plain)
    assert "payload" not in plain
    assert answer.text.isascii()
    assert '"password": "\\u2022\\u2022\\u2022"' in answer.text
    assert '"number": "\\u2022\\u2022\\u2022"' in answer.text
    assert "1" + "0" * 400 in answer.text  # what jsonb makes of it; no float
    assert '"idempotency_key": "secret-key", "last_error": "secret-error"' in answer.text


def test_one_job_is_told_whole(engine: Engine, api: Program) -> None:
    (job_id,) = insert_jobs(engine, "dead", payload="'{\"password\": 1}'", result="'{\"password\": 2}'")
    (replay_id,) = insert_jobs(engine, "pending", idempotency_key=f"'replay:{job_id}'")

    found = api.get(f"jobs/{job_id}")

    assert (found["payload"], found["result"]) == ({"password": "•••"}, {"password": "•••"})
    assert found["replayed_by"] == {"id": str(replay_id), "state": "pending"}
    assert "no job has the id" in api.refused(f"jobs/{uuid4()}", 404)


def test_a_field_that_is_hidden_can_t_be_guessed_by_looking_for_it(api: Program) -> None:
    for path in ("password", "a.0.PassWord", "password.x", "card.number", "x.card.0.number"):
        assert "is hidden here" in api.refused(f"jobs?payload.{path}=1")
    assert (
        "is hidden"
        in api.post("jobs/cancel", {"filter": {"payload": {"password": "1"}}, "dry_run": True}, 422)["detail"]
    )
    api.get("jobs?payload.number=1")


# -- what takes too long


@pytest.mark.slow
def test_what_takes_too_long_is_not_known_and_the_answer_says_why(engine: Engine) -> None:
    api = Program(engine, budget=timedelta(milliseconds=50))
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))

        for path in ("jobs", f"jobs/{job_id}", "topics", "holders", "throughput", "retention"):
            assert "took longer than 50ms and was canceled" in api.refused(path, 503)
        assert api.post("jobs/cancel", {"filter": {}, "dry_run": True}, 503)["title"] == "Service Unavailable"
    assert Program(engine).get("jobs")["jobs"][0]["id"] == str(job_id)


def test_an_expensive_search_of_payloads_is_given_up(engine: Engine) -> None:
    insert_jobs(engine, "pending", count=20_000, payload="jsonb_build_object('text', repeat('x', 1000))")
    api = Program(engine, budget=timedelta(milliseconds=1))

    assert "the query took longer than 1ms" in api.refused("jobs?payload.a.b=1", 503)


@pytest.mark.slow
def test_a_count_that_takes_too_long_leaves_the_others(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    insert_jobs(engine, "pending")
    monkeypatch.setattr(stats_sql, "finished", lambda *_: select(func.pg_sleep(60)))

    (topic,) = Program(engine, budget=timedelta(seconds=2)).get("topics")["topics"]

    assert topic["ready"] == 1
    assert topic["last_hour"] is topic["last_day"] is topic["failure_share_last_day"] is None


def test_many_viewers_ask_the_database_once(engine: Engine, api: Program, monkeypatch: pytest.MonkeyPatch) -> None:
    for age in ("FRESH", "STALE"):
        monkeypatch.setattr(backend, age, timedelta(minutes=10))
    asked: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *arguments: asked.append(arguments[2]))
    (job_id,) = insert_jobs(engine, "pending")
    api.get("topics")
    api.get("throughput")
    asked.clear()

    for _ in range(5):
        assert api.get("topics")["topics"][0]["ready"] == 1
        api.get("throughput")
    assert asked == []
    api.post(f"jobs/{job_id}/cancel")
    assert api.get("topics")["topics"][0]["ready"] == 0


# -- what it changes


def test_one_job_is_canceled_and_replayed(engine: Engine, api: Program) -> None:
    (job_id,) = insert_jobs(engine, "pending")

    assert "only a job that is done" in api.post(f"jobs/{job_id}/replay", code=409)["detail"]
    assert api.post(f"jobs/{job_id}/cancel")["changed"] == 1
    assert api.post(f"jobs/{job_id}/cancel")["already"] == 1
    first = api.post(f"jobs/{job_id}/replay")["replays"][str(job_id)]
    again = api.post(f"jobs/{job_id}/replay")["replays"][str(job_id)]
    assert (first["created"], again) == (True, {**first, "created": False})
    assert count_by_state(engine) == {"canceled": 1, "pending": 1}
    for verb in ("cancel", "replay"):
        assert "no job has the id" in api.post(f"jobs/{uuid4()}/{verb}", code=404)["detail"]


def test_jobs_are_changed_by_their_ids(engine: Engine, api: Program) -> None:
    ids = [str(one) for one in (*insert_jobs(engine, "pending", count=2), *insert_jobs(engine, "dead"))]
    missing = str(uuid4())

    found = api.post("jobs/cancel", {"ids": [*ids, missing, ids[0]]})

    assert (found["changed"], found["already"], found["missing"]) == (2, 1, [missing])
    assert api.post("jobs/replay", {"ids": ids})["changed"] == 3


def test_what_a_filter_means_is_counted_before_it_is_changed(engine: Engine, api: Program) -> None:
    insert_jobs(engine, "dead", count=3, topic="a")
    insert_jobs(engine, "dead", topic="b")
    wanted = {"topics": ["a"], "states": ["dead"]}

    counted = api.post("jobs/replay", {"filter": wanted, "dry_run": True})
    assert counted == {"expected": 3, "is_more": False, "states": {"dead": 3}, "replayed": 0, "ended_since": "1d"}
    assert count_by_state(engine) == {"dead": 4}

    insert_jobs(engine, "dead", topic="a")
    refusal = api.post("jobs/replay", {"filter": wanted, "expected": 3}, 409)["detail"]
    assert refusal == "3 jobs were expected, and 4 match now: count them again; nothing was changed"
    assert count_by_state(engine) == {"dead": 5}

    assert api.post("jobs/replay", {"filter": wanted, "expected": 4})["changed"] == 4
    assert count_by_state(engine) == {"dead": 5, "pending": 4}
    assert api.post("jobs/replay", {"filter": wanted, "dry_run": True})["replayed"] == 4


def test_fewer_than_expected_are_fine(engine: Engine, api: Program) -> None:
    insert_jobs(engine, "pending", count=2)

    assert api.post("jobs/cancel", {"filter": {}, "expected": 10_000})["changed"] == 2


def test_more_than_one_request_may_change_is_refused(
    engine: Engine, api: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "MOST", 5)
    insert_jobs(engine, "pending", count=6)

    assert api.post("jobs/cancel", {"filter": {}, "dry_run": True})["states"] == {"pending": 6}
    refusal = api.post("jobs/cancel", {"filter": {}, "expected": 6}, 409)["detail"]
    assert refusal == "more than 5 jobs match, too many for one request: narrow the filter; nothing was changed"
    assert "6 ids are too many" in api.post("jobs/cancel", {"ids": [str(uuid4()) for _ in range(6)]}, 422)["detail"]
    assert count_by_state(engine) == {"pending": 6}


def test_a_job_that_somebody_holds_is_left_alone_and_said(
    engine: Engine, api: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.admin.bulk.RETRY_DELAYS", (0.0,))
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("SELECT FROM job FOR UPDATE"))

        assert "holds this job" in api.post(f"jobs/{job_id}/cancel", code=409)["detail"]
        assert api.post("jobs/cancel", {"ids": [str(job_id)]})["held"] == 1
    assert job_row(engine, job_id)["state"] == JobState.PENDING
