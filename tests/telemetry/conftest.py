"""Fixtures for the tests of the health server."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from sqlalchemy_brooq import service_app
from sqlalchemy_brooq.telemetry.server import HealthServer
from tests.support.health import FakeQueue
from tests.telemetry.health_servers import server_threads


@pytest.fixture
def server(fake_queue: FakeQueue) -> Iterator[HealthServer]:
    with HealthServer(service_app(fake_queue), "127.0.0.1", 0) as server:
        yield server
    assert server_threads() == []
