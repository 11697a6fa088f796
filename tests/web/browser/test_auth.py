"""Signing in and out, and expired sessions."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect
from sqlalchemy import Engine

from tests.support.browser import (
    BROWSER_MARKS,
    OpenPage,
    Serve,
    find_violations,
    insert_rows,
)
from tests.support.web import (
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
