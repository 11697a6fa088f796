"""Expired sessions, and forms without TLS."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect
from sqlalchemy import Engine

from tests.support.browser import BROWSER_MARKS, OpenPage, Serve, insert_rows
from tests.support.web import TOKEN

pytestmark = BROWSER_MARKS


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
