"""Extreme numbers, links and confirmations on a job's page."""

from __future__ import annotations

import re

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.web import Role, auth, create_app
from tests.support.incident import insert_child
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.web import CSRF_TOKEN, READ_TOKEN, ApiClient

pytestmark = pytest.mark.extended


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


def test_time_left_beyond_a_float_is_unknown(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "processing", progress="jsonb_build_object('done', 1, 'total', 1e308)")

    assert ApiClient(engine).get(f"jobs/{job_id}")["progress"]["seconds_left"] is None


def test_blocked_job_links_to_the_ancestor_that_holds_it_up(engine: Engine) -> None:
    (first,) = insert_jobs(engine, "failed", topic="<extract>")
    second = insert_child(engine, first, insert_jobs(engine, "done"))
    fourth = insert_child(engine, insert_child(engine, second))
    client = ApiClient(engine)

    page = client.get_page(f"/jobs/{fourth}")

    assert f'waiting for &lt;extract&gt; (failed), <a class="id" id="blocker" href="/jobs/{first}"' in page
    assert 'id="blocker"' not in client.get_page(f"/jobs/{second}")
