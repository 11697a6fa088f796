"""Fixtures for tests of the supervisor."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.pool_app import APP


@pytest.fixture
def pool_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Changes to a directory that contains the application of `tests.support.pool_app`."""
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(APP)
