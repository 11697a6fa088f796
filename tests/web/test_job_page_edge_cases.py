"""Large workflows, backfills, extreme numbers, links and confirmations on a job's page."""

from __future__ import annotations

import re

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import workflows
from sqlalchemy_brooq.web import Role, auth, create_app
from tests.support.dashboard import (
    graph_nodes,
)
from tests.support.incident import insert_child
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.sample_workflow import (
    BACKFILL_JOB_ID,
    WORKFLOW_JOB_ID,
    insert_sample_steps,
    insert_sample_workflow,
)
from tests.support.web import CSRF_TOKEN, READ_TOKEN, TOKEN, ApiClient

pytestmark = pytest.mark.extended


def test_every_job_shows_the_whole_workflow(engine: Engine) -> None:
    insert_sample_workflow(engine)
    client = ApiClient(engine)

    found = graph_nodes(client, WORKFLOW_JOB_ID)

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
        assert sorted(graph_nodes(client, job_id).values()) == sorted(found.values())


def test_large_workflow_is_cut_but_keeps_its_blocking_job(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workflows, "MAX_RELATIVES", 5)
    done, (running,) = insert_jobs(engine, "done", count=20), insert_jobs(engine, "processing", topic="slow")
    child = insert_child(engine, running, done)
    client = ApiClient(engine)

    assert graph_nodes(client, child)[str(running)] == "slow: processing, blocking"
    assert "only the jobs nearest to this one" in client.get_page(f"/jobs/{child}")


def test_backfill_between_batches(engine: Engine) -> None:
    insert_sample_steps(engine)
    client = ApiClient(engine)

    page, progress = client.get_page(f"/jobs/{BACKFILL_JOB_ID}"), client.get(f"jobs/{BACKFILL_JOB_ID}")["progress"]

    assert "Between two batches" in page
    assert "Not running" not in page
    assert 'id="time-left"' in page
    assert (progress["per_second"], progress["seconds_left"]) == pytest.approx((100, 1_460), rel=0.1)


def test_job_links_are_filled_in_and_escaped(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "done", topic='a&b/"{id}')
    links = {"<Logs>": 'https://logs.example/?q={id}&f={"topic":"{topic}"}'}

    page = ApiClient(engine, READ_TOKEN, job_links=links).get_page(f"/jobs/{job_id}")

    assert f'href="https://logs.example/?q={job_id}&amp;f={{&#34;topic&#34;:&#34;a%26b%2F%22%7Bid%7D&#34;}}"' in page
    assert ">&lt;Logs&gt;</a>" in page


def test_replaying_a_done_job_asks_first(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "done", payload="jsonb_build_object('to', '<b>', 'pin', 'hunter2')")
    client = create_app(engine, anonymous=Role.WRITE, masks=["pin"]).test_client()
    client.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)
    path = f"/jobs/{job_id}/replay"

    page = client.post(path, data={"csrf_token": CSRF_TOKEN}).text
    assert "Replay a job that has succeeded?" in page
    assert "&lt;b&gt;" in page
    assert "hunter2" not in page
    assert client.post(path, data={"confirmed": "1"}).status_code == 403
    assert count_by_state(engine) == {"done": 1}

    client.post(path, data=dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', page)))
    assert count_by_state(engine) == {"done": 1, "pending": 1}


@pytest.mark.parametrize("number", ["1e5000", "1e400 + 0.5"])
def test_numbers_beyond_a_float_are_shown_as_unknown(engine: Engine, number: str) -> None:
    (job_id,) = insert_jobs(
        engine,
        "processing",
        progress=f"jsonb_build_object('done', {number}, 'total', 10)",
        errors=f"jsonb_build_array(jsonb_build_object('attempt', {number}))",
        meta=f"jsonb_build_object('headers', jsonb_build_object('size', {number}))",
        receiving=f"jsonb_build_array({number})",
    )
    client = ApiClient(engine)

    client.get_page(f"/jobs/{job_id}")
    job = client.get(f"jobs/{job_id}")

    assert (job["progress"]["done"], job["progress"]["total"], job["errors"][0]["attempt"]) == (None, 10, None)


def test_time_left_beyond_a_float_is_unknown(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "processing", progress="jsonb_build_object('done', 1, 'total', 1e308)")

    assert ApiClient(engine).get(f"jobs/{job_id}")["progress"]["seconds_left"] is None


def test_attempts_are_shown_with_their_maximum(engine: Engine) -> None:
    queue = brooq.Queue(engine)
    queue.register("t", lambda claim: None, max_attempts=7)
    (known,), (unknown,) = insert_jobs(engine, "processing"), insert_jobs(engine, "processing", topic="other")
    client = ApiClient(create_app(queue, token=TOKEN))

    assert "Attempt 1 of 7 started" in client.get_page(f"/jobs/{known}")
    assert "Attempt 1 started" in client.get_page(f"/jobs/{unknown}")
    queue.close()


def test_blocked_job_links_to_the_ancestor_that_holds_it_up(engine: Engine) -> None:
    (first,) = insert_jobs(engine, "failed", topic="<extract>")
    second = insert_child(engine, first, insert_jobs(engine, "done"))
    fourth = insert_child(engine, insert_child(engine, second))
    client = ApiClient(engine)

    page = client.get_page(f"/jobs/{fourth}")

    assert f'waiting for &lt;extract&gt; (failed), <a class="id" id="blocker" href="/jobs/{first}"' in page
    assert 'id="blocker"' not in client.get_page(f"/jobs/{second}")
