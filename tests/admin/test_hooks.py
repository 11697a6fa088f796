"""What the commands, the API and the job page say about ``on_failure`` hooks."""

from __future__ import annotations

from uuid import UUID

import pytest
from sqlalchemy import Engine

from tests.support.catalogs import run_sql
from tests.support.commands import invoke
from tests.support.graphs import resolve
from tests.support.queues import count_rows
from tests.support.rows import insert_jobs
from tests.support.waiting import job_row
from tests.support.web import ApiClient

pytestmark = pytest.mark.extended


@pytest.fixture
def ids(engine: Engine) -> list[UUID]:
    """Three jobs that can be canceled, of which two have a hook, and a finished one."""
    states = ("pending", "processing", "done")
    return [*insert_jobs(engine, "failed"), *(insert_jobs(engine, state, on_failure="'hook'")[0] for state in states)]


@pytest.mark.usefixtures("ids")
def test_cancel_command_counts_hooks(engine: Engine) -> None:
    result = invoke("cancel", "--topic", "t", url=engine.url, stdin="y\n")
    resolve(engine)

    assert "Cancel 3 jobs (1 pending, 1 processing, 1 failed; starts 2 hooks)?" in result.err
    assert result.out == "canceled 3 jobs, which starts 2 hooks\n"
    assert count_rows(engine, "job WHERE topic = 'hook'") == 2


def test_api_counts_hooks(engine: Engine, ids: list[UUID]) -> None:
    api = ApiClient(engine)

    assert api.post("jobs/cancel", {"filter": {}, "dry_run": True})["hooks"] == 2
    assert api.post("jobs/cancel", {"ids": list(map(str, ids))})["hooks"] == 2
    assert api.post("jobs/cancel", {"ids": list(map(str, ids))})["hooks"] == 0
    assert api.post("jobs/replay", {"filter": {"states": ["canceled"]}, "dry_run": True})["hooks"] == 0


def test_failed_job_and_hook_link_to_each_other(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "dead", on_failure="'clean_up'")
    resolve(engine)
    hook_id, api = job_row(engine, job_id)["hook_id"], ApiClient(engine)

    def show(job_id: UUID) -> str:
        return " ".join(invoke("show", str(job_id), url=engine.url).out.replace(":", "").split())

    assert f"hook {hook_id} (pending)" in show(job_id)
    assert "on failure clean_up" in show(job_id)
    assert f"hook for {job_id}" in show(hook_id)
    assert api.get(f"jobs/{job_id}")["hook"] == {"id": str(hook_id), "state": "pending"}
    assert api.get(f"jobs/{hook_id}")["hook_for"] == str(job_id)
    assert f'id="hook" href="/jobs/{hook_id}"' in api.get_page(f"/jobs/{job_id}")
    assert f'id="hook-for" href="/jobs/{job_id}"' in api.get_page(f"/jobs/{hook_id}")

    run_sql(engine, "DELETE FROM job WHERE topic = 'clean_up'")
    assert api.get(f"jobs/{job_id}")["hook"] is None
