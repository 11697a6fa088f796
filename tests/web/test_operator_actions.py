"""Running jobs and schedules early, groups of failures, masked steps and the audit log."""

from __future__ import annotations

import html
import re
from uuid import UUID

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from sqlalchemy_brooq import Schedule, testing
from tests.support.commands import invoke_json
from tests.support.dashboard import audit_lines
from tests.support.graphs import end
from tests.support.incident import insert_child
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.schedules import add_schedules, run_sql
from tests.support.waiting import job_row
from tests.support.web import ApiClient

pytestmark = pytest.mark.extended


LATER = "now() + interval '1 h'"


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
        connection.exec_driver_sql(f"INSERT INTO brooq_step (job_id, name, data) VALUES ('{job_id}', 'card.pin', '1')")

    (step,) = ApiClient(engine, masks=["card.pin"]).get(f"jobs/{job_id}")["steps"]

    assert step["result"] == "•••"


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
