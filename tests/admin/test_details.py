"""The details of a job, and why it is not running, in ``show``, the API and the job page."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import details
from tests.support.catalogs import run_sql
from tests.support.commands import invoke, invoke_json
from tests.support.dashboard import job_reason
from tests.support.incident import failed_attempt, insert_child, insert_steps, insert_worker, update_job
from tests.support.operations import set_limits
from tests.support.queues import MakeQueue, add_jobs
from tests.support.rows import hold_keys, insert_jobs
from tests.support.waiting import eventually, job_row
from tests.support.web import ApiClient

STATEMENT_TIMEOUT = timedelta(seconds=30)


LATER = "now() + interval '150 min'"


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


@pytest.mark.extended
def test_reasons_in_the_job_itself(engine: Engine, api: ApiClient) -> None:
    (scheduled,) = insert_jobs(engine, "pending", available_at=LATER)
    (retrying,) = insert_jobs(engine, "failed", available_at=LATER)
    (expired,) = insert_jobs(engine, "pending", available_at=LATER, expires_at="'-infinity'")

    assert job_reason(api, scheduled)["text"].startswith("scheduled to run in 2h")
    assert job_reason(api, expired)["code"] == "expired"
    assert "waiting for a retry in 2h" in invoke("show", str(retrying), url=engine.url).out
    assert "waiting for a retry in 2h" in api.get_page(f"/jobs/{retrying}")
    assert [job_reason(api, *insert_jobs(engine, state)) for state in ("processing", "dead")] == [None, None]


@pytest.mark.extended
def test_reason_names_holds_and_the_rate_of_a_key(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "pending", concurrency_key="'a'")
    (unkeyed,) = insert_jobs(engine, "pending")
    insert_worker(engine, limits={"t": {"rate_limit": "9/s", "key_rate_limit": "1/h"}})
    run_sql(engine, f"INSERT INTO brooq_key VALUES (hashtextextended('a', 0), 't', {LATER}, false)")
    assert job_reason(api, job_id)["text"] == "held by key_rate_limit=1/h"
    assert job_reason(api, unkeyed)["code"] == "rate_limit"

    hold_keys(engine, "NULL", duration="150 min")
    assert job_reason(api, unkeyed)["text"].startswith("its key is on hold for 2h")
    assert job_reason(api, job_id)["code"] == "key_rate_limit"
    run_sql(engine, f"INSERT INTO brooq_hold VALUES ('t', {LATER})")
    assert job_reason(api, job_id)["code"] == "topic_hold"
    assert invoke("stats", url=engine.url).out.endswith("  held\n")
    assert "skipped topics on hold: t" in invoke("check", url=engine.url).out

    assert api.post("topics/t/resume")["changed"]
    assert [job_reason(api, each)["code"] for each in (job_id, unkeyed)] == ["key_rate_limit", "rate_limit"]
    hold_keys(engine, "'a'")
    assert invoke("resume", "t", url=engine.url).out == "resumed t\n"


@pytest.mark.extended
def test_job_is_shown_while_the_worker_list_is_locked(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as connection:
        connection.execute(text("LOCK TABLE brooq_worker"))

        assert job_reason(ApiClient(engine, statement_timeout="3s"), job_id)["code"] == "unknown"


@pytest.mark.extended
def test_many_parents_are_summarized(engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch) -> None:
    others = [*insert_jobs(engine, "done", count=30), *insert_jobs(engine, "dead", count=25), uuid4()]
    (blocker,) = insert_jobs(engine, "processing", topic="slow")
    child = insert_child(engine, blocker, others)

    job = api.get(f"jobs/{child}")
    shown = invoke("show", str(child), url=engine.url).out

    assert job["parents"]["states"] == {"dead": 25, "processing": 1, "deleted": 1, "done": 30}
    assert [parent["state"] for parent in job["parents"]["jobs"]] == ["dead"] * 20
    assert f"blocked by its parent slow (processing): {blocker}" in shown
    assert "9999-01-01" not in shown
    assert "25 dead, 1 processing, 1 deleted, 30 done" in shown
    assert f'id="waits-for" href="/jobs/{blocker}"' in api.get_page(f"/jobs/{child}")
    assert api.get(f"jobs/{blocker}")["children"]["jobs"] == [
        {"id": str(child), "topic": "t", "state": "pending", "required": True, "is_blocked": True}
    ]
    monkeypatch.setattr(details, "MAX_COUNTED", 40)
    parents = api.get(f"jobs/{child}")["parents"]
    assert (sum(parents["states"].values()), parents["has_more"]) == (40, True)


def test_masks_cover_all_json(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "dead")
    errors, progress = [failed_attempt(1, traceback="hunter2")], {"done": 1, "total": 2, "message": "hunter2"}
    update_job(engine, job_id, meta={"headers": {"Token": "hunter2", "a": "b"}}, errors=errors, progress=progress)
    insert_steps(engine, job_id, {"login": [{"token": "hunter2"}], "token": "hunter2", "card": {"number": "hunter2"}})
    api = ApiClient(
        engine,
        statement_timeout=STATEMENT_TIMEOUT,
        masks=["token", "card.number", "traceback", "progress.message", "total"],
    )

    job = api.get(f"jobs/{job_id}")

    assert job["headers"] == {"Token": "•••", "a": "b"}
    assert "hunter2" not in f"{job} {api.get_page(f'/jobs/{job_id}')} {api.get('jobs?include=error')}"


def test_large_payloads_are_only_returned_singly(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "done", payload="to_jsonb(repeat('x', 200000))", result="'1'")

    (listed,) = api.get("jobs?include=payload&include=result")["jobs"]

    assert (listed["payload"], listed["result"]) == ("(too large to show here)", 1)
    assert len(invoke("jobs", "--with", "payload", url=engine.url).out) < 1_000
    assert len(api.get_page(f"/jobs/{job_id}")) < 20_000
    assert len(api.get(f"jobs/{job_id}")["payload"]) == 200_000


@pytest.mark.extended
def test_details_of_jobs_that_a_worker_ran(engine: Engine, api: ApiClient, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, poll_interval="1h")

    @queue.handler("t", fifo=True, backoff=["1h"])
    def work(claim: brooq.Claim) -> None:
        claim.step("fetch", lambda: {"rows": 3})
        claim.progress(1, 2, "fetched")
        raise KeyError("k3")

    parent = brooq.Job("t", headers={"tenant": "acme"})
    first, second, child = add_jobs(engine, parent, brooq.Job("t"), brooq.Job("u", after=[parent]))
    queue.start()
    eventually(lambda: job_row(engine, first)["errors"] and api.get("workers")["workers"])

    job = api.get(f"jobs/{first}")

    assert (job["reason"]["code"], job["headers"]) == ("retry", {"tenant": "acme"})
    assert job["progress"].items() >= {"done": 1, "total": 2, "message": "fetched", "seconds_left": None}.items()
    assert job["steps"][0]["result"] == {"rows": 3}
    assert all(job["errors"][0].values())
    assert 'raise KeyError("k3")' in job["errors"][0]["traceback"]
    assert [job_reason(api, job_id)["job_id"] for job_id in (second, child)] == [str(first)] * 2
    api.post(f"jobs/{child}/run", code=409)
    api.post(f"jobs/{first}/run")
    eventually(lambda: len(job_row(engine, first)["errors"]) == 2)


@pytest.mark.extended
def test_other_commands_show_the_override(engine: Engine, api: ApiClient) -> None:
    insert_worker(engine, topics=["t", "other"], limits={"t": {"global_concurrency": 1}})
    insert_jobs(engine, "processing")
    (job_id,) = insert_jobs(engine, "pending")
    set_limits(engine, global_concurrency=2, rate_limit="1/m", by="ada", reason="<xmp>")

    assert "held by rate_limit=1/m, an override set by ada (<xmp>)" in invoke("show", str(job_id), url=engine.url).out
    assert "(&lt;xmp&gt;)" in api.get_page(f"/jobs/{job_id}")
    assert "t has the override rate_limit=1/m, global_concurrency=2, set by ada" in invoke("stats", url=engine.url).out
    assert "t (global_concurrency=2 [override], rate_limit=1/m [override])" in invoke("workers", url=engine.url).out
    assert "whose limits are overridden" in invoke("check", url=engine.url).out
    set_limits(engine, rate_limit="1/m")
    assert api.get(f"jobs/{job_id}")["reason"]["text"] == "held by global_concurrency=1 (1 processing)"
    set_limits(engine, global_concurrency=2)
    assert api.get(f"jobs/{job_id}")["reason"]["code"] == "ready"
