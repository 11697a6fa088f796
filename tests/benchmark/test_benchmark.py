"""The benchmark still runs, and the documentation matches its published results."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

import pytest
from click.testing import CliRunner
from sqlalchemy import URL

from tests.benchmark.__main__ import main
from tests.benchmark.runner import Result
from tests.benchmark.soak import Sample, format_summary
from tests.benchmark.steady import Period, summarize


@pytest.mark.slow
def test_smoke_run(server_url: URL, tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    arguments = [
        *("--quick", "--scale=0.002", f"--json={output}", f"--url={server_url.render_as_string(hide_password=False)}"),
        *("--only=queues", "--only=single"),
        *("--contestant=ours:async", "--contestant=bare"),
    ]

    run = CliRunner().invoke(main, arguments, catch_exceptions=False)

    assert run.exit_code == 0, run.output
    results = json.loads(output.read_text())["results"]
    assert [(result["scenario"], result["contestant"], result["error"]) for result in results] == [
        (scenario, contestant, None) for scenario in ("queues", "single") for contestant in ("brooq, async", "bare SQL")
    ]
    assert all(result["figures"]["jobs/s"] > 0 for result in results)
    assert "| jobs/s | WAL B/job | ÷ bare SQL |" in run.stdout


@pytest.mark.slow
def test_publishing_one_scenario_keeps_the_others(server_url: URL, tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    kept, replaced = (asdict(Result(name, "old", "brooq, async", 0, {}, 1.0)) for name in ("bulk", "everyday"))
    output.write_text(json.dumps({"about": {}, "results": [kept, replaced]}))
    url = server_url.render_as_string(hide_password=False)
    arguments = ["publish", "--only=everyday", "--scale=0.001", "--minutes=0", f"--json={output}", f"--url={url}"]

    CliRunner().invoke(main, arguments, catch_exceptions=False)

    first, *others = json.loads(output.read_text())["results"]
    assert first == kept
    assert [(result["case"], result["error"]) for result in others] == [("add", None), ("transactional", None)]


@pytest.mark.slow
def test_application_is_measured_by_the_rows_of_its_jobs(server_url: URL, tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    arguments = [
        *("--quick", "--scale=0.002", f"--json={output}", f"--url={server_url.render_as_string(hide_password=False)}"),
        *("--only=application", "--case=default", "--contestant=applications:brooq"),
    ]

    CliRunner().invoke(main, arguments, catch_exceptions=False)

    (result,) = json.loads(output.read_text())["results"]
    assert result["error"] is None
    assert result["figures"].keys() >= {"jobs/s", "p50 ms", "p95 ms"}


@pytest.mark.slow
def test_remote_run_waits_for_each_round_trip(server_url: URL, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.benchmark.comparison.ROUND_TRIP_MS", 50)
    output = tmp_path / "results.json"
    arguments = [
        *("--quick", "--scale=0.002", f"--json={output}", f"--url={server_url.render_as_string(hide_password=False)}"),
        *("--only=application", "--case=away", "--contestant=applications:bare"),
    ]

    CliRunner().invoke(main, arguments, catch_exceptions=False)

    (result,) = json.loads(output.read_text())["results"]
    assert result["error"] is None
    assert result["figures"]["jobs/s"] < 100  # 16 threads and four round trips allow 80


def test_steady_run_misses_its_goal_while_a_late_job_waits() -> None:
    period = Period(40, 32_000, 32_000, pickup_ms=[5, 6], late_delays=[0.5], late_waiting=31)

    missed = [figure.value for figure in summarize([period], rate=800) if not figure.meets_goal]

    assert missed == [31]


def test_soak_summary_tells_growth_from_a_plateau() -> None:
    samples = [Sample(60 * minute, 10, 10, 600, min(minute, 5), minute, 70) for minute in range(1, 21)]

    summary = list(format_summary(samples))

    assert "| table, peak MB | 5 | 5 | 5 | 5 | level (+0%) |" in summary
    assert "| indexes, peak MB | 5 | 10 | 15 | 20 | **growing** (+33%) |" in summary


def test_soak_summary_sets_apart_samples_with_steal_time() -> None:
    samples = [Sample(60 * minute, 10, 10, 600, 5, 5, 70, 1, 10) for minute in range(1, 18)]
    samples += [Sample(60 * minute, 10, 10, 600, 5, 5, 70, 1, 50, steal_percent=5) for minute in range(18, 21)]

    summary = list(format_summary(samples))

    assert "| pickup p99, median ms | 10.0 | 10.0 | 10.0 | 50.0 | **growing** (+400%) |" in summary
    assert "| pickup p99 with steal under 1%, median ms | 10.0 | 10.0 | 10.0 | 10.0 | level (+0%) |" in summary


def test_page_matches_published_results() -> None:
    run = CliRunner().invoke(main, ["page", "--check"], catch_exceptions=False)

    assert run.exit_code == 0, "run: python -m tests.benchmark page"
