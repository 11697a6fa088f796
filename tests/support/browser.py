"""Helpers for the browser tests. The fixtures are in tests/web/browser/conftest.py."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Sequence
from importlib import resources
from typing import TYPE_CHECKING, Any, Final

import pytest
from sqlalchemy import Engine, insert

from sqlalchemy_brooq.models import JOB
from tests.support.processes import ROOT
from tests.support.waiting import eventually

if TYPE_CHECKING:
    from playwright.sync_api import Page, ViewportSize

Serve = Callable[..., str]
OpenPage = Callable[..., "Page"]

CHROMIUM: Final = shutil.which("chromium")
BROWSER_MARKS: Final = [
    pytest.mark.slow,
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed"),
    pytest.mark.xdist_group("browser"),  # one process, and so one browser
]
DESKTOP: Final[ViewportSize] = {"width": 1280, "height": 800}
PHONE: Final[ViewportSize] = {"width": 390, "height": 844}
SCREENSHOT_MARGIN: Final = 11  # pixels, less than the gap between two panels
AXE_RULES: Final = ("wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice")


def refresh_until(page: Page, selector: str, text: str) -> None:
    """Trigger live updates until the element contains *text*."""

    def contains_text() -> bool:
        page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        page.wait_for_timeout(400)
        return text in page.locator(selector).inner_text()

    eventually(contains_text, message=f"{selector} does not contain {text!r}")


def find_violations(page: Page, rules: Sequence[str] = AXE_RULES) -> list[str]:
    """Return any horizontal overflow and the violations of the axe accessibility *rules*."""
    page.wait_for_load_state()  # after a click, the content can be there before the style sheet
    overflow = page.evaluate("document.documentElement.scrollWidth - document.documentElement.clientWidth")
    messages = [f"{overflow} pixels too wide"] if overflow > 0 else []
    if rules:
        if page.evaluate("window.axe === undefined"):
            page.evaluate((resources.files("axe_playwright_python") / "axe.min.js").read_text())
        options = {"runOnly": list(rules), "resultTypes": ["violations"], "elementRef": False}
        for rule in page.evaluate("async (options) => (await axe.run(options)).violations", options):
            messages += [f"{rule['id']}: {node['html'][:200]} {node['failureSummary']}" for node in rule["nodes"]]
    return messages


def save_screenshot(page: Page, name: str, last_panel: str) -> None:
    """Save a 256-color screenshot in the directory ``BROOQ_SCREENSHOTS``, if that variable is set.

    The screenshot ends just below the element that the selector *last_panel* finds.
    """
    directory = os.environ.get("BROOQ_SCREENSHOTS")
    if not directory:
        return
    from PIL import Image

    path = ROOT / directory / f"{name}.png"
    viewport = page.viewport_size or DESKTOP
    bottom = page.locator(last_panel).evaluate("(panel) => panel.getBoundingClientRect().bottom + scrollY")
    # Resize instead of clipping, or a sticky bar would cover the rows at the bottom of the original viewport.
    page.set_viewport_size({"width": viewport["width"], "height": round(bottom) + SCREENSHOT_MARGIN})
    page.screenshot(path=path)
    page.set_viewport_size(viewport)
    with Image.open(path) as image:
        reduced = image.convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE, kmeans=1000, dither=Image.Dither.NONE)
    reduced.save(path, optimize=True)


def insert_rows(engine: Engine, *rows: dict[str, Any]) -> None:
    """Insert job rows directly, bypassing the producer's validation."""
    with engine.begin() as connection:
        for row in rows:
            connection.execute(insert(JOB).values(row))
