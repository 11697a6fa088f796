"""Fixtures for the tests of the test helpers."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue
from tests.testing.crash_app import TABLES


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    """A queue without handlers, whose database has the tables of `tests.testing.crash_app`."""
    with engine.begin() as connection:
        connection.execute(text(TABLES))
    return make_queue(engine, lease="10s")
