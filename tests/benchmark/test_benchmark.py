"""The benchmark still runs, and the documentation matches its published results."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from sqlalchemy import URL

from tests.benchmark.__main__ import main
from tests.benchmark.page import PAGE_PATH, RESULTS_PATH, render_page

pytestmark = pytest.mark.slow


def test_smoke_run(server_url: URL, tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    arguments = [
        *("--quick", "--scale=0.002", f"--json={output}", f"--url={server_url.render_as_string(hide_password=False)}"),
        *("--only=drain", "--case=10 slots, 1 process", "--only=single", "--case=queue.enqueue"),
        *("--contestant=ours:async", "--contestant=bare"),
    ]

    run = CliRunner().invoke(main, arguments, catch_exceptions=False)

    assert run.exit_code == 0, run.output
    results = json.loads(output.read_text())["results"]
    assert [(result["scenario"], result["contestant"], result["error"]) for result in results] == [
        (scenario, contestant, None) for scenario in ("drain", "single") for contestant in ("ours, async", "bare SQL")
    ]
    assert all(result["figures"]["jobs/s"] > 0 for result in results)
    assert "| jobs/s | WAL B/job | ÷ bare SQL |" in run.stdout


def test_page_matches_published_results() -> None:
    text = PAGE_PATH.read_text()

    assert text == render_page(text, json.loads(RESULTS_PATH.read_text())), "run: python -m tests.benchmark page"
