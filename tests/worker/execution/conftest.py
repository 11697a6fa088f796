"""Fixtures for the tests of execution."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine, text

from tests.worker.execution.backfills import ROWS, Base


@pytest.fixture
def items(engine: Engine) -> None:
    """Create and fill the table of `tests.worker.execution.backfills`."""
    with engine.begin() as connection:
        Base.metadata.create_all(connection)
        connection.execute(text(f"INSERT INTO item SELECT generate_series(1, {ROWS})"))
