"""Signing in and out, forged forms and read-only access."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.browser import (
    BROWSER_MARKS,
    OpenPage,
    Serve,
    find_violations,
    insert_rows,
)
from tests.support.queues import count_by_state
from tests.support.web import (
    READ_TOKEN,
    TOKEN,
)

pytestmark = BROWSER_MARKS


def test_sign_in_and_sign_out(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    insert_rows(engine, {"topic": "t"})
    base_url = serve(token=TOKEN)
    page = open_page(f"{base_url}/jobs?topic=t")
    expect(page.get_by_role("heading", level=1)).to_have_text("Sign in")
    expect(page.locator("#token")).to_be_focused()

    page.fill("#token", "guess")
    page.press("#token", "Enter")
    expect(page.get_by_role("alert")).to_have_text("Invalid token.")
    assert find_violations(page) == []
    page.fill("#token", TOKEN)
    page.press("#token", "Enter")
    expect(page.locator("#results-title")).to_have_text("1 job")
    assert page.url == f"{base_url}/jobs?topic=t"
    cookies = page.context.cookies()
    assert {cookie["httpOnly"] for cookie in cookies} == {True}
    assert TOKEN not in str(cookies)

    page.click("#sign-out")
    expect(page.locator("#token")).to_be_visible()
    page.goto(f"{base_url}/jobs")
    expect(page.locator("#token")).to_be_visible()


def test_expired_session_keeps_content(
    engine: Engine, serve: Serve, open_page: OpenPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    insert_rows(engine, {"topic": "email.send"})
    page = open_page(f"{serve(token=TOKEN)}/jobs")
    page.fill("#token", TOKEN)
    page.click("#sign-in")
    expect(page.locator("#results-title")).to_have_text("1 job")

    monkeypatch.setattr("sqlalchemy_brooq.web.auth.SESSION_SECONDS", -1)
    page.evaluate("document.querySelector('#results').dataset.interval = '0.2'")
    page.click("#live-pause")
    page.click("#live-pause")  # resuming refreshes immediately

    expect(page.locator("#live-status")).to_contain_text("Your session has expired")
    expect(page.locator("#results")).to_contain_text("email.send")
    page.reload()
    expect(page.locator("#token")).to_be_visible()


def test_forged_forms_are_rejected(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    with engine.begin() as connection:
        job_id = brooq.enqueue(connection, brooq.Job("t")).id
    base_url = serve()
    page = open_page(f"{base_url}/jobs/{job_id}")
    page.click("#cancel")
    expect(page.locator("#confirm")).to_be_visible()
    page.evaluate("document.querySelectorAll('[name=csrf_token]').forEach((field) => { field.value = 'x'.repeat(22) })")
    page.click("#confirm")
    expect(page.get_by_role("heading", level=1)).to_have_text("Forbidden")

    other = page.context.new_page()
    other.route(
        "http://other.example/",
        lambda route: route.fulfill(
            body=f"<form method=post action='{base_url}/jobs/{job_id}/cancel'><button>Play</button></form>",
            content_type="text/html",
        ),
    )
    other.goto("http://other.example/")
    other.click("button")
    expect(other.get_by_role("heading", level=1)).to_have_text("Forbidden")
    assert count_by_state(engine) == {"pending": 1}


def test_read_only_user_cannot_change_jobs(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    with engine.begin() as connection:
        job_id = brooq.enqueue(connection, brooq.Job("t")).id
    base_url = serve(token=TOKEN, read_token=READ_TOKEN)
    page = open_page(f"{base_url}/jobs/{job_id}")
    page.fill("#token", READ_TOKEN)
    page.click("#sign-in")

    expect(page.locator(".full-id")).to_have_text(str(job_id))
    expect(page.locator(".tag")).to_have_text("read only")
    expect(page.locator("#cancel")).to_have_count(0)
    page.goto(f"{base_url}/jobs")
    expect(page.locator("#results-title")).to_have_text("1 job")
    expect(page.locator("[name=id]")).to_have_count(0)
    expect(page.locator(".bulk")).to_have_count(0)
    page.goto(f"{base_url}/jobs/bulk?action=cancel&everything=1")
    expect(page.get_by_role("heading", level=1)).to_have_text("Forbidden")

    page.evaluate(
        """(path) => {
            const form = document.querySelector("form[action$='/logout']");
            form.action = path;
            form.submit();
        }""",
        f"/jobs/{job_id}/cancel",
    )
    expect(page.locator("main")).to_contain_text("read-only access")
    assert count_by_state(engine) == {"pending": 1}

    page.click("#sign-out")
    expect(page.locator("#token")).to_be_visible()
    page.goto(base_url)
    expect(page.locator("#token")).to_be_visible()


def test_forms_work_over_plain_http(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    insert_rows(engine, {"topic": "t"})
    # Without TLS, browsers send Origin but no Sec-Fetch-Site to hosts other than localhost.
    page = open_page(serve(token=TOKEN).replace("127.0.0.1", "jobs.intranet") + "/jobs")
    page.fill("#token", TOKEN)
    page.click("#sign-in")
    page.locator("#results .id").first.click()
    page.click("#cancel")
    page.click("#confirm")
    expect(page.locator(".flash")).to_contain_text("Job canceled.")
    page.click("#sign-out")
    expect(page.locator("#token")).to_be_visible()
