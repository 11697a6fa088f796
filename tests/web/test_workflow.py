"""The graph of a workflow, the timeline of steps, and the progress on a job's page."""

from __future__ import annotations

import html
import re
from uuid import UUID

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.admin import workflows
from tests.support.incident import insert_child, update_job
from tests.support.rows import insert_jobs
from tests.support.sample_workflow import (
    BACKFILL_JOB_ID,
    STEPS_JOB_ID,
    WORKFLOW_JOB_ID,
    add_edges,
    insert_sample_steps,
    insert_sample_workflow,
)
from tests.support.web import ApiClient


def nodes(client: ApiClient, job_id: UUID | str) -> dict[str, str]:
    """Return the description of each node, by the ID of the job that it links to."""
    return dict(
        re.findall(r'<a id="node-([^"]+)".*?<title>(.*?)</title>', client.get_page(f"/jobs/{job_id}"), re.DOTALL)
    )


def step_rows(page: str) -> list[str]:
    rows = re.findall(r'class="step-row">(.*?)</(?:summary|div)>', page, re.DOTALL)
    return [" ".join(html.unescape(re.sub("<.+?>", " ", row)).split()) for row in rows]


def test_every_job_shows_the_whole_workflow(engine: Engine) -> None:
    insert_sample_workflow(engine)
    client = ApiClient(engine)

    found = nodes(client, WORKFLOW_JOB_ID)

    assert sorted(found.values()) == [
        "album.geotag: dead",
        "album.geotag: failed, replay, blocking",
        "album.import: done",
        "album.publish: blocked",
        "email.send: blocked",
        "owner.notify: done, failure hook",
        "photo.resize: 1,000 done",
        "upload.delete: blocked",
    ]
    for job_id in (min(found), max(found), *(id_ for id_, text in found.items() if "hook" in text)):
        assert sorted(nodes(client, job_id).values()) == sorted(found.values())


def test_fan_out_links_to_the_dead_job_that_canceled_its_child(engine: Engine) -> None:
    done, (dead,) = insert_jobs(engine, "done", count=5), insert_jobs(engine, "dead")
    (ignored,) = insert_jobs(engine, "dead", topic="optional")
    child = insert_child(engine, dead, done, topic="merge")
    add_edges(engine, [child], ignored, required=False)
    update_job(engine, child, state="canceled", last_error=f"DependencyFailed: parent {dead} is dead")

    assert nodes(ApiClient(engine), child) == {
        str(dead): "t: 1 dead, 5 done, blocking",
        str(ignored): "optional: dead",
        str(child): "merge: canceled",
    }


def test_large_workflow_is_cut_but_keeps_its_blocking_job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workflows, "MAX_RELATIVES", 5)
    done, (running,) = insert_jobs(engine, "done", count=20), insert_jobs(engine, "processing", topic="slow")
    child = insert_child(engine, running, done)
    client = ApiClient(engine)

    assert nodes(client, child)[str(running)] == "slow: processing, blocking"
    assert "only the jobs nearest to this one" in client.get_page(f"/jobs/{child}")


def test_rows_from_plain_sql_do_not_break_the_graph(engine: Engine) -> None:
    (first,) = insert_jobs(engine, "pending", topic="<b>", meta="jsonb_build_object('replays', 'nonsense')")
    second = insert_child(engine, first, [UUID(int=1)])
    add_edges(engine, [first], second)

    assert nodes(ApiClient(engine), second) == {str(first): "&lt;b&gt;: pending, blocking", str(second): "t: blocked"}


def test_steps_end_where_the_job_stands(engine: Engine) -> None:
    insert_sample_steps(engine)
    path = f"/jobs/{STEPS_JOB_ID}"

    *finished, current = step_rows(ApiClient(engine).get_page(path))

    assert [row.split()[-1] for row in finished] == ["\N{EN DASH}", "39s", "54s", "5m", "24s"]
    assert "handled error CardError" in finished[2]
    assert current.startswith("approval now waiting for this message")
    assert "CardError" not in ApiClient(engine, masks=["errors"]).get_page(path)

    update_job(engine, STEPS_JOB_ID, state="dead", receiving=None)
    assert step_rows(ApiClient(engine).get_page(path))[-1].startswith("Next step stopped here failed")


def test_backfill_between_batches(engine: Engine) -> None:
    insert_sample_steps(engine)
    client = ApiClient(engine)

    page, progress = client.get_page(f"/jobs/{BACKFILL_JOB_ID}"), client.get(f"jobs/{BACKFILL_JOB_ID}")["progress"]

    assert "Between two batches" in page
    assert "Not running" not in page
    assert 'id="time-left"' in page
    assert (progress["per_second"], progress["seconds_left"]) == pytest.approx((100, 1_460), rel=0.1)
