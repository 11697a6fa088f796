"""The benchmark still runs. Other queues are left out, because they would have to be installed."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.benchmark.__main__ import main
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

    results = json.loads(output.read_text())["results"]
    assert [result for result in results if result["error"] or not result["figures"]] == []
    assert {result["scenario"] for result in results} == set(SCENARIOS)


def test_feature_scenarios_run_at_their_smallest_size() -> None:
    names = ["many_tasks", "dashboard", "enqueue_cpu"]  # one of each module; all of them would take minutes

    subprocess.run([sys.executable, "-m", "tests.benchmark.features", "--tiny", *names], cwd=ROOT, check=True)


@pytest.mark.parametrize("options", ["--only application --peers", "--only application --only idle", "--case typo"])
def test_empty_selection_is_a_usage_error(options: str) -> None:
    result = CliRunner().invoke(main, ["measure", *options.split()])

    assert result.exit_code == 2
    assert "nothing to measure in application: choose --contestant from applications:" in result.output
