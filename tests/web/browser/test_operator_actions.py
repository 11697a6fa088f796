"""Following an incident through the dashboard."""

from __future__ import annotations

from datetime import timedelta

from playwright.sync_api import expect
from sqlalchemy import Engine

from sqlalchemy_brooq.web import Role
from tests.support.browser import BROWSER_MARKS, PHONE, OpenPage, Serve, refresh_until
from tests.support.incident import SMTP_ERROR, failed_attempt, insert_worker, update_job
from tests.support.rows import insert_jobs

pytestmark = BROWSER_MARKS


def test_pause_inspect_and_retry(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    (job_id,) = insert_jobs(engine, "failed", topic="mail", available_at="now() + interval '1 h'")
    update_job(engine, job_id, last_error=SMTP_ERROR, errors=[failed_attempt(1), failed_attempt(2)])
    page = open_page(serve(anonymous=Role.WRITE, statement_timeout=timedelta(seconds=20)))

    page.get_by_role("button", name="Pause mail").click()
    expect(page.locator(".topics .tag")).to_have_text(["paused", "failing"])
    page.get_by_role("link", name="SMTPServerDisconnected").click()
    page.locator("#results .id").click()
    expect(page.locator("#reason")).to_contain_text("waiting for a retry")
    expect(page.locator("#attempt-2 pre")).to_be_visible()
    page.click("#attempt-1 summary")
    update_job(engine, job_id, progress={"done": 3, "total": 4, "message": None})
    refresh_until(page, "#job", "3 of 4")
    expect(page.locator("#progress progress")).to_have_js_property("position", 0.75)
    expect(page.locator("#attempt-1 pre")).to_be_visible()

    page.click("#run-now")
    expect(page.locator("#reason")).to_contain_text("paused")
    page.get_by_role("link", name="Overview").click()
    page.get_by_role("button", name="Resume mail").click()
    expect(page.locator(".topics .tag")).to_have_text(["no worker", "failing"])
    page.get_by_role("link", name="Workers", exact=True).click()
    expect(page.locator("#unserved")).to_contain_text("mail")
    insert_worker(engine, topics=["mail"])
    refresh_until(page, "#workers", "0 of 4")


def test_retry_by_error_text_and_cancel_with_reason(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    later = "now() + interval '1 h'"
    (job_id,) = insert_jobs(engine, "failed", available_at=later, last_error="'HTTPError: 502'")
    insert_jobs(engine, "failed", available_at=later, last_error="'HTTPError: 402'")
    page = open_page(serve(anonymous=Role.WRITE, statement_timeout=timedelta(seconds=20)) + "/jobs")

    page.click("#filter-more-summary")
    page.fill("#filter-error", "502")
    page.click("#filter-submit")
    expect(page.locator("#results .id")).to_have_count(1)
    page.check("#select-all")
    page.click("#retry-matching")
    page.click("#confirm")
    expect(page.locator("h1")).to_have_text("1 job made ready")
    page.click("#back")
    page.locator("#results .id").click()

    page.click("#cancel")
    page.fill("#cancel-reason", "<b>duplicate</b>")
    page.click("#confirm")
    expect(page.locator("#attribution-canceled")).to_contain_text("(<b>duplicate</b>)")

    page.fill("#replay-reason", "not a duplicate")
    page.locator("#replay-reason").blur()
    update_job(engine, job_id, progress={"done": 3, "total": 4, "message": None})
    page.wait_for_load_state()  # for htmx
    page.evaluate("htmx.trigger('#job', 'brooq:refresh')")
    expect(page.locator("#job")).to_contain_text("3 of 4")
    page.click("#replay")
    expect(page.locator("#attribution-enqueued")).to_contain_text("(not a duplicate)")


def test_sort_and_throttle_on_a_phone(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    insert_jobs(engine, "pending", topic="mail")
    page = open_page(serve(anonymous=Role.WRITE, statement_timeout=timedelta(seconds=20)), viewport=PHONE)
    assert page.evaluate("document.getElementById('failures').offsetTop < document.getElementById('topics').offsetTop")

    page.click("#sort-topic")
    expect(page.locator("[aria-sort]")).to_have_text("Topic")
    insert_jobs(engine, "done", topic="archive")
    refresh_until(page, ".topics", "archive")
    expect(page.locator(".topics .topic")).to_have_text(["archive", "mail"])

    page.click("#topic-2")
    page.fill("#limit-rate", "2/s")
    insert_worker(engine, topics=["mail"])
    refresh_until(page, "#limits", "no limits")  # the input stays
    page.click("#limit-save")
    expect(page.locator("#obstacles")).to_contain_text("rate_limit=2/s")
    page.click("#limit-clear")
    expect(page.locator("#limits")).to_contain_text("no limits")
