"""The examples in the README run."""

from __future__ import annotations

import pytest

from tests.support.doc_pages import run_page
from tests.support.processes import ROOT


@pytest.mark.extended
def test_readme_examples_run_their_jobs(request: pytest.FixtureRequest) -> None:
    run_page(ROOT / "README.md", request)
