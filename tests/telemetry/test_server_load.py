"""The health server with many clients, or with a response that is never read."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterable
from wsgiref.types import StartResponse, WSGIEnvironment

import pytest

from sqlalchemy_brooq.telemetry import server as module
from sqlalchemy_brooq.telemetry.server import HealthServer
from tests.support.health import get
from tests.support.health_servers import LONG_TIMEOUT, connected, server_threads
from tests.support.waiting import WAIT_TIMEOUT

pytestmark = pytest.mark.extended


def test_client_that_does_not_read_cannot_block_close(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(module._RequestHandler, "timeout", LONG_TIMEOUT)
    responding = threading.Event()

    def huge_app(_: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        start_response("200 OK", [])
        responding.set()
        return [b"x" * 50_000_000]

    server = HealthServer(huge_app, "127.0.0.1", 0)
    server.start()
    with connected(server) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert responding.wait(WAIT_TIMEOUT)

        server.close()

        assert server_threads() == []
    assert capfd.readouterr() == ("", "")


def test_concurrent_clients_are_all_served(server: HealthServer, caplog: pytest.LogCaptureFixture) -> None:
    codes: list[int] = []
    clients = [threading.Thread(target=lambda: codes.append(get(server).code)) for _ in range(40)]
    with caplog.at_level(logging.DEBUG, "sqlalchemy_brooq.service"):
        for client in clients:
            client.start()
        for client in clients:
            client.join()

    assert codes == [200] * 40
    assert caplog.records == []


def test_more_clients_than_connections_are_all_served(server: HealthServer) -> None:
    with contextlib.ExitStack() as stack:
        clients = []
        for _ in range(100):
            clients.append(stack.enter_context(connected(server)))
            clients[-1].sendall(b"GET /healthz HTTP/1.1\r\n\r\n")

        assert {client.recv(12) for client in clients} == {b"HTTP/1.0 200"}
