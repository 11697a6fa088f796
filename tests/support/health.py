"""A fake queue and an HTTP client for testing the health server."""

from __future__ import annotations

import contextlib
from http.client import HTTPConnection
from typing import NamedTuple

import pytest
from prometheus_client import CollectorRegistry

from sqlalchemy_brooq import Queue
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.telemetry.server import HealthServer
from sqlalchemy_brooq.worker.service import ServiceHealth
from sqlalchemy_brooq.worker.worker import Health

HEALTHY_SERVICE = ServiceHealth("dispatcher", alive=True, failures=0, age=0.25, healthy=True)
HEALTHY = Health(healthy=True, worker="host:1:abcd", leases=3, slots=4, hung=0, loops=(HEALTHY_SERVICE,), busy=2)


class FakeQueue(Queue):
    """A fake queue whose `health` returns or raises `current`."""

    def __init__(self, config: Config | None = None, metrics_registry: CollectorRegistry | None = None) -> None:
        super().__init__(None, config or Config(), metrics_registry=metrics_registry or CollectorRegistry())
        self.current: Health | Exception | None = HEALTHY

    def health(self) -> Health | None:
        if isinstance(self.current, Exception):
            raise self.current
        return self.current


class Response(NamedTuple):
    status: str
    headers: dict[str, str]
    body: bytes

    @property
    def code(self) -> int:
        return int(self.status.split()[0])


@pytest.fixture
def fake_queue() -> FakeQueue:
    return FakeQueue()


def get(server: HealthServer, path: str = "/healthz", method: str = "GET", body: bytes | None = None) -> Response:
    connection = HTTPConnection(*server.address, timeout=10)
    with contextlib.closing(connection):
        connection.request(method, path, body)
        response = connection.getresponse()
        return Response(f"{response.status} {response.reason}", dict(response.getheaders()), response.read())
