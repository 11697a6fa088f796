"""The endpoints of the JSON API."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from threading import Event
from typing import Any
from uuid import UUID, uuid4

import pytest
from sqlalchemy import URL, Engine, create_engine, text

from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.web import backend, create_app
from tests.support.dashboard import audit_lines
from tests.support.proxies import muted
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row
from tests.support.web import TOKEN, ApiClient, bearer


@pytest.fixture
def api(engine: Engine) -> ApiClient:
    return ApiClient(engine, masks=["password", "card.number"])


def test_retention_with_queue_counts_due_jobs(engine: Engine, make_queue: Any) -> None:
    insert_jobs(engine, "done", count=3, updated_at="now() - interval '40 days'")
    insert_jobs(engine, "dead", count=2, updated_at="now() - interval '40 days'")
    app = create_app(make_queue(engine, retention_ttl_dead="0", retention_ttl="31d"), token=TOKEN)

    result = ApiClient(app).get("retention")

    assert result["ttl_seconds"] == {"done": 31 * 86_400, "dead": 0, "canceled": 31 * 86_400}
    assert result["due"] == {"done": 3, "dead": 0, "canceled": 0}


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


def test_pause_and_resume(api: ApiClient, caplog: pytest.LogCaptureFixture) -> None:
    assert api.post("topics/mail/pause") == {"paused": True, "changed": True}
    assert api.post("topics/mail/pause") == {"paused": True, "changed": False}
    assert [(topic["topic"], topic["paused"]) for topic in api.get("topics")["topics"]] == [("mail", True)]
    assert api.post("topics/mail/resume") == {"paused": False, "changed": True}
    assert api.get("topics")["topics"] == []
    assert audit_lines(caplog) == ["paused 1: topics=mail", "paused 0: topics=mail", "resumed 1: topics=mail"]
    api.post("topics/Not%20Valid/pause", code=422)


@pytest.fixture
def freezable_engine(database_url: URL) -> Iterator[tuple[Engine, Event]]:
    """An engine, and an event that makes its server stop responding."""
    with muted(database_url) as (url, frozen):
        engine = create_engine(url)
        yield engine, frozen
        engine.dispose()


def test_frozen_server_times_out_and_recovers(
    freezable_engine: tuple[Engine, Event], monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, frozen = freezable_engine
    api = ApiClient(engine, statement_timeout="30s")
    api.get("holders")
    frozen.set()

    with monkeypatch.context() as patch:  # a fifth of a second for this request only: the others may be slow
        patch.setattr("sqlalchemy_brooq.web.backend.CLIENT_TIMEOUT_MARGIN", timedelta(seconds=-29.8))
        assert api.get("holders", 503)["detail"] == "Could not connect to the database."
    frozen.clear()
    assert api.get("holders") == {"holders": []}


@pytest.mark.extended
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


def test_query_timeout_returns_503(engine: Engine) -> None:
    api = ApiClient(engine, statement_timeout=timedelta(milliseconds=50))
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("LOCK TABLE job IN ACCESS EXCLUSIVE MODE"))

        for path in ("jobs", f"jobs/{job_id}", "topics", "holders", "throughput", "retention"):
            assert "took longer than 50ms and was canceled" in api.get_error(path, 503)
        assert api.post("jobs/cancel", {"filter": {}, "dry_run": True}, 503)["title"] == "Service Unavailable"
    assert ApiClient(engine).get("jobs")["jobs"][0]["id"] == str(job_id)


def test_bulk_limit_is_enforced(engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "MAX_BULK_JOBS", 5)
    insert_jobs(engine, "pending", count=6)

    assert api.post("jobs/cancel", {"filter": {}, "dry_run": True})["states"] == {"pending": 6}
    detail = api.post("jobs/cancel", {"filter": {}, "expected": 6}, 409)["detail"]
    assert detail == "More than 5 jobs match. Nothing was changed; narrow the filter."
    assert "At most 5 IDs" in api.post("jobs/cancel", {"ids": [str(uuid4()) for _ in range(6)]}, 422)["detail"]
    assert count_by_state(engine) == {"pending": 6}


@pytest.mark.extended
def test_locked_job_is_skipped(engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.admin.bulk.RETRY_DELAYS", (0.0,))
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as other:
        other.execute(text("SELECT FROM job FOR UPDATE"))

        assert "locked by another transaction" in api.post(f"jobs/{job_id}/cancel", code=409)["detail"]
        assert api.post("jobs/cancel", {"ids": [str(job_id)]})["locked"] == 1
    assert job_row(engine, job_id)["state"] == JobState.PENDING


def test_object_search_is_rejected_with_masks(engine: Engine) -> None:
    insert_jobs(engine, "pending", payload='\'{"card": {"pin": "4711"}}\'')
    query = "jobs?payload.card=%7B%22pin%22%3A%20%224711%22%7D"

    assert len(ApiClient(engine).get(query)["jobs"]) == 1
    assert "Objects and arrays cannot be searched" in ApiClient(engine, masks=["pin"]).get_error(query)


@pytest.mark.extended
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
