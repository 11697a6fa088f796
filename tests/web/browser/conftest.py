"""Fixtures that serve the dashboard and open it in Chromium."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any, Final

import pytest
from flask import Flask
from playwright.sync_api import Browser, ConsoleMessage, Dialog, Page, expect, sync_playwright
from sqlalchemy import Engine
from werkzeug.serving import WSGIRequestHandler, make_server
from werkzeug.wsgi import ClosingIterator

from sqlalchemy_brooq.web import Role, create_app
from tests.support.browser import CHROMIUM, DESKTOP, OpenPage, Serve
from tests.support.web import STATEMENT_TIMEOUT

TIMEOUT_MS: Final = 60_000
CHROMIUM_FLAGS: Final = [
    "--headless",
    "--no-sandbox",
    "--no-first-run",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--disable-background-networking",
    "--disable-component-update",
    "--host-resolver-rules=MAP jobs.intranet 127.0.0.1",
]
LOG_CSP_VIOLATIONS: Final = """
document.addEventListener("securitypolicyviolation", (event) => {
    console.error(`Content Security Policy: ${event.violatedDirective} ${event.blockedURI} ${event.sourceFile}`);
});
"""


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """The shared browser. Not session-scoped, because Playwright's event loop would break other async tests."""
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_FLAGS)
        yield browser
        browser.close()


@pytest.fixture
def serve(engine: Engine) -> Iterator[Serve]:
    """A function that serves the dashboard and returns its URL. The default is anonymous write access."""
    with ExitStack() as stack:

        def serve(source: Any = engine, **options: Any) -> str:
            options = options or {"anonymous": Role.WRITE}
            options.setdefault("statement_timeout", STATEMENT_TIMEOUT)
            return stack.enter_context(_run_server(create_app(source, title="Shop jobs", **options)))

        yield serve


@pytest.fixture
def open_page(browser: Browser) -> Iterator[OpenPage]:
    """A function that opens a URL in a new context. Script errors, dialogs and CSP violations fail the test."""
    errors: list[str] = []

    def on_console(message: ConsoleMessage) -> None:
        if "Content Security Policy" in message.text:
            errors.append(message.text)

    def on_dialog(dialog: Dialog) -> None:
        errors.append(f"dialog: {dialog.message}")
        dialog.dismiss()

    def open_page(url: str, **options: Any) -> Page:
        # Without a GPU, animations keep the CPU busy.
        options = {"viewport": DESKTOP, "reduced_motion": "reduce", **options}
        context = browser.new_context(**options)
        context.set_default_timeout(TIMEOUT_MS)
        context.add_init_script(LOG_CSP_VIOLATIONS)
        page = context.new_page()
        page.on("console", on_console)
        page.on("dialog", on_dialog)
        page.on("pageerror", lambda error: errors.append(f"script error: {error}"))
        page.goto(url)
        return page

    yield open_page
    for context in browser.contexts:
        context.close()
    assert errors == []


class _QuietHandler(WSGIRequestHandler):
    def log(self, *_: Any) -> None:
        pass


@contextmanager
def _run_server(app: Flask) -> Iterator[str]:
    def buffered(environ: Any, start_response: Any) -> list[bytes]:
        # Werkzeug's server leaves a static file open if the browser disconnects.
        with closing(ClosingIterator(app(environ, start_response))) as response:
            return [b"".join(response)]

    server = make_server("127.0.0.1", 0, buffered, threaded=True, request_handler=_QuietHandler)
    server.daemon_threads = False  # type: ignore[attr-defined] # server_close() waits for active requests
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
