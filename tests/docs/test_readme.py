"""The example in the README runs."""

from __future__ import annotations

import pytest

from tests.support.doc_pages import run_page
from tests.support.processes import ROOT


def test_readme_example_runs_its_task(request: pytest.FixtureRequest) -> None:
    run_page(ROOT / "README.md", request)
