"""The search box, what the list of jobs shows, and bulk actions on that list."""

from __future__ import annotations

import re
from urllib.parse import quote

import pytest
from flask.testing import FlaskClient
from sqlalchemy import Engine
from werkzeug.datastructures import MultiDict
from werkzeug.test import TestResponse

from tests.support.dashboard import insert_job, search
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.web import ApiClient

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.mark.parametrize("masks", [[], pytest.param(["password"], marks=pytest.mark.extended)])
def test_finds_values_keys_and_errors(engine: Engine, masks: list[str]) -> None:
    expected = {
        insert_job(engine, {"order": 4711}),
        insert_job(engine, {"a": [1, {"b": [[{"c": "4711"}]]}]}),
        insert_job(engine, [4711], "pending"),
        insert_job(engine, last_error="'KeyError: order 4711 is unknown'"),
        *(
            insert_job(engine, **{f"{kind}_key": "'4711'"})
            for kind in ("idempotency", "unique", "concurrency", "debounce")
        ),
    }
    other = insert_job(engine, {"4711": 47110, "text": 'a "b" \\ é'}, last_error="'HTTPError: 100% busy'")
    client = ApiClient(engine, masks=masks)

    assert search(client, "4711", "&limit=3") == expected
    for text in ('a "b" \\ é', "httperror: 100%"):
        assert search(client, text) == {other}
    for text in ("H_TP", "HTTP%busy", '" || true || "', "9" * 1000):
        assert search(client, text) == set()


def test_preview_is_masked_escaped_and_short(engine: Engine) -> None:
    insert_job(engine, {"a": MARKUP, "pin": "hunter2" * 100, "text": "x" * 1000})
    insert_job(engine, {"pin": "hunter2" * 10_000})
    client = ApiClient(engine, masks=["pin"])

    page = client.get_page("/jobs")

    assert "&lt;img src=x" in page
    assert "•••" in page
    assert "too large to preview" in page
    assert not any(text in page for text in ("hunter2", MARKUP, "x" * 200))
    for path in ("/jobs?", "/jobs/bulk?action=replay&everything=1&"):
        assert MARKUP not in client.get_page(f"{path}q={quote(MARKUP)}")


def confirm(client: FlaskClient, page: TestResponse) -> TestResponse:
    """Submit the form on a confirmation page."""
    fields = re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', page.text)
    return client.post("/jobs/bulk", data=MultiDict(fields))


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
