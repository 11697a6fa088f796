"""The dashboard's pages, tested without a browser."""

from __future__ import annotations

import re
from uuid import UUID, uuid4

import pytest
from flask.testing import FlaskClient
from sqlalchemy import Engine

from sqlalchemy_brooq.admin.stats import TopicOverview
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.web.backend import Backend
from tests.support.operations import ready_ids
from tests.support.rows import insert_jobs
from tests.support.web import CSRF_TOKEN

pytestmark = pytest.mark.extended


def submit(client: FlaskClient, job_id: UUID, action: str) -> tuple[int, str]:
    """Submit a form on a job's page, and return the status and HTML after the redirect."""
    response = client.post(f"/jobs/{job_id}/{action}", data={"csrf_token": CSRF_TOKEN}, follow_redirects=True)
    return response.status_code, response.text


def test_action_result_messages(engine: Engine, client: FlaskClient) -> None:
    (pending,), (done,) = insert_jobs(engine, "pending"), insert_jobs(engine, "done")
    (scheduled,) = insert_jobs(engine, "pending", available_at="now() + interval '1 h'")

    assert "Only done, dead or canceled jobs" in submit(client, pending, "replay")[1]
    assert "already finished" in submit(client, done, "cancel")[1]
    assert submit(client, scheduled, "run")[0] == 200
    assert ready_ids(engine.url) == {pending, scheduled}
    assert "Job canceled." in submit(client, pending, "cancel")[1]
    for action in ("cancel", "replay"):
        code, page = submit(client, uuid4(), action)
        assert (code, "Job canceled." in page) == (404, False)


def test_pages_and_their_partials_render(engine: Engine, client: FlaskClient) -> None:
    job_paths = [f"/jobs/{insert_jobs(engine, state.value)[0]}" for state in JobState]

    for path in ("/", "/topic?name=t", "/jobs", "/retention", *job_paths):
        page = client.get(path)
        assert page.status_code == 200
        for url in re.findall(r'hx-get="([^"]+)"', page.text):
            assert "Brooq-Part" in client.get(url).headers


def test_summary_shows_partial_counts(client: FlaskClient, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = TopicOverview("email.send", ready=1234, last_hour=None, last_day=None)
    monkeypatch.setattr(Backend, "list_topics", lambda _: [topic])

    page = client.get("/").text

    assert '<span class="tile-value">1,234</span>' in page
    assert "Some counts are unknown" in page
