"""Retrying and replaying jobs by their error, in the commands, the API and the dashboard."""

from __future__ import annotations

from uuid import UUID

import pytest
from sqlalchemy import URL, Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import bulk
from tests.support.commands import invoke
from tests.support.operations import ready_ids
from tests.support.recording import capture_notifications, committed_jobs
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row
from tests.support.web import READ_TOKEN, ApiClient, bearer

LATER = "now() + interval '1 h'"
GATEWAY = "'HTTPError: 502 Bad Gateway'"
INTERFACES = ["command", *(pytest.param(name, marks=pytest.mark.extended) for name in ("api", "dashboard"))]
DECLINED = "'HTTPError: 402 card declined'"


def submit(api: ApiClient, **form: object) -> str:
    return api.app.test_client().post("/jobs/bulk", data=form, headers=bearer()).text


@pytest.mark.parametrize("interface", INTERFACES)
@pytest.mark.extended
def test_replay_only_the_gateway_errors(engine: Engine, database_url: URL, api: ApiClient, interface: str) -> None:
    gateway = insert_jobs(engine, "dead", count=480, last_error=GATEWAY)
    insert_jobs(engine, "dead", count=120, last_error=DECLINED)
    error = "HTTPError: 502"

    if interface == "command":
        result = invoke("replay", "--state", "dead", "--error", error, url=database_url, stdin="y\n")
        assert (result.err, result.out) == ("Replay 480 jobs (480 dead)? y\n", "replayed 480 jobs\n")
    elif interface == "api":
        body = {"filter": {"states": ["dead"], "error": error}}
        assert api.post("jobs/replay", {**body, "dry_run": True})["expected"] == 480
        api.post("jobs/replay", {**body, "expected": 480})
    else:
        page = api.get_page(f"/jobs/bulk?action=replay&everything=1&error={error}")
        assert "Replay 480 jobs?" in page
        assert f"<code>{error}</code>" in page
        assert f'<input type="hidden" name="error" value="{error}">' in page
        submit(api, action="replay", everything=1, error=error, expected=480)

    assert sorted(UUID(job.meta["replays"]) for job in committed_jobs(engine) if job.meta) == sorted(gateway)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("cancel --topic t --error=", "the error text must not be empty"),
        ("jobs --since 2026-12-01T08:30", "--since: expected a timestamp with a time zone, such as"),
        ("jobs --until 0001-01-01T00:00+14:00", "--until: expected a timestamp"),
        ("jobs --since 2026-12-01T09:00Z --until 2026-12-01T10:00+01:00", "--since must be before --until"),
        ("jobs --waiting ready --state dead", "--waiting applies only to pending and failed jobs"),
        ("retry", "pass either job IDs or filters"),
        ("retry --state dead", "only pending and failed jobs can be retried: use replay"),
        ("retry --ended-within 1h", "only pending and failed jobs can be retried"),
    ],
)
def test_usage_errors(arguments: str, message: str) -> None:
    result = invoke(*arguments.split())

    assert result.code == 2
    assert result.error.startswith(message)


@pytest.mark.parametrize("interface", INTERFACES)
def test_retry_matches_only_failed_jobs(engine: Engine, database_url: URL, api: ApiClient, interface: str) -> None:
    failed = insert_jobs(engine, "failed", count=2, available_at=LATER, last_error=GATEWAY)
    insert_jobs(engine, "failed", available_at=LATER, last_error=DECLINED)
    insert_jobs(engine, "pending", available_at=LATER, last_error=GATEWAY)

    with capture_notifications(database_url) as notifications:
        if interface == "command":
            assert "use --yes to retry 2 jobs (2 failed)" in invoke("retry", "--error", "502", url=database_url).error
            assert invoke("retry", "--error", "502", "--yes", url=database_url).out == "retried 2 jobs\n"
        elif interface == "api":
            body = {"filter": {"error": "502"}}
            assert api.post("jobs/retry", {**body, "dry_run": True})["states"] == {"failed": 2}
            api.post("jobs/retry", {**body, "expected": 1}, code=409)
            ApiClient(api.app, READ_TOKEN).post("jobs/retry", {**body, "expected": 2}, code=403)
            assert api.post("jobs/retry", {**body, "expected": 2})["changed"] == 2
        else:
            assert 'id="retry-matching"' in api.get_page("/jobs?error=502")
            assert "Run 2 jobs now?" in api.get_page("/jobs/bulk?action=retry&everything=1&error=502")
            assert "2 jobs made ready" in submit(api, action="retry", everything=1, error="502", expected=2)
        assert notifications() == ["t"]

    assert ready_ids(database_url) == set(failed)


@pytest.mark.extended
def test_retry_by_id(engine: Engine, database_url: URL, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "RETRY_DELAYS", ())
    failed, scheduled = (insert_jobs(engine, state, available_at=LATER)[0] for state in ("failed", "pending"))
    ready, dead = (insert_jobs(engine, state)[0] for state in ("failed", "dead"))
    before = job_row(engine, ready)

    with engine.begin() as connection:
        brooq.cancel(connection, failed)
        assert "1 job locked" in invoke("retry", str(failed), url=database_url).err
        connection.rollback()
    result = invoke("retry", str(failed), str(scheduled), str(ready), url=database_url)
    assert (result.code, result.out) == (0, "retried 2 jobs; 1 already ready\n")
    assert job_row(engine, ready) == before  # it keeps its place in the queue

    result = invoke("retry", str(dead), url=database_url)
    assert (result.code, result.out) == (1, "retried 0 jobs; 1 processing or finished\n")
    assert "use replay" in result.err
