"""Untrusted strings cannot inject markup or break the layout."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, Final
from urllib.parse import urlencode
from uuid import uuid4

from playwright.sync_api import Page, expect
from sqlalchemy import Engine

from tests.support.browser import BROWSER_MARKS, DESKTOP, PHONE, OpenPage, Serve, find_violations, insert_rows
from tests.support.incident import failed_attempt, insert_steps, insert_worker

pytestmark = BROWSER_MARKS

ATTACKS: Final = {
    "script": "<script>alert('script')</script>",
    "image": "<img src=x onerror=alert('image')>",
    "attribute": "\" autofocus onfocus=alert('attribute') x=\"' onfocus=alert(1) x='",
    "svg": "</title></pre></textarea><svg onload=alert('svg')>",
    "link": "javascript:alert('link')",
    "template": "{{ 7 * 7 }}{% raw %}",
    "htmx": "<b hx-get='/jobs' hx-trigger='load'>x</b>",
    "direction": "a\u202egnp.exe\u2066b\u200b",
    "escapes": "\\u0000 \\x00 %00 \x01\x1b[31m \u2028",
    "long": "W" * 3_000,
    "base": "<base href='//evil.example/'><meta http-equiv=refresh content='0;url=//evil.example'>",
}
ALL_ATTACKS: Final = " ".join(text for name, text in ATTACKS.items() if name != "long")


def malicious_rows() -> list[dict[str, Any]]:
    """Return a running, a dead and a pending job with attack strings in every field."""
    now = datetime.now(UTC)
    worker = ALL_ATTACKS
    lease = {"locked_by": worker, "locked_until": now + timedelta(hours=1), "claimed_at": now}
    fields = {
        "payload": {**ATTACKS, ALL_ATTACKS: [ALL_ATTACKS]},
        "result": list(ATTACKS.values()),
        "last_error": f"{ALL_ATTACKS}\n{ATTACKS['long']}",
        "attempts": 2,
        "meta": {"chained_by": ALL_ATTACKS, "replays": ALL_ATTACKS, "schedule": ALL_ATTACKS, "headers": ATTACKS},
        "errors": [failed_attempt(1, worker=ATTACKS["long"], error=ALL_ATTACKS, traceback=ALL_ATTACKS)],
        "progress": {"done": 1, "total": 2, "message": ALL_ATTACKS},
        "concurrency_key": ALL_ATTACKS,
    }
    return [
        {"id": uuid4(), "topic": ALL_ATTACKS, "state": "processing", "idempotency_key": ALL_ATTACKS, **fields, **lease},
        {"id": uuid4(), "topic": ATTACKS["long"], "state": "dead", "idempotency_key": ATTACKS["long"][:900], **fields},
        {"id": uuid4(), "topic": ATTACKS["script"], "state": "pending", **fields},
    ]


def assert_no_overflow(page: Page) -> None:
    for viewport in (PHONE, DESKTOP):
        page.set_viewport_size(viewport)
        assert find_violations(page, rules=()) == []


def test_job_data_is_escaped(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    jobs = malicious_rows()
    insert_rows(engine, *jobs)
    insert_steps(engine, jobs[0]["id"], {ALL_ATTACKS: ATTACKS})
    insert_worker(engine, ALL_ATTACKS, version=ALL_ATTACKS, topics=[ALL_ATTACKS], limits={ALL_ATTACKS: ATTACKS})
    base_url = serve()
    page = open_page(base_url)
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    expect(page.locator(".topics")).to_contain_text(ATTACKS["script"])
    expect(page.locator("#running")).to_contain_text(ATTACKS["image"])
    expect(page.locator("#failures")).to_contain_text(ATTACKS["svg"][:20])
    assert_no_overflow(page)

    for job in jobs:
        page.goto(f"{base_url}/jobs/{job['id']}")
        expect(page.locator("#payload")).to_contain_text("onerror=alert('image')")
        expect(page.locator("#payload .codepoint", has_text="U+202E").first).to_be_visible()
        expect(page.locator("#error")).to_contain_text("<base href=")
        expect(page.locator("#attempts pre")).to_contain_text(ATTACKS["svg"])
        expect(page.locator("#progress")).to_contain_text(ATTACKS["svg"])
        assert page.locator("main img, main script").count() == 0
        assert page.locator("#payload *:not(.codepoint), #error *:not(.codepoint)").count() == 0
        assert_no_overflow(page)
    for job in jobs[:2]:
        page.goto(f"{base_url}/topic?{urlencode({'name': job['topic']})}")
        assert page.locator("main img, main script, main base").count() == 0
        assert_no_overflow(page)
    page.goto(f"{base_url}/workers")
    expect(page.locator(".live-workers")).to_contain_text(ATTACKS["image"])
    assert_no_overflow(page)
    page.goto(f"{base_url}/jobs")
    assert_no_overflow(page)
    page.goto(base_url)
    page.locator(".topics").get_by_role("link", name=ATTACKS["script"], exact=True).click()
    expect(page.get_by_role("heading", level=1)).to_have_text(ATTACKS["script"])
    assert_no_overflow(page)
    page.click("#topic-jobs")
    expect(page.locator("#results-title")).to_have_text("1 job")
    expect(page.locator("#filter-topic")).to_have_value(ATTACKS["script"])
    page.check("#select-all")
    page.click("#cancel-matching")
    expect(page.locator(".details")).to_contain_text(ATTACKS["script"])
    assert_no_overflow(page)
    assert [url for url in requests if not url.startswith(base_url)] == []


def test_query_parameters_are_escaped(serve: Serve, open_page: OpenPage) -> None:
    base_url = serve()
    page = open_page(base_url)
    for field in ("topic", "key", "path", "since", "state", "within", "clock", "after", "note"):
        page.goto(
            f"{base_url}/jobs?{urlencode({field: ALL_ATTACKS, 'value': ALL_ATTACKS, 'until': '2026-12-01T10:00'})}"
        )
        expect(page.locator("#search-submit")).to_be_visible()
        assert page.evaluate("document.querySelectorAll('b, base, img, script:not([src])').length") == 0
