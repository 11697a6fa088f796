"""Accessibility and layout, including the pages during an outage.

Set ``BROOQ_SCREENSHOTS=docs/images`` to regenerate the screenshots in the documentation.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Final

import pytest
from playwright.sync_api import Page, expect
from sqlalchemy import Engine, create_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Queue
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.web import Role
from tests.support.browser import (
    BROWSER_MARKS,
    DESKTOP,
    PHONE,
    OpenPage,
    Serve,
    find_violations,
    insert_rows,
    refresh_until,
    save_screenshot,
)
from tests.support.incident import BLOCKED_JOB_ID, insert_sample_incident, insert_steps, insert_worker
from tests.support.local_postgres import LocalPostgres
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs
from tests.support.sample_jobs import DEAD_JOB_ID, RUNNING_JOB_ID, SCHEDULED_JOB_ID, insert_sample_jobs
from tests.support.sample_shop import insert_sample_shop
from tests.support.sample_workflow import (
    BACKFILL_JOB_ID,
    STEPS_JOB_ID,
    WORKFLOW_JOB_ID,
    insert_sample_steps,
    insert_sample_workflow,
)
from tests.support.schedules import insert_sample_schedules
from tests.support.web import TOKEN

pytestmark = BROWSER_MARKS


CONTRAST_RULES: Final = ("color-contrast", "link-in-text-block")
TOUCH_RULES: Final = ("target-size", "scrollable-region-focusable")
# path -> name and last panel of its screenshot
MAIN_PAGES: Final = {
    "/": ("dashboard-overview", "#topics"),
    "/jobs?state=dead&state=canceled&clock=ended&within=1d": ("dashboard-jobs", "form:has(#results)"),
    f"/jobs/{DEAD_JOB_ID}": ("dashboard-job", "section:has(#payload-title)"),
    "/topic?name=email.send": ("dashboard-topic", "#durations"),
}
OTHER_PAGES: Final = (
    f"/jobs/{RUNNING_JOB_ID}",
    f"/jobs/{SCHEDULED_JOB_ID}",
    f"/jobs/{BLOCKED_JOB_ID}",
    "/workers",
    "/schedules",
    "/retention",
    "/jobs/bulk?action=replay&everything=1&state=dead",
    "/jobs?state=invalid",
)


def force_refresh(page: Page) -> None:
    """Pause and resume, which refreshes the page immediately."""
    page.click("#live-pause")
    page.click("#live-pause")


def focused_element(page: Page) -> str:
    return str(page.evaluate("document.activeElement.id || document.activeElement.className || 'none'"))


def test_pages_are_accessible(
    engine: Engine, serve: Serve, open_page: OpenPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.web.views.PAGE_SIZE", 14)
    insert_sample_jobs(engine)
    insert_sample_schedules(engine)
    insert_sample_incident(engine)
    base_url = serve(
        Queue(engine), anonymous=Role.WRITE, masks=["card.number"], statement_timeout=timedelta(seconds=20)
    )
    page = open_page("about:blank")
    for path in (*MAIN_PAGES, *OTHER_PAGES):
        page.set_viewport_size(DESKTOP)
        page.goto(base_url + path)
        expect(page.locator("main")).not_to_contain_text("Internal error")
        assert find_violations(page) == [], path
        if path in MAIN_PAGES:
            name, last_panel = MAIN_PAGES[path]
            save_screenshot(page, name, last_panel)
            page.emulate_media(color_scheme="dark")
            assert find_violations(page, CONTRAST_RULES) == [], path
            save_screenshot(page, f"{name}-dark", last_panel)
            page.emulate_media(color_scheme="light")
        page.set_viewport_size(PHONE)
        assert find_violations(page, TOUCH_RULES) == [], path
        if path == "/":
            save_screenshot(page, "dashboard-overview-phone", ".tiles")


def test_overview_of_working_shop_has_no_warning(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    insert_sample_shop(engine)
    page = open_page(serve())

    expect(page.locator("#tile-workers")).to_have_text("3 live workers")
    expect(page.locator(".callout")).to_have_count(0)
    save_screenshot(page, "dashboard-shop", "#topics")


def test_workflows_are_accessible(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    insert_sample_workflow(engine)
    insert_sample_steps(engine)
    base_url, page = serve(), open_page("about:blank")
    screenshots = {WORKFLOW_JOB_ID: ("dashboard-workflow", "#workflow"), STEPS_JOB_ID: ("dashboard-steps", "#steps")}
    for job_id in (BACKFILL_JOB_ID, STEPS_JOB_ID, WORKFLOW_JOB_ID):
        page.set_viewport_size(DESKTOP)
        page.emulate_media(color_scheme="light")
        page.goto(f"{base_url}/jobs/{job_id}")
        assert find_violations(page) == [], job_id
        if job_id in screenshots:
            save_screenshot(page, *screenshots[job_id])
        page.emulate_media(color_scheme="dark")
        page.set_viewport_size(PHONE)
        assert find_violations(page, CONTRAST_RULES + TOUCH_RULES) == [], job_id

    page.reload()
    page.locator("#graph").scroll_into_view_if_needed()
    expect(page.locator("#graph [aria-current]")).to_be_in_viewport()
    page.click(".node-blocking")
    expect(page.get_by_role("heading", level=1)).to_have_text("album.geotag")


def test_phone_shows_warnings_first_and_repaired_failures_last(
    engine: Engine, serve: Serve, open_page: OpenPage
) -> None:
    insert_worker(engine, limits={"(faults)": {"eventloop": ["t"]}})
    (job_id,) = insert_jobs(engine, "dead", last_error="'E: x'")
    insert_steps(engine, job_id, {f"part-{n}": {"error": '"E: x"', "handled": n > 0} for n in range(30)}, "failure")
    page = open_page(serve())
    page.set_viewport_size(PHONE)
    are_failures_first = "failures.getBoundingClientRect().top < topics.getBoundingClientRect().top"

    expect(page.locator("#fault-1")).to_be_in_viewport(ratio=1)
    assert find_violations(page) == []
    assert page.evaluate(are_failures_first)
    overview = page.url
    page.goto(f"{overview.rstrip('/')}/jobs/{job_id}")
    assert find_violations(page) == []
    page.click("#replay")
    expect(page.locator(".flash")).to_contain_text("replayed")
    page.goto(overview)
    assert not page.evaluate(are_failures_first)


def test_dashboard_works_without_javascript(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    with engine.begin() as connection:
        brooq.enqueue_many(connection, [brooq.Job("email.send"), brooq.Job("t"), brooq.Job("t")])
    page = open_page(serve(token=TOKEN), java_script_enabled=False)
    page.fill("#token", TOKEN)
    page.click("#sign-in")
    expect(page.locator("#live")).to_be_hidden()
    page.get_by_role("link", name="Refresh").click()
    expect(page.locator(".topics")).to_contain_text("email.send")
    page.locator("#last-hour-data summary").click()
    expect(page.locator("#last-hour-data")).to_contain_text("No finished jobs.")

    page.click("#topic-2")
    expect(page.get_by_role("heading", level=1)).to_have_text("email.send")
    page.click("#topic-jobs")
    expect(page.locator("#results-title")).to_have_text("1 job")
    page.locator("#results .id").first.click()
    page.click("#cancel")
    page.click("#confirm")
    expect(page.locator(".job-head .state")).to_have_text("canceled")
    page.click("#replay")
    expect(page.locator(".flash")).to_contain_text("Job replayed")

    page.get_by_role("link", name="Jobs", exact=True).click()
    expect(page.locator("#select-all")).to_be_hidden()
    page.click("#filter-more-summary")
    page.fill("#filter-topic", "t")
    page.click("#filter-submit")
    page.locator("[name=id]").first.check()
    page.click("#cancel-selected")
    page.click("#confirm")
    expect(page.get_by_role("heading", level=1)).to_have_text("1 job canceled")
    page.click("#back")
    page.locator("[name=id]").first.check()
    page.click("#cancel-matching")
    page.click("#confirm")
    expect(page.get_by_role("heading", level=1)).to_have_text("1 job canceled")
    assert count_by_state(engine) == {"canceled": 3, "pending": 1}
    page.click("#sign-out")
    expect(page.locator("#token")).to_be_visible()


def test_pages_recover_after_database_outage(postgres_server: LocalPostgres, serve: Serve, open_page: OpenPage) -> None:
    migrate(postgres_server.url())
    engine = create_engine(postgres_server.url())
    insert_rows(engine, {"topic": "email.send"})
    base_url = serve(engine)
    page = open_page(f"{base_url}/jobs")
    expect(page.locator("#results")).to_contain_text("email.send")
    other = page.context.new_page()

    postgres_server.stop("immediate")
    force_refresh(page)
    expect(page.locator("#live-status")).to_have_text("Database unavailable. Retrying…")
    expect(page.locator("#results")).to_contain_text("email.send")
    assert find_violations(page) == []
    response = other.goto(f"{base_url}/jobs")
    assert response is not None
    assert response.status == 503
    expect(other.get_by_role("heading", level=1)).to_have_text("Database unavailable")
    assert find_violations(other) == []

    postgres_server.start()
    force_refresh(page)
    expect(page.locator("#live-status")).to_have_text("Live")
    expect(other.locator("#results")).to_contain_text("email.send")  # reloads automatically
    engine.dispose()


def test_keyboard_navigation(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    insert_rows(engine, *({"topic": "t", "priority": n % 3} for n in range(3)))
    base_url = serve()
    page = open_page(base_url)

    page.keyboard.press("Tab")
    assert focused_element(page) == "skip"
    expect(page.locator(".skip")).to_be_in_viewport()
    page.keyboard.press("Enter")
    page.keyboard.press("Tab")
    assert focused_element(page) == "unserved-1"
    outline = page.evaluate("getComputedStyle(document.activeElement).outlineStyle")
    assert outline == "solid"
    page.keyboard.press("Enter")
    page.locator("#topic-jobs").focus()
    page.keyboard.press("Enter")

    expect(page.locator("#results-title")).to_have_text("3 jobs")
    box = page.locator("[name=id]").nth(1)
    box.focus()
    page.keyboard.press("Space")
    expect(box).to_be_checked()
    page.locator("#cancel-selected").focus()
    page.keyboard.press("Enter")
    page.locator("#confirm").focus()
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("1 job canceled")


def test_refresh_preserves_focus_and_expanded_sections(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    insert_rows(engine, {"topic": "t"}, {"topic": "u"})
    page = open_page(serve())
    page.click("#last-hour-data-summary")
    page.focus("#topic-2")
    insert_rows(engine, *({"topic": topic, "state": "done", "attempts": 1} for topic in ("t", "a")))

    refresh_until(page, ".topics", "a\t")
    refresh_until(page, "#last-hour-data", "\t2\t")

    assert page.evaluate("document.activeElement.textContent") in ("t", "u")
    assert page.locator("#last-hour-data").get_attribute("open") is not None
