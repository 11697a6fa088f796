"""The details of a job, and why it is not running, in ``show``, the API and the job page."""

from __future__ import annotations

from datetime import UTC, datetime

from sqlalchemy import Engine

from tests.support.commands import invoke, invoke_json
from tests.support.dashboard import job_reason
from tests.support.incident import failed_attempt, insert_steps, insert_worker, update_job
from tests.support.rows import insert_jobs
from tests.support.web import ApiClient


def test_reasons_of_a_ready_job(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    insert_worker(engine, "killed", expires_at=datetime(2020, 1, 1, tzinfo=UTC))
    insert_worker(engine, "elsewhere", topics=["other"])
    assert job_reason(api, job_id)["code"] == "no_worker"
    insert_worker(engine, slots=2)
    assert job_reason(api, job_id)["code"] == "ready"
    insert_jobs(engine, "processing", topic="other", count=2)
    assert job_reason(api, job_id)["code"] == "busy"
    api.post("topics/t/pause")
    assert job_reason(api, job_id)["code"] == "paused"


def test_history_progress_and_steps(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "dead", concurrency_key="'acct-1'", expires_at="'2031-02-03Z'")
    meta = {"headers": {"tenant": "acme"}, "schedule": "nightly", "scheduled_at": "2026-01-02T03:00:00+01:00"}
    errors = [failed_attempt(1, traceback="<i>first</i>\x1b[31m"), failed_attempt(2)]
    update_job(engine, job_id, meta=meta, errors=errors, progress={"done": 1, "total": 4, "message": "<i>half</i>"})
    insert_steps(engine, job_id, {f"s{n}": n for n in range(23)} | {"big": "x" * 20_000, "charge": "ch_1"})

    job, page = api.get(f"jobs/{job_id}"), api.get_page(f"/jobs/{job_id}")
    shown = invoke("show", str(job_id), url=engine.url).out
    hidden = invoke("show", str(job_id), "--no-payload", url=engine.url).out

    assert invoke_json(engine.url, "show", str(job_id)) == job
    assert (job["step_count"], len(job["steps"])) == (25, 20)
    assert [step["result"] for step in job["steps"][-3:]] == [22, "(too large to show here)", "ch_1"]
    for expected in ("acct-1", "2031-02-03", "acme", "nightly", "2026-01-02 02:00", "in getreply", "1 of 4", "ch_1"):
        assert expected in shown
        assert expected in page
    assert "[#####---------------] 25%" in shown
    assert "\x1b" not in shown
    assert "<i>" not in page
    assert [word for word in ("acme", "ch_1", "charge") if word in hidden] == ["charge"]
