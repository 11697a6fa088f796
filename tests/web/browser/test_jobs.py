"""Searching, pagination and bulk actions."""

from __future__ import annotations

import pytest
from playwright.sync_api import Page, expect
from sqlalchemy import Engine, text

from tests.support.browser import (
    BROWSER_MARKS,
    OpenPage,
    Serve,
    insert_rows,
)
from tests.support.queues import count_by_state
from tests.support.rows import insert_jobs

pytestmark = BROWSER_MARKS


def listed_ids(page: Page) -> list[str]:
    page.wait_for_load_state()
    ids: list[str] = page.locator("[id^=select-]:not(#select-all)").evaluate_all("boxes => boxes.map(box => box.value)")
    return ids


def test_paginate_and_cancel_all_matches(
    engine: Engine, serve: Serve, open_page: OpenPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.web.views.PAGE_SIZE", 5)
    insert_jobs(engine, "pending", topic="bulk.topic", count=30)
    page = open_page(f"{serve()}/jobs")
    page.click("#filter-more-summary")
    page.fill("#filter-topic", "bulk.topic")
    page.check("#filter-pending")
    page.click("#filter-submit")
    page.wait_for_url("**/jobs?*bulk.topic*")
    expect(page.locator("[id^=select-]:not(#select-all)")).to_have_count(5)
    first = listed_ids(page)

    visited = [first]
    for number in (2, 3, 4):
        page.click("#page-next")
        expect(page.locator("#results-title")).to_have_text(f"Jobs {5 * number - 4} to {5 * number}")
        visited.append(listed_ids(page))
    assert len({job_id for ids in visited for job_id in ids}) == 20
    page.click("#page-previous")
    expect(page.locator("#results-title")).to_have_text("Jobs 11 to 15")
    assert listed_ids(page) == visited[2]
    page.click("#page-previous")
    page.click("#page-previous")
    expect(page.locator("#page-previous")).to_have_count(0)
    assert listed_ids(page) == first

    expect(page.locator("#cancel-matching")).to_be_hidden()
    page.check("#select-all")
    page.click("#cancel-matching")
    expect(page.get_by_role("heading", level=1)).to_have_text("Cancel 30 jobs?")
    assert count_by_state(engine) == {"pending": 30}
    page.click("#confirm")
    expect(page.get_by_role("heading", level=1)).to_have_text("30 jobs canceled")
    assert count_by_state(engine) == {"canceled": 30}


def test_replay_selected_jobs(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    insert_rows(engine, *({"topic": "t", "state": "dead", "attempts": 1} for _ in range(3)))
    page = open_page(f"{serve()}/jobs?state=dead")
    jobs = listed_ids(page)
    page.check(f"#select-{jobs[0]}")
    page.check(f"#select-{jobs[2]}")
    expect(page.locator("#live-status")).to_have_text("Paused while jobs are selected")
    expect(page.locator("#cancel-selected")).to_be_hidden()

    page.click("#replay-selected")
    expect(page.get_by_role("heading", level=1)).to_have_text("Replay 2 jobs?")
    page.click("#confirm")
    expect(page.get_by_role("heading", level=1)).to_have_text("2 jobs replayed")
    with engine.connect() as connection:
        replayed = connection.execute(text("SELECT meta->>'replays' FROM job WHERE state = 'pending'")).scalars().all()
    assert sorted(replayed) == sorted([jobs[0], jobs[2]])

    page.click("#back")
    page.check("#select-all")
    page.click("#replay-selected")
    page.click("#confirm")
    expect(page.get_by_role("heading", level=1)).to_have_text("1 job replayed")
    expect(page.locator("dl")).to_contain_text("already replayed")


def test_search_form_fields(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    insert_rows(
        engine,
        {"topic": "email.send", "payload": {"customer": {"id": 42}}, "idempotency_key": "order 7"},
        {"topic": "email.send", "state": "done", "attempts": 1},
        {"topic": "ledger.post", "state": "dead", "attempts": 5, "last_error": "ValueError: no"},
    )
    page = open_page(f"{serve()}/jobs")
    expect(page.locator("#results-title")).to_have_text("3 jobs")

    page.fill("#search", "order 7")
    page.click("#search-submit")
    expect(page.locator("#results-title")).to_have_text("1 job")
    page.click("#filter-clear")
    page.click("#filter-more-summary")
    page.fill("#filter-path", "customer.id")
    page.fill("#filter-value", "42")
    page.click("#filter-submit")
    expect(page.locator("#results-title")).to_have_text("1 job")
    page.click("#filter-more-summary")
    page.fill("#filter-value", "43")
    page.click("#filter-submit")
    expect(page.locator("#results")).to_contain_text("No matching jobs")
    page.click("#filter-clear")
    page.click("#filter-more-summary")
    page.select_option("#filter-clock", "ended")
    page.select_option("#filter-within", "1h")
    page.click("#filter-submit")
    expect(page.locator("#results-title")).to_have_text("2 jobs")
    expect(page.locator("#cancel-matching")).to_have_count(0)

    job_id = listed_ids(page)[0]
    page.click("#chip-within")
    expect(page.locator("#results-title")).to_have_text("3 jobs")
    page.fill("#search", "42")
    page.press("#search", "Enter")
    expect(page.locator(".preview")).to_have_text('"customer": {"id": 42}')
    page.check("#select-all")
    expect(page.locator("[name=id]")).to_be_checked()
    page.fill("#search", job_id[-8:])
    page.press("#search", "Enter")
    expect(page.locator(".full-id")).to_have_text(job_id)
