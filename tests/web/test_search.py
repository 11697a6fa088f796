"""The search box, what the list of jobs shows, and bulk actions on that list."""

from __future__ import annotations

import logging
import re
from typing import Any
from urllib.parse import quote
from uuid import UUID

import pytest
from flask.testing import FlaskClient
from sqlalchemy import Engine, event
from werkzeug.datastructures import MultiDict
from werkzeug.test import TestResponse

from sqlalchemy_brooq.admin.jobs import QueryTimeout
from sqlalchemy_brooq.web import backend
from sqlalchemy_brooq.web.backend import Backend
from tests.support.dashboard import insert_job, listed_ids, search
from tests.support.incident import insert_child
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.web import ApiClient, bearer

MARKUP = "<img src=x onerror=alert(1)>"


OLD = {"updated_at": "now() - interval '400 days'", "created_at": "now() - interval '400 days'"}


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


@pytest.mark.extended
def test_ids_and_idempotency_keys_are_found_at_any_age(engine: Engine) -> None:
    first = insert_job(engine, id="'00000000-0000-7000-8000-00007c3551b1'", idempotency_key="'k'", **OLD)
    client = ApiClient(engine)

    for text in (first, "7c3551b1", " 7C3551B1 "):
        response = client.app.test_client().get("/jobs", query_string={"q": text}, headers=bearer())
        assert response.location == f"/jobs/{first}"
    assert search(client, first) == search(client, "k") == search(client, "7c3551b1", "&key=k") == {first}

    second = insert_job(engine, id="'00000001-0000-7000-8000-00007c3551b1'", **OLD)
    assert listed_ids(client.get_page("/jobs?q=7c3551b1")) == search(client, "7c3551b1") == {first, second}
    assert search(client, "7c3551b1", "&topic=other") == set()


@pytest.mark.parametrize(
    ("mask", "payload", "columns"),
    [
        ("password", {"a": [{"PassWord": "hunter2"}]}, {}),
        pytest.param("password", {"paßword": {"old": ["hunter2"]}}, {}, marks=pytest.mark.extended),
        pytest.param("straße", {"Straße": "hunter2"}, {}, marks=pytest.mark.extended),
        pytest.param("ключ", {"КЛЮЧ": "hunter2"}, {}, marks=pytest.mark.extended),
        pytest.param("pin (new)+", {"pin (new)+": "hunter2"}, {}, marks=pytest.mark.extended),
        pytest.param("card.number", {"card": [{"number": "hunter2"}]}, {}, marks=pytest.mark.extended),
        pytest.param("card.number", {"card.number": "hunter2"}, {}, marks=pytest.mark.extended),
        pytest.param("payload", ["hunter2"], {}, marks=pytest.mark.extended),
        pytest.param("errors", None, {"last_error": "'ValueError: hunter2'"}, marks=pytest.mark.extended),
        pytest.param("idempotency_key", None, {"idempotency_key": "'hunter2'"}, marks=pytest.mark.extended),
        pytest.param("unique_key", None, {"unique_key": "'hunter2'"}, marks=pytest.mark.extended),
        pytest.param("concurrency_key", None, {"concurrency_key": "'hunter2'"}, marks=pytest.mark.extended),
    ],
)
def test_masked_value_cannot_be_guessed(engine: Engine, mask: str, payload: Any, columns: dict[str, str]) -> None:
    job_id = insert_job(engine, payload, "pending", **columns)
    client = ApiClient(engine, masks=[mask])
    confirmation = "action=cancel&everything=1&q=hunter2"

    assert search(ApiClient(engine), "hunter2") == {job_id}
    assert search(client, "hunter2") == set()
    assert "hunter2" not in client.get_page("/jobs")
    assert "Nothing to cancel" in client.get_page(f"/jobs/bulk?{confirmation}")
    fields = {"action": "cancel", "everything": "1", "q": "hunter2", "expected": "1"}
    assert "0 jobs canceled" in client.app.test_client().post("/jobs/bulk", data=fields, headers=bearer()).text


@pytest.mark.extended
def test_bulk_action_applies_to_the_matches(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    for columns in ({}, OLD):
        insert_job(engine, {"to": "ada"}, **columns)
        insert_job(engine, {"to": "bob"}, **columns)
    client = ApiClient(engine)

    assert "Replay 1 job?" in client.get_page("/jobs/bulk?action=replay&everything=1&q=ada")
    link = re.findall(r'id="replay-matching" href="([^"]+)"', client.get_page("/jobs?q=ada&within=all"))[0]
    page = client.get_page(link.replace("&amp;", "&"))
    fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)">', page))
    with caplog.at_level(logging.WARNING):
        client.app.test_client().post("/jobs/bulk", data=fields, headers=bearer())

    assert count_by_state(engine) == {"dead": 4, "pending": 2}
    assert len(search(client, "ada", "&state=pending")) == 2
    assert "replayed 2" in caplog.text
    assert "ada" not in caplog.text


@pytest.mark.extended
def test_timeout_suggests_a_narrower_search(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    def time_out(*_: object) -> None:
        raise QueryTimeout("the query took longer than 1s and was canceled")

    for name in ("list_jobs", "resolve_id", "list_topic_names"):
        monkeypatch.setattr(Backend, name, time_out)

    page = ApiClient(engine).get_page("/jobs?q=7c3551b1")

    assert "The search took too long" in page
    assert 'href="/jobs?q=7c3551b1&amp;within=1h"' in page
    assert "Searched" not in page


@pytest.mark.extended
def test_filter_by_what_a_job_waits_for(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    ready = insert_job(engine, state="pending")
    scheduled = insert_job(engine, state="failed", available_at="now() + interval '1 h'")
    blocked = str(insert_child(engine, UUID(ready)))
    message = insert_job(engine, state="pending", available_at="now() + interval '3 d'", receiving="""'["approval"]'""")
    insert_job(engine)
    client = ApiClient(engine)

    assert "waiting for the message <b>approval</b>" in client.get_page("/jobs")
    assert "1 waiting for a message" in client.get_page("/")
    expected = {"ready": {ready}, "scheduled": {scheduled, message}, "blocked": {blocked}, "message": {message}}
    for waiting, job_ids in expected.items():
        assert listed_ids(client.get_page(f"/jobs?waiting={waiting}")) == job_ids
    assert client.get("topic?name=t")["counts"]["scheduled"] == len(client.list_ids("waiting=scheduled"))
    assert client.list_ids("waiting=ready&state=done&state=dead") == []
    assert client.list_ids("waiting=ready&ended_since=1d") == []
    insert_job(engine, state="processing")
    for action, state in {"cancel": "processing", "replay": "dead"}.items():
        body = {"filter": {"waiting": "ready", "states": [state]}, "expected": 0}
        assert client.post(f"jobs/{action}", body)["changed"] == 0
    monkeypatch.setattr("sqlalchemy_brooq.web.views.PAGE_SIZE", 2)
    page = client.get_page("/jobs")
    assert re.findall(r'class="tab-count">(\d+)', page) == ["6", "3", "1", "1", "0", "1", "0"]
    assert '<option value="t">' in page


@pytest.mark.extended
@pytest.mark.parametrize("query", ["", "&state=dead"])
def test_oldest_first(engine: Engine, query: str) -> None:
    insert_jobs(engine, "dead", count=5)
    client = ApiClient(engine)

    newest_first = client.list_ids(f"limit=2{query}")

    assert len(newest_first) == 5
    assert client.list_ids(f"limit=2&order=oldest{query}") == newest_first[::-1]
    assert re.findall(r'id="row-([^"]+)"', client.get_page(f"/jobs?order=oldest{query}")) == newest_first[::-1]
    cursor = client.get(f"jobs?limit=2{query}")["next"]
    assert "different query" in client.get_error(f"jobs?order=oldest&after={cursor}{query}")


@pytest.mark.extended
def test_filtered_lists_of_a_large_backlog_are_not_refreshed(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "JOBS_PER_CACHED_SECOND", 1)
    insert_jobs(engine, "pending", count=10)
    client = ApiClient(engine)

    assert 'hx-get="/jobs/part' in client.get_page("/jobs")
    assert 'hx-get="/jobs/part' not in client.get_page("/jobs?state=pending&order=oldest")


@pytest.mark.extended
def test_search_in_a_large_table_runs_once(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "JOBS_PER_CACHED_SECOND", 1)
    insert_jobs(engine, "dead", count=10, last_error="'E: declined'")
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))

    page = ApiClient(engine).get_page("/jobs?q=declined&state=dead")

    assert len(listed_ids(page)) == 10
    assert sum("jsonb_path_exists" in statement for statement in statements) == 1
    assert "were not counted, because" in page
