"""The filters for error text and the last change, and the jobs that a retry leaves alone."""

from __future__ import annotations

import pytest
from sqlalchemy import URL, Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import drain
from tests.support.commands import invoke, invoke_json
from tests.support.incident import insert_child, insert_steps, update_job
from tests.support.operations import ready_ids
from tests.support.queues import MakeQueue, add_jobs
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row
from tests.support.web import ApiClient, bearer

pytestmark = pytest.mark.extended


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


@pytest.mark.parametrize("mask", ["last_error", "error"])
def test_masked_errors_cannot_be_searched(engine: Engine, mask: str) -> None:
    api = ApiClient(engine, masks=[mask])
    client = api.app.test_client()

    assert api.get_error("jobs?error=a") == "error: Masked fields cannot be searched"
    api.post("jobs/retry", {"filter": {"error": "a"}, "dry_run": True}, code=422)
    api.post("jobs/cancel", {"filter": {"error": "a"}, "expected": 0}, code=422)
    for path in ("/jobs?error=a", "/jobs/part?error=a", "/jobs/bulk?action=replay&everything=1&error=a"):
        assert client.get(path, headers=bearer()).status_code == 422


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
    insert_steps(engine, snoozed, {"over": {"sleep": 0.0}, "later": {"sleep": 1e6}}, "sleep")
    insert_steps(engine, snoozed, {"text": {"sleep": "long"}, "flag": {"sleep": True}, "n": 1})
    insert_steps(engine, snoozed, {"int": {"sleep": 28800}, "more": {"sleep": 7.5, "a": 1}, "alike": {"sleep": 60.0}})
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
