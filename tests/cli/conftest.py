"""Fixtures for the command-line tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cli_app import SHOP, write_app


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A directory that contains the application."""
    write_app(tmp_path, SHOP)
    return tmp_path
