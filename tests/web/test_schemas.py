"""Validation of query strings and request bodies."""

from __future__ import annotations

import re

import pytest

from tests.support.web import OFFLINE_ENGINE, ApiClient, bearer


@pytest.fixture(scope="module")
def api() -> ApiClient:
    """A client without a database, so that any request that passes validation returns 503."""
    return ApiClient(OFFLINE_ENGINE)


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("state=gone", "state.0: Input should be 'pending'"),
        ("stat=dead", "stat: Unknown field"),
        ("key=a&key=b", "key: Parameter cannot be repeated"),
        ("key=%00", "NUL"),
        ("key=%ff", "percent-encoded UTF-8"),
        ("key=\xff", "percent-encoded UTF-8"),
        ("payload.a..b=1", "names separated by dots"),
        ("payload=1", "payload: Input should be"),
        ("limit=0", "limit: Input should be greater than or equal to 1"),
        ("limit=501", "limit"),
        ("include=everything", "include.0: Input should be 'key'"),
        ("after=x", "Invalid cursor"),
        ("created_since=2026-12-01T00:00:00", "created_since: Input should be a timestamp"),
        ("created_since=0001-01-01T00:00:00%2B14:00", "created_since: Input should be a timestamp"),
        ("created_since=1e400d", "created_since: Input should be a timestamp"),
        ("ended_since=-1h", "ended_since: Input should be a timestamp"),
        ("state=pending&ended_since=1h", "finished"),
        pytest.param("&".join(["topic=a"] * 300), "more than 200 parameters", id="too-many"),
    ],
)
def test_invalid_query_string(api: ApiClient, query: str, message: str) -> None:
    response = api.app.test_client().get("/api/jobs", environ_overrides={"QUERY_STRING": query}, headers=bearer())

    assert response.status_code == 422, response.text
    assert response.mimetype == "application/problem+json"
    assert re.search(message, response.get_json()["detail"])


@pytest.mark.parametrize(
    ("path", "code"),
    [
        ("nowhere", 404),
        ("jobs/1", 404),
        ("topics?x=1", 422),
        ("throughput?period=1ms&buckets=500", 422),
        ("throughput?period=0", 422),
    ],
)
def test_invalid_path_or_parameter(api: ApiClient, path: str, code: int) -> None:
    assert api.get_error(path, code)


@pytest.mark.parametrize(
    ("body", "code", "message"),
    [
        (b"{", 400, "not valid JSON"),
        (b"[" * 100_000, 400, "not valid JSON"),
        (b"NaN", 400, "NaN is not allowed"),
        (b"1" * 5_000, 400, "not valid JSON"),
        (b"[]", 422, "should be an object"),
        (b"{}", 422, "exactly one of ids and filter"),
        (b'{"ids": [], "filter": {}}', 422, "exactly one of ids and filter"),
        (b'{"ids": [], "expected": 1}', 422, "require a filter"),
        (b'{"filter": {}}', 422, "requires either dry_run"),
        (b'{"filter": {}, "dry_run": true, "expected": 1}', 422, "requires either dry_run"),
        (b'{"filter": {}, "expected": -1}', 422, "expected: Input should be"),
        (b'{"filter": {}, "expected": true}', 422, "expected: Input should be"),
        (b'{"filter": {"topic": "a"}, "dry_run": true}', 422, "filter.topic: Unknown field"),
        (b'{"filter": {"topics": ["\\u0000"]}, "dry_run": true}', 422, "NUL"),
        (b'{"filter": {"key": ""}, "dry_run": true}', 422, "filter.key: String should have at least 1"),
        (b'{"filter": {"key": null}, "dry_run": true}', 422, "filter.key: Input should not be null"),
        (b'{"filter": {"topics": [""]}, "dry_run": true}', 422, "filter.topics.0: String should have at least 1"),
        (b'{"filter": {"key": "\\ud800"}, "dry_run": true}', 422, "unicode"),
        (b'{"filter": {"states": ["dead"]}, "dry_run": true}', 422, "filter.states.0: Input should be"),
        (b"x" * 2_000_000, 413, "exceeds"),
    ],
    ids=lambda value: repr(value)[:50],
)
def test_invalid_body(api: ApiClient, body: bytes, code: int, message: str) -> None:
    assert message in api.post("jobs/cancel", code=code, data=body, content_type="application/json")["detail"]


def test_replay_requires_finished_states(api: ApiClient) -> None:
    for job_filter in ({}, {"states": ["dead", "pending"]}, {"ended_since": "1h"}):
        detail = api.post("jobs/replay", {"filter": job_filter, "dry_run": True}, 422)["detail"]
        assert "filter.states" in detail


def test_unsupported_content_type_and_method(api: ApiClient) -> None:
    assert "must be application/json" in api.post("jobs/cancel", code=415, data={"ids": "1"})["detail"]
    assert "not allowed" in api.post("jobs", {}, 405)["detail"]


@pytest.mark.parametrize("name", ["state", "key", "created_since", "payload.a"])
def test_errors_omit_query_values(api: ApiClient, name: str) -> None:
    assert "s3cret" not in api.get_error(f"jobs?{name}=s3cret%00")


@pytest.mark.parametrize(
    "body", [{"ids": ["s3cret"]}, {"filter": {"payload": {"a": ["s3cret"]}}, "expected": "s3cret"}]
)
def test_errors_omit_body_values(api: ApiClient, body: object) -> None:
    assert "s3cret" not in api.post("jobs/cancel", body, 422)["detail"]
