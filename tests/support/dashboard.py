"""Sign in to the dashboard without a browser, and read its pages."""

from __future__ import annotations

import html
import json
import re
from typing import Any
from urllib.parse import quote
from uuid import UUID

import pytest
from flask import Flask
from flask.testing import FlaskClient
from sqlalchemy import Engine
from werkzeug.test import TestResponse

from tests.support.rows import insert_jobs
from tests.support.web import TOKEN, ApiClient, make_client

LOCAL_HEADERS = {"Host": "localhost:8091"}


def submit_login(browser: FlaskClient, token: str = TOKEN, target: str = "", **options: Any) -> TestResponse:
    match = re.search(r'name="csrf_token" value="([^"]+)"', browser.get("/login", **options).text)
    assert match is not None
    return browser.post("/login", data={"csrf_token": match[1], "token": token, "next": target}, **options)


def log_in(app: Flask, token: str = TOKEN, **options: Any) -> FlaskClient:
    browser = app.test_client()
    assert submit_login(browser, token, **options).status_code == 303
    return browser


def session_cookie_name() -> str:
    return submit_login(make_client(token=TOKEN)).headers["Set-Cookie"].partition("=")[0]


def cookie_value(browser: FlaskClient, name: str, domain: str = "localhost") -> str:
    cookie = browser.get_cookie(name, domain)
    assert cookie is not None
    return cookie.value


def insert_job(engine: Engine, payload: Any = None, state: str = "dead", **columns: Any) -> str:
    document = json.dumps(payload or {}).replace(":", r"\:")
    return str(insert_jobs(engine, state, payload=f"'{document}'", **columns)[0])


def search(client: ApiClient, text: str, more: str = "") -> set[str]:
    return set(client.list_ids(f"q={quote(text)}{more}"))


def listed_ids(page: str) -> set[str]:
    return set(re.findall(r'id="row-([^"]+)"', page))


def plain_text(page: str) -> str:
    return " ".join(html.unescape(re.sub("<.+?>", "", page)).split())


def top_warnings(engine: Engine, path: str = "/") -> dict[str, str]:
    """Return the text of each notice about stopped work by its ID, from a new dashboard that has cached nothing."""
    notices = re.findall(r' stall" id="(.+?)">(.*?)</p>', ApiClient(engine).get_page(path), re.DOTALL)
    return {name: plain_text(notice) for name, notice in notices}


def topic_headings(page: str) -> list[str]:
    return list(map(plain_text, re.findall('<a class="topic" id="topic-.+?</th>', page)))


def topic_reasons(api: ApiClient) -> dict[str, str]:
    return {reason["code"]: reason["text"] for reason in api.get("topic?name=t")["reasons"]}


def graph_nodes(client: ApiClient, job_id: UUID | str) -> dict[str, str]:
    """Return the description of each node, by the ID of the job that it links to."""
    return dict(
        re.findall(r'<a id="node-([^"]+)".*?<title>(.*?)</title>', client.get_page(f"/jobs/{job_id}"), re.DOTALL)
    )


def audit_lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    lines = (record.getMessage() for record in caplog.records if record.name.endswith("audit"))
    return [line.removeprefix("token at 127.0.0.1 ") for line in lines]


def job_reason(api: ApiClient, job_id: UUID) -> Any:
    return api.get(f"jobs/{job_id}")["reason"]


@pytest.fixture
def api(engine: Engine) -> ApiClient:
    """A client with write access to the test's database."""
    return ApiClient(engine)
