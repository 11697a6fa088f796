"""Fixtures for the tests of the integrations."""

from __future__ import annotations

from collections.abc import Iterator
from types import ModuleType

import pytest

import sqlalchemy_brooq as brooq


@pytest.fixture
def flask_queue(example: ModuleType) -> Iterator[brooq.Queue]:
    """The queue of the Flask example, with the example's tables."""
    created = example.app.test_cli_runner().invoke(args=["create-tables"])
    assert created.exit_code == 0, created.output
    yield example.queue
    example.queue.close()
    with example.app.app_context():
        example.db.engine.dispose()
