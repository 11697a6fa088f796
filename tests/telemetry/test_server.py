"""The health server's sockets and threads: no client can block it."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterable
from wsgiref.types import StartResponse, WSGIEnvironment

import pytest

from sqlalchemy_brooq import service_app
from sqlalchemy_brooq.errors import BrooqError
from sqlalchemy_brooq.telemetry import server as module
from sqlalchemy_brooq.telemetry.server import BindError, HealthServer
from tests.support.health import FakeQueue, get
from tests.support.waiting import WAIT_TIMEOUT, eventually
from tests.telemetry.health_servers import LONG_TIMEOUT, connected, server_threads


def is_closed(server: HealthServer) -> bool:
    """Return whether the server has stopped listening."""
    try:
        socket.create_connection(server.address, timeout=10).close()
    except ConnectionError:  # refused, or reset while the server closes
        return True
    return False


def test_serves_on_reported_port(server: HealthServer, capfd: pytest.CaptureFixture[str]) -> None:
    host, port = server.address

    assert host == "127.0.0.1"
    assert port > 0
    assert get(server).code == 200
    assert b"brooq_workers" in get(server, "/metrics").body
    assert get(server, "/metrics", "HEAD").body == b""
    assert get(server, "/metrics", "POST", b"x=1").code == 405
    assert get(server, "/no%0d%0athing?a=b").code == 404
    assert capfd.readouterr() == ("", "")


@pytest.mark.skipif(not socket.has_ipv6, reason="this Python was built without IPv6")
def test_serves_on_ipv6(fake_queue: FakeQueue) -> None:
    with HealthServer(service_app(fake_queue), "::1", 0) as server:
        assert server.address[0] == "::1"
        assert get(server).code == 200


def test_binds_before_start(fake_queue: FakeQueue) -> None:
    server = HealthServer(service_app(fake_queue), "localhost", 0)
    with contextlib.closing(server), connected(server) as early:
        early.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        server.start()

        assert early.recv(15) == b"HTTP/1.0 200 OK"


@pytest.mark.parametrize(
    ("host", "shown"),
    [("127.0.0.1", "127.0.0.1:"), ("::1", "[::1]:")],
)
def test_busy_port_error_names_address_and_setting(fake_queue: FakeQueue, host: str, shown: str) -> None:
    first = HealthServer(service_app(fake_queue), host, 0)
    port = first.address[1]
    with contextlib.closing(first), pytest.raises(BindError) as excinfo:
        HealthServer(service_app(fake_queue), host, port)

    assert isinstance(excinfo.value, BrooqError)
    assert isinstance(excinfo.value, OSError)
    assert f"can't listen on {shown}{port}: Address already in use" in str(excinfo.value)
    assert "QUEUE_LISTEN_ADDRESS" in str(excinfo.value)


@pytest.mark.parametrize("host", ["192.0.2.1", "x" * 70])
def test_unusable_host_raises_bind_error(fake_queue: FakeQueue, host: str) -> None:
    with pytest.raises(BindError, match=f"can't listen on {host}:8090: "):
        HealthServer(service_app(fake_queue), host, 8090)


def test_port_is_free_after_close(fake_queue: FakeQueue) -> None:
    with HealthServer(service_app(fake_queue), "127.0.0.1", 0) as first:
        get(first)
    with HealthServer(service_app(fake_queue), *first.address) as second:
        assert get(second).code == 200


def test_stalled_client_is_disconnected(
    server: HealthServer, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(module._RequestHandler, "timeout", 0.1)

    with connected(server) as slow:
        slow.sendall(b"GET /heal")
        assert slow.recv(100) == b""

    eventually(lambda: server_threads() == ["brooq-service"])
    assert capfd.readouterr() == ("", "")


def test_close_stops_threads_of_stalled_clients(fake_queue: FakeQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module._RequestHandler, "timeout", LONG_TIMEOUT)
    server = HealthServer(service_app(fake_queue), "127.0.0.1", 0)
    server.start()
    with connected(server), connected(server) as slow:
        slow.sendall(b"GET /heal")
        eventually(lambda: server_threads().count("brooq-request") == 2)

        server.close()

        assert server_threads() == []
        server.close()


def test_close_lets_response_finish() -> None:
    requested, closing = threading.Event(), threading.Event()

    def slow_app(_: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        requested.set()
        closing.wait(WAIT_TIMEOUT)
        start_response("200 OK", [("Content-Length", "4")])
        return [b"late"]

    server = HealthServer(slow_app, "127.0.0.1", 0)
    server.start()
    with connected(server) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert requested.wait(WAIT_TIMEOUT)
        closer = threading.Thread(target=server.close)
        closer.start()
        eventually(lambda: is_closed(server))
        closing.set()

        response = b"".join(iter(lambda: client.recv(4_096), b""))
        closer.join()

    assert response.endswith(b"\r\n\r\nlate")
    assert server_threads() == []


def test_unfinished_requests_are_limited_and_a_probe_gets_through(
    server: HealthServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module._RequestHandler, "timeout", LONG_TIMEOUT)
    with contextlib.ExitStack() as stack:
        for _ in range(100):
            stack.enter_context(connected(server)).sendall(b"GET /healthz HTTP/1.1\r\n")

        assert get(server).code == 200
        assert len(server_threads()) < 50


def test_slow_request_has_one_deadline(server: HealthServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module._RequestHandler, "timeout", 0.5)

    with connected(server) as slow, pytest.raises(ConnectionError):
        eventually(lambda: not slow.send(b"x"), timeout=20)


def test_size_of_the_headers_is_limited(server: HealthServer) -> None:
    with connected(server) as client:
        client.sendall(b"GET /healthz HTTP/1.0\r\nX: " + b"a" * 17_000 + b"\r\n\r\n")

        assert client.recv(12) == b"HTTP/1.0 431"
