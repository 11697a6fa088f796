"""Live updates, and the selections and input that they must not disturb."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
from playwright.sync_api import Locator, Page, expect
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.web import Role
from tests.support.browser import BROWSER_MARKS, OpenPage, Serve, insert_rows
from tests.support.incident import update_job
from tests.support.queues import fast_config
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT

pytestmark = BROWSER_MARKS

MakeWorker = Callable[..., brooq.Queue]


@pytest.fixture
def make_worker(engine: Engine) -> Iterator[MakeWorker]:
    """A factory for queues. Start them with `run_in_thread`: Playwright runs an event loop in the main thread."""
    queues: list[brooq.Queue] = []

    def make_worker(
        topic: str, handler: Any, options: brooq.HandlerOptions | None = None, **settings: Any
    ) -> brooq.Queue:
        queue = brooq.Queue(engine, fast_config(**settings), metrics_registry=CollectorRegistry())
        queue.register(topic, handler, options)
        queues.append(queue)
        return queue

    yield make_worker
    for queue in queues:
        run_in_thread(queue.close)


def run_in_thread(function: Callable[[], object]) -> None:
    with ThreadPoolExecutor(1) as thread:
        thread.submit(function).result()


def enqueue(engine: Engine, topic: str = "email.send", **job: object) -> UUID:
    with engine.begin() as connection:
        return brooq.enqueue(connection, brooq.Job(topic, {"order": 1001}, **job)).id  # type: ignore[arg-type]


def state_badge(page: Page) -> Locator:
    return page.locator(".job-head .state").first


def set_marker(page: Page) -> None:
    """Set a JavaScript variable that a reload would clear."""
    page.evaluate("window.testMarker = true")


def has_marker(page: Page) -> bool:
    return bool(page.evaluate("window.testMarker === true"))


def install_fake_clock(page: Page) -> None:
    page.clock.install()
    page.reload()


def advance_clock(page: Page, requests: list[str]) -> list[str]:
    """Advance the page's clock by ten seconds, send a sentinel request, and return the requested URLs."""
    page.clock.run_for(10_000)
    page.evaluate("() => fetch(location.href).then(() => null)")
    return [*requests]


def test_job_page_updates_without_reload(
    engine: Engine, make_worker: MakeWorker, serve: Serve, open_page: OpenPage
) -> None:
    release = threading.Event()
    queue = make_worker(
        "email.send", lambda claim: {"sent": release.wait(WAIT_TIMEOUT)}, brooq.HandlerOptions(keep_result=True)
    )
    job_id = enqueue(engine)
    page = open_page(f"{serve()}/jobs/{job_id}")
    set_marker(page)
    expect(state_badge(page)).to_have_text("pending")
    expect(page.locator(".timeline")).to_contain_text("waiting for a worker")

    run_in_thread(queue.start)
    expect(state_badge(page)).to_have_text("processing")
    expect(page.locator(".timeline")).to_contain_text("Attempt 1 started")
    expect(page.locator(".timeline")).to_contain_text("Lease expires")
    release.set()
    expect(state_badge(page)).to_have_text("done")

    expect(page.locator(".timeline")).to_contain_text("after running for")
    expect(page.locator("#result")).to_contain_text('"sent": true')
    expect(page.locator("#cancel")).to_have_count(0)
    expect(page.locator("#replay")).to_be_visible()
    assert has_marker(page)


def test_pause_and_resume(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    job_id = enqueue(engine)
    page = open_page(f"{serve()}/jobs/{job_id}")
    install_fake_clock(page)
    page.click("#live-pause")
    expect(page.locator("#live-status")).to_have_text("Paused")
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET state = 'canceled', updated_at = now()"))

    assert advance_clock(page, requests) == [page.url]
    expect(state_badge(page)).to_have_text("pending")

    page.click("#live-pause")
    expect(state_badge(page)).to_have_text("canceled")
    expect(page.locator("#live-status")).to_have_text("Live")


def listed_ids(page: Page) -> list[str]:
    page.wait_for_load_state()
    ids: list[str] = page.locator("[id^=select-]:not(#select-all)").evaluate_all("boxes => boxes.map(box => box.value)")
    return ids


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
