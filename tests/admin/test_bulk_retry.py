"""The filters for error text and the last change, and retrying in bulk, in the commands, the API and the dashboard."""

from __future__ import annotations

from datetime import timedelta
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.testing import drain
from tests.support.commands import invoke, invoke_json
from tests.support.incident import insert_child, insert_steps, update_job
from tests.support.queues import MakeQueue, add_jobs
from tests.support.recording import capture_notifications, committed_jobs
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row
from tests.support.web import READ_TOKEN, ApiClient, bearer

LATER = "now() + interval '1 h'"
GATEWAY = "'HTTPError: 502 Bad Gateway'"
DECLINED = "'HTTPError: 402 card declined'"


@pytest.fixture
def api(engine: Engine) -> ApiClient:
    return ApiClient(engine, statement_timeout=timedelta(seconds=30))


def submit(api: ApiClient, **form: object) -> str:
    return api.app.test_client().post("/jobs/bulk", data=form, headers=bearer()).text


def ready_ids(url: URL) -> set[UUID]:
    return {UUID(job["id"]) for job in invoke_json(url, "jobs") if job["is_ready"]}


# Filters


@pytest.mark.parametrize(
    "interface", ["command", *(pytest.param(name, marks=pytest.mark.slow) for name in ("api", "dashboard"))]
)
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


def test_error_text_is_literal(engine: Engine, database_url: URL) -> None:
    errors = ["E: 100% full", "E: 1000 full", "E: a_b", "E: axb", "E: c\\d", "E: cd\nsecond line", None]
    for job_id, error in zip(insert_jobs(engine, "failed", count=len(errors)), errors, strict=True):
        update_job(engine, job_id, last_error=error)

    def search(text: str) -> list[str]:
        return [job["last_error"] for job in invoke_json(database_url, "jobs", "--error", text, "--with", "error")]

    assert [search(text) for text in ("0% f", "a_b", "c\\d", "second")] == [[errors[n]] for n in (0, 2, 4, 5)]
    assert search("FULL") == search(".*") == []


def test_since_and_until_apply_to_the_last_change(engine: Engine, database_url: URL, api: ApiClient) -> None:
    early, middle, late = (
        {str(insert_jobs(engine, state, updated_at=f"'2020-01-01 {hour}:00Z'")[0]) for state in ("failed", "dead")}
        for hour in ("08", "09", "10")
    )
    cases: list[tuple[dict[str, str], set[str]]] = [
        ({"since": "2020-01-01T09:00Z"}, middle | late),
        ({"until": "2020-01-01T09:00Z"}, early),
        ({"until": "2021-01-01T00:00Z"}, early | middle | late),
        ({"since": "2020-01-01T04:00-05:00", "until": "2020-01-01T10:00Z"}, middle),
    ]

    for bounds, expected in cases:
        jobs = invoke_json(database_url, "jobs", *(f"--{name}={value}" for name, value in bounds.items()))
        query = "&".join(f"{name}={value}" for name, value in bounds.items())
        page = api.get_page(f"/jobs?{query.replace('Z', '')}")  # the form is in UTC
        assert {job["id"] for job in jobs} == set(api.list_ids(query)) == expected
        assert {job_id for job_id in early | middle | late if job_id in page} == expected
    confirmation = api.get_page(f"/jobs/bulk?action=replay&everything=1&{query}")
    assert "since 2020-01-01 09:00:00 UTC until 2020-01-01 10:00:00 UTC" in confirmation
    assert invoke("cancel", "--until", "2020-01-01T09:00Z", "--yes", url=database_url).out == "canceled 1 job\n"


def test_default_period_is_stated(engine: Engine, database_url: URL, api: ApiClient) -> None:
    insert_jobs(engine, "dead", last_error=GATEWAY)
    insert_jobs(engine, "dead", last_error=GATEWAY, updated_at="now() - interval '3 days'")
    confirm = "/jobs/bulk?action=replay&everything=1&error=502"

    def count(**bounds: str) -> tuple[int, str | None]:
        result = api.post("jobs/replay", {"filter": {"states": ["dead"], "error": "502", **bounds}, "dry_run": True})
        return result["expected"], result["ended_since"]

    assert [count(), count(since="7d"), count(until="1m")] == [(1, "1d"), (2, "7d"), (2, None)]
    assert "Older jobs are not included" in api.get_page(confirm)
    assert "Older jobs are not included" not in api.get_page(f"{confirm}&within=7d")
    assert invoke("replay", "--state", "dead", "--error", "502", "-y", url=database_url).out == "replayed 2 jobs\n"


@pytest.mark.parametrize("mask", ["last_error", "errors", "error"])
def test_masked_errors_cannot_be_searched(engine: Engine, mask: str) -> None:
    api = ApiClient(engine, masks=[mask])
    client = api.app.test_client()

    assert api.get_error("jobs?error=a") == "error: Masked fields cannot be searched"
    api.post("jobs/retry", {"filter": {"error": "a"}, "dry_run": True}, code=422)
    api.post("jobs/cancel", {"filter": {"error": "a"}, "expected": 0}, code=422)
    for path in ("/jobs?error=a", "/jobs/part?error=a", "/jobs/bulk?action=replay&everything=1&error=a"):
        assert client.get(path, headers=bearer()).status_code == 422


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("cancel --topic t --error=", "the error text must not be empty"),
        ("jobs --since 2026-12-01T08:30", "--since: expected a timestamp with a time zone, such as"),
        ("jobs --until 2h", "--until: expected a timestamp"),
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


# Retrying


@pytest.mark.parametrize("interface", ["command", "api", "dashboard"])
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


def test_retry_ends_no_sleep_or_wait(
    engine: Engine, session: Session, database_url: URL, api: ApiClient, make_queue: MakeQueue
) -> None:
    queue = make_queue(engine)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        if claim.payload == "sleep":
            claim.sleep("nap", "1d")
        if claim.payload == "receive":
            claim.receive("approval", timeout="1d")
        raise brooq.Snooze("1d")

    sleeping, receiving, snoozed = add_jobs(engine, *(brooq.Job("t", name) for name in ("sleep", "receive", "snooze")))
    drain(session, queue)
    session.commit()
    insert_steps(engine, snoozed, {"over": {"sleep": 0.0}, "text": {"sleep": "long"}, "flag": {"sleep": True}, "n": 1})
    insert_steps(engine, snoozed, {"int": {"sleep": 28800}, "more": {"sleep": 7.5, "a": 1}, "later": {"sleep": 1e6}})
    suspended = sleeping, receiving, insert_child(engine, snoozed)
    before = [job_row(engine, job_id) for job_id in suspended]

    offers = ['id="run-now"' in api.get_page(f"/jobs/{job_id}") for job_id in (*suspended, snoozed)]
    assert offers == [False, False, False, True]
    for job_id in suspended:
        assert "sleeps, or waits" in api.post(f"jobs/{job_id}/run", code=409)["detail"]
        assert invoke("retry", str(job_id), url=database_url).code == 1
    assert "add --state pending" in invoke("retry", "--error", "none", url=database_url).err
    result = invoke("retry", "--state", "pending", "--yes", url=database_url)

    assert (result.code, result.out) == (0, "retried 1 job; 3 waiting for a sleep, a message or parents\n")
    assert [job_row(engine, job_id) for job_id in suspended] == before
    assert ready_ids(database_url) == {snoozed}
