"""The how-to guides are true: each is followed block by block. Beside ``test_docs``, so that two processes share the
work.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.doc_pages import has_runnable_blocks, run_page
from tests.support.processes import ROOT

GUIDES = [page for page in sorted((ROOT / "docs/how-to").glob("*.md")) if has_runnable_blocks(page)]


def name(path: Path) -> str:
    return path.stem


@pytest.mark.slow
@pytest.mark.parametrize("page", GUIDES, ids=name)
def test_a_guide_works_as_it_is_written(request: pytest.FixtureRequest, page: Path) -> None:
    run_page(page, request)
