"""Schedules in the API and the dashboard."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine

from tests.support.schedules import insert_sample_schedules, run_sql
from tests.support.web import READ_TOKEN, ApiClient, bearer


def test_api_lists_pages_and_masks_payloads(engine: Engine) -> None:
    insert_sample_schedules(engine)
    api = ApiClient(engine, READ_TOKEN, masks=["token"])

    first = api.get("schedules?prefix=digest&limit=1")
    second = api.get(f"schedules?prefix=digest&after={first['next']}&include=payload")

    assert "payload" not in first["schedules"][0]
    assert [(row["name"], row["payload"]) for row in second["schedules"]] == [("digest/us:2", {"token": "•••"})]
    assert second["next"] is None
    assert api.get("schedules?prefix=%25")["schedules"] == []
    for action in ("pause", "resume", "run"):
        api.post(f"schedules/sync_stock/{action}", code=403)


def test_api_actions_are_audited(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    insert_sample_schedules(engine)
    api = ApiClient(engine)
    caplog.set_level("INFO", "sqlalchemy_brooq.web.audit")

    results = [api.post(f"schedules/digest%2Feu:1/{action}") for action in ("pause", "pause", "resume", "run")]

    assert [result["changed"] for result in results] == [True, False, True, True]
    assert api.get(f"jobs/{results[-1]['job_id']}")["topic"] == "digest"
    audited = [(vars(record)["brooq_event"], vars(record)["count"]) for record in caplog.records]
    assert audited == [("paused", 1), ("paused", 0), ("resumed", 1), ("ran", 1)]
    api.post("schedules/unknown/run", code=404)
    run_sql(engine, "UPDATE brooq_schedule SET priority = 9")
    api.post("schedules/invoices/run", code=422)


def test_page(engine: Engine) -> None:
    insert_sample_schedules(engine)
    client = ApiClient(engine).app.test_client()

    def submit(action: str) -> str:
        form = {"name": "sync_stock", "action": action}
        return client.post("/schedules?prefix=sync", data=form, headers=bearer(), follow_redirects=True).text

    page = client.get("/schedules/part", headers=bearer(READ_TOKEN)).text
    assert "&lt;b&gt;bad day" in page
    assert "Run now" not in page
    assert "s3cret" not in page
    assert "Resume: sync_stock" in submit("pause")
    assert "digest" not in submit("resume")
    assert "Job enqueued" in submit("run")
    assert "422" in submit("delete")
