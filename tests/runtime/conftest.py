"""Fixtures for the tests of lifespans."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    queue = make_queue(engine, shutdown_grace="100ms")
    queue.register("t", lambda claim: None)
    return queue
