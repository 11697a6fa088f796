"""The dashboard's pages, tested without a browser."""

from __future__ import annotations

import re
from datetime import datetime, tzinfo
from typing import Self
from uuid import UUID, uuid4

import pytest
from flask.testing import FlaskClient
from sqlalchemy import Engine, text
from werkzeug.datastructures import MultiDict
from werkzeug.test import TestResponse

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.admin import bulk
from sqlalchemy_brooq.admin.jobs import QueryTimeout
from sqlalchemy_brooq.admin.stats import TopicOverview
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.web import Role, auth, create_app
from sqlalchemy_brooq.web.backend import MAX_BULK_JOBS, Backend
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.web import (
    CSRF_TOKEN,
)

LOCKED_MESSAGE = "locked by another transaction"


@pytest.fixture
def client(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> FlaskClient:
    monkeypatch.setattr(bulk, "RETRY_DELAYS", ())
    client = create_app(engine, anonymous=Role.WRITE).test_client()
    client.set_cookie(auth.CSRF_COOKIE, CSRF_TOKEN)
    return client


def submit(client: FlaskClient, job_id: UUID, action: str) -> tuple[int, str]:
    """Submit a job's cancel or replay form, and return the status and HTML after the redirect."""
    response = client.post(f"/jobs/{job_id}/{action}", data={"csrf_token": CSRF_TOKEN}, follow_redirects=True)
    return response.status_code, response.text


def confirm(client: FlaskClient, page: TestResponse) -> TestResponse:
    """Submit the form on a confirmation page."""
    fields = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', page.text)
    return client.post("/jobs/bulk", data=MultiDict(fields))


@pytest.mark.parametrize(("action", "state"), [("cancel", "pending"), ("replay", "dead")])
def test_locked_job_message(engine: Engine, client: FlaskClient, action: str, state: str) -> None:
    (job_id,) = insert_jobs(engine, state)
    with engine.connect() as connection:
        getattr(brooq, action)(connection, job_id)

        assert LOCKED_MESSAGE in submit(client, job_id, action)[1]
        connection.rollback()

    assert LOCKED_MESSAGE not in submit(client, job_id, action)[1]


def test_dropped_result_is_reported(engine: Engine, client: FlaskClient) -> None:
    (job_id,) = insert_jobs(engine, "done", meta="jsonb_build_object('result_dropped', true)")

    assert "Could not be stored" in client.get(f"/jobs/{job_id}").text
    assert client.get(f"/api/jobs/{job_id}").get_json()["result_dropped"] is True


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


@pytest.mark.parametrize(
    ("requeues", "expected"), [(0, "5"), (1, "5 (including 1 expired lease)"), (2, "5 (including 2 expired leases)")]
)
def test_attempts_include_expired_leases(engine: Engine, requeues: int, expected: str) -> None:
    (job_id,) = insert_jobs(engine, "dead", requeues=str(requeues))

    page = create_app(engine, anonymous=Role.READ).test_client().get(f"/jobs/{job_id}").text

    assert f"<dt>Attempts</dt><dd>{expected}</dd>" in page


@pytest.mark.parametrize("path", ["/parts/nothing", "/jobs/0197a5a0-0000-7000-8000-00000000fa11", "/jobs/1"])
def test_not_found_page(engine: Engine, path: str) -> None:
    response = create_app(engine, anonymous=Role.READ).test_client().get(path)

    assert response.status_code == 404
    assert "<h1>Not Found</h1>" in response.text


@pytest.mark.slow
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


def test_bulk_action_is_reconfirmed_when_more_jobs_match(engine: Engine, client: FlaskClient) -> None:
    insert_jobs(engine, "pending", count=2)
    page = client.get("/jobs/bulk?action=cancel&everything=1")
    assert "Cancel 2 jobs?" in page.text
    insert_jobs(engine, "pending")

    page = confirm(client, page)

    assert page.status_code == 409
    assert "Nothing was changed" in page.text
    assert "Cancel 3 jobs?" in page.text
    assert count_by_state(engine) == {"pending": 3}
    assert "3 jobs canceled" in confirm(client, page).text


def test_confirmation_excludes_replayed_jobs(engine: Engine, client: FlaskClient) -> None:
    submit(client, insert_jobs(engine, "dead", count=3)[0], "replay")
    url = "/jobs/bulk?action=replay&everything=1&state=dead"

    page = client.get(url)
    assert "Replay 2 jobs?" in page.text
    assert "1 job already replayed" in page.text
    assert "2 jobs replayed" in confirm(client, page).text

    page = client.get(url)
    assert "Nothing to replay" in page.text
    assert 'id="confirm"' not in page.text


def test_bulk_action_is_offered_up_to_the_limit(engine: Engine, client: FlaskClient) -> None:
    insert_jobs(engine, "pending", topic="a", count=MAX_BULK_JOBS)
    insert_jobs(engine, "pending", topic="b")
    url = "/jobs/bulk?action=cancel&everything=1"

    page = client.get(url)

    assert "More than 10,000 jobs" in page.text
    assert 'id="confirm"' not in page.text
    assert "10,000 jobs canceled" in confirm(client, client.get(f"{url}&topic=a")).text
    assert count_by_state(engine) == {"canceled": MAX_BULK_JOBS, "pending": 1}


def test_bulk_action_without_selection(client: FlaskClient) -> None:
    assert "Nothing to cancel" in client.get("/jobs/bulk?action=cancel").text
