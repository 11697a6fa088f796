"""The endpoints of the JSON API."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.web import create_app
from tests.support.dashboard import audit_lines
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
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
