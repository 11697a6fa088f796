"""Running jobs and schedules early, groups of failures, read-only access and the audit log."""

from __future__ import annotations

import html
import logging
import re
from uuid import UUID

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from sqlalchemy_brooq import Schedule, testing
from sqlalchemy_brooq.admin import bulk
from tests.support.commands import invoke_json
from tests.support.dashboard import (
    audit_lines,
)
from tests.support.graphs import end
from tests.support.incident import insert_child
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.schedules import add_schedules, run_sql
from tests.support.waiting import job_row
from tests.support.web import READ_TOKEN, ApiClient, bearer

pytestmark = pytest.mark.extended


LATER = "now() + interval '1 h'"


def test_run_now(engine: Engine, api: ApiClient, caplog: pytest.LogCaptureFixture) -> None:
    ids = [insert_jobs(engine, state, available_at=LATER)[0] for state in ("pending", "failed")]

    for job_id in ids:
        before = job_row(engine, job_id)
        assert api.post(f"jobs/{job_id}/run")["is_ready"]
        assert [name for name, value in job_row(engine, job_id).items() if value != before[name]] == ["available_at"]

    assert audit_lines(caplog) == [f"expedited 1: {job_id}" for job_id in ids]
    api.post("jobs/00000000-0000-0000-0000-000000000007/run", code=404)


def test_run_now_leaves_other_jobs_alone(engine: Engine, api: ApiClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.admin.bulk.RETRY_DELAYS", ())
    (ready,) = insert_jobs(engine, "pending")
    locked, canceled = (insert_jobs(engine, state, available_at=LATER)[0] for state in ("pending", "canceled"))
    blocked = insert_child(engine, ready)

    with engine.begin() as connection:
        connection.execute(text("SELECT FROM job WHERE id = :id FOR UPDATE"), {"id": locked})
        for job_id in (blocked, ready, locked, canceled):
            before = job_row(engine, job_id)
            api.post(f"jobs/{job_id}/run", code=409)
            assert job_row(engine, job_id) == before

    assert ["Run now" in api.get_page(f"/jobs/{job_id}") for job_id in (blocked, locked)] == [False, True]


def test_readers_cannot_pause_or_run(engine: Engine, api: ApiClient) -> None:
    (job_id,) = insert_jobs(engine, "pending", available_at=LATER)
    reader, client = ApiClient(api.app, READ_TOKEN), api.app.test_client()

    for path in ("/api/topics/t/pause", "/topics/pause", f"/api/jobs/{job_id}/run", f"/jobs/{job_id}/run"):
        assert client.post(path, data={"topic": "t"}, headers=bearer(READ_TOKEN)).status_code == 403

    assert 'method="post"' not in reader.get_page("/") + reader.get_page(f"/jobs/{job_id}")
    assert [client.get(path).status_code for path in ("/api/workers", "/api/failures", "/workers")] == [401, 401, 302]


def test_failure_groups_link_to_their_jobs(engine: Engine, api: ApiClient) -> None:
    ids = insert_jobs(engine, "dead", count=2, last_error="'KeyError: ' || random()")
    ids += insert_jobs(engine, "failed", last_error="'KeyError: 7'")
    insert_jobs(engine, "dead", last_error="'KeyError2: x'")
    insert_jobs(engine, "dead", topic="u", last_error="'KeyError: x'")
    insert_jobs(engine, "dead", last_error="'KeyError: x'", updated_at="now() - interval '2 days'")
    insert_jobs(engine, "done", last_error="'KeyError: x'")
    insert_jobs(engine, "dead")

    groups = [tuple(group.values())[:4] for group in api.get("failures")["failures"]]
    (link,) = re.findall('id="failure-1" href="(.+?)"', api.get_page("/"))

    assert groups == [("t", "KeyError", 1, 2), ("t", "KeyError2", 0, 1), ("u", "KeyError", 0, 1)]
    assert set(re.findall('id="row-(.+?)"', api.get_page(html.unescape(link)))) == set(map(str, ids))
    assert len(invoke_json(engine.url, "jobs", "--error-type", "KeyError2")) == 1
    assert api.post("jobs/replay", {"filter": {"states": ["dead"], "error_type": "KeyError2"}, "expected": 1})[
        "changed"
    ]


def test_empty_topic_list_is_rejected(engine: Engine, api: ApiClient) -> None:
    insert_jobs(engine, "pending")
    insert_jobs(engine, "dead")

    for action, state in (("cancel", "pending"), ("replay", "dead")):
        problem = api.post(f"jobs/{action}", {"filter": {"topics": [], "states": [state]}, "expected": 1}, 422)
        assert problem["detail"].startswith("filter.topics:")

    assert count_by_state(engine) == {"pending": 1, "dead": 1}


def test_interrupted_bulk_action_is_audited(engine: Engine, api: ApiClient, caplog: pytest.LogCaptureFixture) -> None:
    insert_jobs(engine, "pending", count=2)
    insert_jobs(engine, "pending", topic="kept")
    run_sql(engine, "ALTER TABLE job ADD CHECK (topic <> 'kept' OR state = 'pending')")

    api.post("jobs/cancel", {"filter": {"states": ["pending"]}, "expected": 3}, 503)

    assert audit_lines(caplog) == [
        "canceled 2: states=pending",
        "canceled 0: states=pending (interrupted by IntegrityError)",
    ]


def test_step_with_a_dot_in_its_name_is_masked(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "pending")
    with engine.begin() as connection:
        connection.exec_driver_sql(f"INSERT INTO brooq_step (job_id, name, value) VALUES ('{job_id}', 'card.pin', '1')")

    (step,) = ApiClient(engine, masks=["card.pin"]).get(f"jobs/{job_id}")["steps"]

    assert step["result"] == "•••"


def test_each_batch_is_audited(
    engine: Engine, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "sqlalchemy_brooq.web.audit")
    monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
    ids = [*map(str, sorted(insert_jobs(engine, "pending", count=3)))]
    api = ApiClient(engine)

    api.post("jobs/cancel", {"ids": ids})
    api.post("jobs/replay", {"filter": {"states": ["canceled"]}, "expected": 3})

    assert [record.getMessage().removeprefix("token at 127.0.0.1 ") for record in caplog.records] == [
        f"canceled 2: {', '.join(ids)}",
        "canceled 1: (continued)",
        "replayed 2: states=canceled",
        "replayed 1: states=canceled",
    ]


def test_audit_log_needs_no_logging_configuration(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    ApiClient(engine).post("topics/mail/pause")

    assert caplog.messages == ["token at 127.0.0.1 paused 1: topics=mail"]


@pytest.mark.parametrize("last", range(3))
def test_ticks_are_skipped_until_the_tick_and_all_extra_jobs_have_ended(engine: Engine, last: int) -> None:
    def tick() -> list[UUID]:
        with Session(engine) as session, session.begin():
            testing.advance(session, "1h")
        return run_sql(engine, "SELECT id FROM job WHERE state = 'pending'")

    add_schedules(engine, Schedule("s", "t", every="1h", overlap="skip"))
    ids = tick()
    ids += [UUID(ApiClient(engine).post("schedules/s/run")["job_id"]) for _ in range(2)]
    remaining = ids.pop(last)

    end(engine, "done", *ids)
    assert tick() == [remaining]
    end(engine, "done", remaining)
    assert len(tick()) == 1
