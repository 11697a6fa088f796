"""The benchmark still runs. Other queues are left out, because they would have to be installed."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.benchmark.__main__ import main
from tests.benchmark.comparison import mix_metrics
from tests.benchmark.page import render_page
from tests.benchmark.scenarios import SCENARIOS
from tests.support.processes import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")]


def test_every_scenario_runs_at_its_smallest_size(tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    command = [sys.executable, "-m", "tests.benchmark", "--quick", "--scale=0.001", f"--json={output}"]
    contestants = ["ours:async", "ours:threads", "ours:command", "applications:brooq"]
    command += [f"--contestant={name}" for name in contestants]
    command += [f"--case={scenario.cases[-1].name}" for scenario in SCENARIOS.values()]

    subprocess.run(command, cwd=ROOT, check=True)

    document = json.loads(output.read_text())
    results = document["results"]
    assert [result for result in results if result["error"] or not result["figures"]] == []
    assert {result["scenario"] for result in results} == set(SCENARIOS)
    table = render_page("<!-- figures: mixed --><!-- end of figures -->", document, None)
    assert re.search(r"brooq, transactional \| advised: [^|]+(\| (≥ )?-?[\d,.]+ ){5}\|", table)


def test_quick_jobs_that_never_start_count_with_their_wait_so_far() -> None:
    enqueued_at = [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0]  # the even numbers are quick
    started_at = {0: 0.0, 1: 1.0, 2: 2.5, 3: 6.0}  # job 3 ends too late to count

    metrics = mix_metrics(enqueued_at, started_at, first=2)

    assert metrics["quick jobs/s"] == pytest.approx(2 / 6.98)
    assert metrics["slow jobs/s"] == pytest.approx(1 / 5)
    assert metrics["p50 ms"] == 1000  # of 500, 3000 and 1000
    assert round(metrics["% not started"]) == 67


def test_feature_scenarios_run_at_their_smallest_size() -> None:
    names = ["many_tasks", "dashboard", "enqueue_cpu"]  # one of each module; all of them would take minutes

    subprocess.run([sys.executable, "-m", "tests.benchmark.features", "--tiny", *names], cwd=ROOT, check=True)


@pytest.mark.parametrize("options", ["--only application --peers", "--only application --only idle", "--case typo"])
def test_empty_selection_is_a_usage_error(options: str) -> None:
    result = CliRunner().invoke(main, ["measure", *options.split()])

    assert result.exit_code == 2
    assert "nothing to measure in application: choose --contestant from applications:" in result.output
