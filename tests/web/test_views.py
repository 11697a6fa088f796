"""The dashboard's pages, tested without a browser."""

from __future__ import annotations

import re
from datetime import datetime, tzinfo
from typing import Self
from uuid import UUID, uuid4

import pytest
from flask.testing import FlaskClient
from sqlalchemy import Engine, text

from sqlalchemy_brooq.admin.jobs import QueryTimeout
from sqlalchemy_brooq.admin.stats import TopicOverview
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.web import Role, create_app
from sqlalchemy_brooq.web.backend import Backend
from tests.support.rows import insert_jobs
from tests.support.web import (
    CSRF_TOKEN,
)

pytestmark = pytest.mark.extended


def submit(client: FlaskClient, job_id: UUID, action: str) -> tuple[int, str]:
    """Submit a job's cancel or replay form, and return the status and HTML after the redirect."""
    response = client.post(f"/jobs/{job_id}/{action}", data={"csrf_token": CSRF_TOKEN}, follow_redirects=True)
    return response.status_code, response.text


def test_action_result_messages(engine: Engine, client: FlaskClient) -> None:
    (pending,), (done,) = insert_jobs(engine, "pending"), insert_jobs(engine, "done")

    assert "Only done, dead or canceled jobs" in submit(client, pending, "replay")[1]
    assert "already finished" in submit(client, done, "cancel")[1]
    assert "Job canceled." in submit(client, pending, "cancel")[1]
    for action in ("cancel", "replay"):
        code, page = submit(client, uuid4(), action)
        assert (code, "Job canceled." in page) == (404, False)


def test_ages_use_database_clock(engine: Engine, client: FlaskClient, monkeypatch: pytest.MonkeyPatch) -> None:
    class SkewedClock(datetime):
        @classmethod
        def now(cls, tz: tzinfo | None = None) -> Self:
            return cls(2020, 1, 1, tzinfo=tz)

    monkeypatch.setattr("sqlalchemy_brooq.web.views.datetime", SkewedClock)
    insert_jobs(engine, "done", updated_at="now() - interval '10 min 5 s'")
    insert_jobs(engine, "processing")
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET claimed_at = now() - interval '20 min 5 s' WHERE state = 'processing'"))

    assert "Oldest finished 10m" in client.get("/retention").text
    # The worker table does not depend on the list of running jobs.
    monkeypatch.setattr("sqlalchemy_brooq.web.backend.Backend.list_running", lambda *_: QueryTimeout("timed out"))
    assert "20m" in client.get("/parts/running").text


@pytest.mark.parametrize("path", ["/parts/nothing", "/jobs/0197a5a0-0000-7000-8000-00000000fa11"])
def test_not_found_page(engine: Engine, path: str) -> None:
    response = create_app(engine, anonymous=Role.READ).test_client().get(path)

    assert response.status_code == 404
    assert "<h1>Not Found</h1>" in response.text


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
