"""Connections to a health server, and its threads."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator

from sqlalchemy_brooq.telemetry.server import HealthServer

LONG_TIMEOUT = 600.0
"""An idle timeout that never expires during a test."""


@contextlib.contextmanager
def connected(server: HealthServer) -> Iterator[socket.socket]:
    with socket.create_connection(server.address, timeout=10) as client:
        yield client


def server_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name in ("brooq-service", "brooq-request")]
