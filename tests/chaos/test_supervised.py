"""The guarantees hold under a supervisor whose processes hang and crash."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.chaos.supervised import run_supervised

pytestmark = pytest.mark.slow


def test_jobs_survive_hangs_crashes_and_an_outage_during_a_replacement(tmp_path: Path) -> None:
    report = run_supervised(tmp_path)

    assert report.violations == {}
    assert report.processes >= 5  # a hang and the three attempts of the poison job have each ended one
