"""Live updates of the page of a job."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import UUID

import pytest
from playwright.sync_api import Locator, Page, expect
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from tests.support.browser import (
    BROWSER_MARKS,
    OpenPage,
    Serve,
)
from tests.support.queues import fast_config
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


def test_hidden_tab_does_not_poll(engine: Engine, serve: Serve, open_page: OpenPage) -> None:
    job_id = enqueue(engine)
    page = open_page(f"{serve()}/jobs/{job_id}")
    install_fake_clock(page)
    page.evaluate("Object.defineProperty(document, 'hidden', {get: () => window.isHidden, configurable: true})")
    page.evaluate("window.isHidden = true")
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url))

    assert advance_clock(page, requests) == [page.url]

    with page.expect_request("**/part"):
        page.evaluate("window.isHidden = false; document.dispatchEvent(new Event('visibilitychange'))")
    expect(page.locator("#live-status")).to_have_text("Live")
