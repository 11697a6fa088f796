"""The endpoints of the JSON API."""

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
from tests.support.web import (
    TOKEN,
    ApiClient,
    bearer,
)


@pytest.fixture
def api(engine: Engine) -> ApiClient:
    return ApiClient(engine, masks=["password", "card.number"])


def test_list_topics(engine: Engine, api: ApiClient) -> None:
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
    zeros = {"done": 0, "dead": 0, "canceled": 0}
    unknown = {"failure_share_last_hour": None, "failure_share_last_day": None, "pause": None, "override": None}
    counts = {"ready": 4, "scheduled": 1, "blocked": 0, "in_flight": 0, "failed": 1, "paused": False, "unserved": True}
    counts |= {"failed_scheduled": 0, "replayed_last_hour": 0, "held": False, "held_keys": 0}
    counts |= {"awaiting_message": 0, "is_last_day_estimated": False}
    assert a == {"topic": "a", **counts, "last_hour": zeros, "last_day": zeros, **unknown}
    assert (b["in_flight"], b["failure_share_last_hour"], b["failure_share_last_day"]) == (2, 0.25, 5 / 8)
    assert (b["last_hour"], b["last_day"]) == ({**zeros, "done": 3, "dead": 1}, {**zeros, "done": 3, "dead": 5})


def test_throughput(engine: Engine, api: ApiClient) -> None:
    insert_jobs(engine, "done", topic="a", count=2, updated_at="now()")
    insert_jobs(engine, "dead", topic="a", updated_at="now() - interval '30 min'")
    insert_jobs(engine, "canceled", topic="b", updated_at="now() - interval '2 h'")
    insert_jobs(engine, "done", topic="b", updated_at="'infinity'")

    hour = api.get("throughput?period=1h&buckets=4")
    assert (hour["width_seconds"], len(hour["bucket_starts"]), list(hour["topics"])) == (900, 4, ["a"])
    assert hour["topics"]["a"]["done"] in ([0, 0, 0, 2], [0, 0, 2, 0])  # a new bucket may have started
    assert sum(hour["topics"]["a"]["dead"][:3]) == 1
    assert sum(api.get("throughput?period=1d&buckets=24&topic=b")["topics"]["b"]["canceled"]) == 1
    assert hour["topics"]["a"].keys() == {"done", "dead", "canceled"}
    assert api.get("throughput?topic=nothing")["topics"] == {}
    assert api.get("throughput?period=7h&buckets=500")["topics"].keys() == {"a", "b"}


def test_list_holders(engine: Engine, api: ApiClient) -> None:
    insert_jobs(engine, "processing", count=2)
    run_sql(
        engine,
        "UPDATE job SET locked_until = now() - interval '1 min' WHERE id = (SELECT min(id::text)::uuid FROM job)",
    )
    insert_jobs(engine, "done")

    (holder,) = api.get("holders")["holders"]

    assert (holder["worker"], holder["leases"], holder["expired"]) == ("w1", 2, 1)
    assert holder["until"].endswith("Z")


def test_retention_without_queue(engine: Engine, api: ApiClient) -> None:
    insert_jobs(engine, "done", count=60, updated_at="now() - interval '40 days'")
    insert_jobs(engine, "dead", count=40)
    insert_jobs(engine, "canceled", updated_at="'-infinity'")
    run_sql(
        engine, "CREATE TABLE orders (n int, job_id uuid CONSTRAINT orders_job_fk REFERENCES job) PARTITION BY LIST (n)"
    )
    run_sql(engine, "CREATE TABLE orders_1 PARTITION OF orders FOR VALUES IN (1)")
    assert api.get("retention")["rows"] is None
    run_sql(engine, "ANALYZE job")

    result = api.get("retention")

    assert (result["ttl_seconds"], result["due"]) == (None, None)
    assert (result["rows"]["done"], result["rows"]["dead"]) == (60, 40)
    assert result["oldest_end"] == "0001-06-01T00:00:00Z"
    assert result["held_by"] == [{"table": "orders", "constraint": "orders_job_fk"}]


def test_retention_with_queue_counts_due_jobs(engine: Engine, make_queue: Any) -> None:
    insert_jobs(engine, "done", count=3, updated_at="now() - interval '40 days'")
    insert_jobs(engine, "dead", count=2, updated_at="now() - interval '40 days'")
    app = create_app(make_queue(engine, retention_ttl_dead="0", retention_ttl="31d"), token=TOKEN)

    result = ApiClient(app).get("retention")

    assert result["ttl_seconds"] == {"done": 31 * 86_400, "dead": 0, "canceled": 31 * 86_400}
    assert result["due"] == {"done": 3, "dead": 0, "canceled": 0}


def test_job_filters(engine: Engine, api: ApiClient) -> None:
    (old,) = insert_jobs(engine, "pending", topic="a", created_at="now() - interval '3 h'")
    (dead,) = insert_jobs(engine, "dead", topic="b", payload='\'{"customer": {"id": 42}}\'')
    (keyed,) = insert_jobs(
        engine, "done", topic="b", idempotency_key="'k&=%'", payload='\'{"customer": {"id": "42"}}\''
    )

    def search(query: str) -> set[UUID]:
        return set(map(UUID, api.list_ids(query)))

    assert search("") == {old, dead, keyed}
    assert search("topic=a&topic=b&state=dead&state=pending") == {old, dead}
    assert search("key=k%26%3D%25") == {keyed}
    assert search("created_until=2h") == {old}
    assert search("created_since=2h&created_until=2100-01-01T00:00:00%2B01:00") == {dead, keyed}
    assert search("ended_since=1h&state=done") == {keyed}
    assert search("payload.customer.id=42") == {dead, keyed}
    assert search("payload.customer.id=42&state=dead") == {dead}


def test_pagination_returns_every_job(engine: Engine, api: ApiClient) -> None:
    ids = [str(job_id) for job_id in insert_jobs(engine, "done", count=23)]  # with identical timestamps

    assert sorted(api.list_ids("state=done&limit=5")) == sorted(ids)
    assert api.list_ids("limit=4") == sorted(ids, reverse=True)


def test_private_fields_require_include(engine: Engine, api: ApiClient) -> None:
    document = '{"password": "p", "card": {"number": [1]}, "n": 1e400, "é": "\\u2028"}'
    insert_jobs(
        engine,
        "dead",
        last_error="'secret-error'",
        idempotency_key="'secret-key'",
        payload=f"'{document}'",
        result="'1'",
    )

    default = api.get("jobs")["jobs"][0]
    response = api.app.test_client().get(
        "/api/jobs?include=key&include=error&include=payload&include=result", headers=bearer()
    )

    assert "secret" not in str(default)
    assert "payload" not in default
    assert response.text.isascii()
    assert '"password": "\\u2022\\u2022\\u2022"' in response.text
    assert '"number": "\\u2022\\u2022\\u2022"' in response.text
    assert "1" + "0" * 400 in response.text  # exact, not converted to a float
    assert '"idempotency_key": "secret-key", "last_error": "secret-error"' in response.text


def test_show_job(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "dead", payload="'{\"password\": 1}'", result="'{\"password\": 2}'")
    (replay_id,) = insert_jobs(engine, "pending", idempotency_key=f"'replay:{job_id}'")

    result = api.get(f"jobs/{job_id}")

    assert (result["payload"], result["result"]) == ({"password": "•••"}, {"password": "•••"})
    assert result["replayed_by"] == {"id": str(replay_id), "state": "pending"}
    assert "no job has the id" in api.get_error(f"jobs/{uuid4()}", 404)


def test_masked_field_cannot_be_searched(api: ApiClient) -> None:
    for path in ("password", "a.0.PassWord", "password.x", "card.number", "x.card.0.number"):
        assert "Masked fields" in api.get_error(f"jobs?payload.{path}=1")
    assert (
        "Masked fields"
        in api.post("jobs/cancel", {"filter": {"payload": {"password": "1"}}, "dry_run": True}, 422)["detail"]
    )
    api.get("jobs?payload.number=1")


def test_query_timeout_returns_503(engine: Engine) -> None:
    api = ApiClient(engine, statement_timeout=timedelta(milliseconds=50))
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))

        for path in ("jobs", f"jobs/{job_id}", "topics", "holders", "throughput", "retention"):
            assert "took longer than 50ms and was canceled" in api.get_error(path, 503)
        assert api.post("jobs/cancel", {"filter": {}, "dry_run": True}, 503)["title"] == "Service Unavailable"
    assert ApiClient(engine).get("jobs")["jobs"][0]["id"] == str(job_id)


def test_slow_payload_search_times_out(engine: Engine) -> None:
    insert_jobs(engine, "pending", count=20_000, payload="jsonb_build_object('text', repeat('x', 1000))")
    api = ApiClient(engine, statement_timeout=timedelta(milliseconds=1))

    assert "the query took longer than 1ms" in api.get_error("jobs?payload.a.b=1", 503)


@pytest.mark.slow
def test_slow_count_does_not_affect_other_counts(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    insert_jobs(engine, "pending")
    monkeypatch.setattr(stats_sql, "finished", lambda *_: select(func.pg_sleep(60)))

    (topic,) = ApiClient(engine, statement_timeout=timedelta(seconds=2)).get("topics")["topics"]

    assert topic["ready"] == 1
    assert topic["last_hour"] is topic["last_day"] is topic["failure_share_last_day"] is None


def test_statistics_are_cached_until_a_change(engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("CACHE_TTL", "MAX_CACHE_TTL"):
        monkeypatch.setattr(backend, name, timedelta(minutes=10))
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    (job_id,) = insert_jobs(engine, "pending")
    api.get("topics")
    api.get("throughput")
    statements.clear()

    for _ in range(5):
        assert api.get("topics")["topics"][0]["ready"] == 1
        api.get("throughput")
    assert statements == []
    api.post(f"jobs/{job_id}/cancel")
    assert api.get("topics")["topics"][0]["ready"] == 0


def test_cancel_and_replay_one_job(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "pending")

    assert "Only done, dead or canceled" in api.post(f"jobs/{job_id}/replay", code=409)["detail"]
    assert api.post(f"jobs/{job_id}/cancel")["changed"] == 1
    assert api.post(f"jobs/{job_id}/cancel")["already"] == 1
    first = api.post(f"jobs/{job_id}/replay")["replays"][str(job_id)]
    again = api.post(f"jobs/{job_id}/replay")["replays"][str(job_id)]
    assert (first["created"], again) == (True, {**first, "created": False})
    assert count_by_state(engine) == {"canceled": 1, "pending": 1}
    for verb in ("cancel", "replay"):
        assert "no job has the id" in api.post(f"jobs/{uuid4()}/{verb}", code=404)["detail"]


def test_cleared_payload_is_not_replayed(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "done", meta="jsonb_build_object('payload_cleared', true)")

    assert "payload was cleared" in api.post(f"jobs/{job_id}/replay", code=409)["detail"]


def test_bulk_action_by_ids(engine: Engine, api: ApiClient) -> None:
    ids = [str(job_id) for job_id in (*insert_jobs(engine, "pending", count=2), *insert_jobs(engine, "dead"))]
    missing = str(uuid4())

    result = api.post("jobs/cancel", {"ids": [*ids, missing, ids[0]]})

    assert (result["changed"], result["already"], result["missing"]) == (2, 1, [missing])
    assert api.post("jobs/replay", {"ids": ids})["changed"] == 3


def test_bulk_action_requires_current_count(engine: Engine, api: ApiClient) -> None:
    insert_jobs(engine, "dead", count=3, topic="a")
    insert_jobs(engine, "dead", topic="b")
    job_filter = {"topics": ["a"], "states": ["dead"]}

    counted = api.post("jobs/replay", {"filter": job_filter, "dry_run": True})
    assert counted == {
        "expected": 3,
        "has_more": False,
        "states": {"dead": 3},
        "replayed": 0,
        "hooks": 0,
        "ended_since": "1d",
    }
    assert count_by_state(engine) == {"dead": 4}

    insert_jobs(engine, "dead", topic="a")
    detail = api.post("jobs/replay", {"filter": job_filter, "expected": 3}, 409)["detail"]
    assert detail == "The count has grown from 3 to 4. Nothing was changed."
    assert count_by_state(engine) == {"dead": 5}

    assert api.post("jobs/replay", {"filter": job_filter, "expected": 4})["changed"] == 4
    assert count_by_state(engine) == {"dead": 5, "pending": 4}
    assert api.post("jobs/replay", {"filter": job_filter, "dry_run": True})["replayed"] == 4


def test_fewer_matches_than_expected_are_accepted(engine: Engine, api: ApiClient) -> None:
    insert_jobs(engine, "pending", count=2)

    assert api.post("jobs/cancel", {"filter": {}, "expected": 10_000})["changed"] == 2


def test_bulk_limit_is_enforced(engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "MAX_BULK_JOBS", 5)
    insert_jobs(engine, "pending", count=6)

    assert api.post("jobs/cancel", {"filter": {}, "dry_run": True})["states"] == {"pending": 6}
    detail = api.post("jobs/cancel", {"filter": {}, "expected": 6}, 409)["detail"]
    assert detail == "More than 5 jobs match. Nothing was changed; narrow the filter."
    assert "At most 5 IDs" in api.post("jobs/cancel", {"ids": [str(uuid4()) for _ in range(6)]}, 422)["detail"]
    assert count_by_state(engine) == {"pending": 6}


def test_locked_job_is_skipped(engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.admin.bulk.RETRY_DELAYS", (0.0,))
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("SELECT FROM job FOR UPDATE"))

        assert "locked by another transaction" in api.post(f"jobs/{job_id}/cancel", code=409)["detail"]
        assert api.post("jobs/cancel", {"ids": [str(job_id)]})["locked"] == 1
    assert job_row(engine, job_id)["state"] == JobState.PENDING


@pytest.mark.parametrize("query", ["created_since=9999-12-31T23:59:59Z", "created_since=36500d", "key=" + "x" * 5_000])
def test_extreme_filter_values_are_accepted(api: ApiClient, query: str) -> None:
    assert api.get(f"jobs?{query}")["jobs"] == []


@pytest.mark.parametrize("index", ["0", "-1", "%2B0", "%200", "0.0"])
def test_array_index_does_not_bypass_mask(engine: Engine, index: str) -> None:
    insert_jobs(engine, "pending", payload='\'{"cards": [[{"number": "4711"}], {"number": "4711"}]}\'')
    insert_jobs(engine, "pending", payload='\'{"cards": [{"number": "4711"}]}\'')
    query = f"jobs?payload.cards.{index}.number=4711"

    assert len(ApiClient(engine).get(query)["jobs"]) == 1 + (index == "-1")
    assert "Masked fields" in ApiClient(engine, masks=["cards.number"]).get_error(query)


def test_object_search_is_rejected_with_masks(engine: Engine) -> None:
    insert_jobs(engine, "pending", payload='\'{"card": {"pin": "4711"}}\'')
    query = "jobs?payload.card=%7B%22pin%22%3A%20%224711%22%7D"

    assert len(ApiClient(engine).get(query)["jobs"]) == 1
    assert "Objects and arrays cannot be searched" in ApiClient(engine, masks=["pin"]).get_error(query)
