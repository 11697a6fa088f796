"""The JSON API: statistics, filters, timeouts, locked jobs, bulk limits, and attempts to bypass a mask."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from threading import Event
from uuid import UUID, uuid4

import pytest
from sqlalchemy import URL, Engine, create_engine, text

from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.web import backend
from tests.support.proxies import muted
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row
from tests.support.web import ApiClient

pytestmark = pytest.mark.extended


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

    with monkeypatch.context() as patch:  # one second for this request only: the others may be slow
        patch.setattr("sqlalchemy_brooq.web.backend.CLIENT_TIMEOUT_MARGIN", timedelta(seconds=-29))
        assert api.get("holders", 503)["detail"] == "Could not connect to the database."
    frozen.clear()
    assert api.get("holders") == {"holders": []}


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
