"""The server of the service surface, which no client can block."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
from collections.abc import Iterable, Iterator
from wsgiref.types import StartResponse, WSGIEnvironment

import pytest

from sqlalchemy_brooq.errors import BrooqError
from sqlalchemy_brooq.telemetry import server as module
from sqlalchemy_brooq.telemetry.server import HealthServer, ServiceError
from sqlalchemy_brooq.worker.health import service_app
from tests.support.health import StandIn, get
from tests.support.waiting import WAIT_TIMEOUT, eventually

LONG = 600.0
"""Seconds after which a connection is closed where a test should see that something else closes it."""


@contextlib.contextmanager
def connected(server: HealthServer) -> Iterator[socket.socket]:
    with socket.create_connection(server.address, timeout=10) as client:
        yield client


def refuses(server: HealthServer) -> bool:
    """Whether nobody listens any more, as `HealthServer.close` has begun."""
    try:
        socket.create_connection(server.address, timeout=10).close()
    except ConnectionError:  # it is reset in the moment in which the server closes
        return True
    return False


def service_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name in ("brooq-service", "brooq-request")]


@pytest.fixture
def server(served: StandIn) -> Iterator[HealthServer]:
    with HealthServer(service_app(served), "127.0.0.1", 0) as server:
        yield server
    assert service_threads() == []


def test_it_serves_on_the_port_that_it_says(server: HealthServer, capfd: pytest.CaptureFixture[str]) -> None:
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
def test_it_serves_on_ipv6(served: StandIn) -> None:
    with HealthServer(service_app(served), "::1", 0) as server:
        assert server.address[0] == "::1"
        assert get(server).code == 200


def test_it_is_bound_before_it_answers(served: StandIn) -> None:
    server = HealthServer(service_app(served), "localhost", 0)
    with contextlib.closing(server), connected(server) as early:
        early.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        server.start()

        assert early.recv(15) == b"HTTP/1.0 200 OK"


@pytest.mark.parametrize(
    ("host", "shown"),
    [("127.0.0.1", "127.0.0.1:"), ("::1", "[::1]:")],
)
def test_a_busy_port_is_one_error_that_names_the_address_and_the_setting(
    served: StandIn, host: str, shown: str
) -> None:
    first = HealthServer(service_app(served), host, 0)
    port = first.address[1]
    with contextlib.closing(first), pytest.raises(ServiceError) as refusal:
        HealthServer(service_app(served), host, port)

    assert isinstance(refusal.value, BrooqError)
    assert isinstance(refusal.value, OSError)
    assert (refusal.value.host, refusal.value.port) == (host, port)
    assert f"can't listen on {shown}{port}: Address already in use" in str(refusal.value)
    assert "QUEUE_LISTEN_ADDRESS" in str(refusal.value)


@pytest.mark.parametrize("host", ["192.0.2.1", "x" * 70])
def test_an_address_that_is_not_ours_is_the_same_error(served: StandIn, host: str) -> None:
    with pytest.raises(ServiceError, match=f"can't listen on {host}:8090: "):
        HealthServer(service_app(served), host, 8090)


def test_a_port_is_free_again_once_its_server_was_closed(served: StandIn) -> None:
    with HealthServer(service_app(served), "127.0.0.1", 0) as first:
        get(first)
    with HealthServer(service_app(served), *first.address) as second:
        assert get(second).code == 200


def test_a_client_that_stalls_blocks_nobody(server: HealthServer) -> None:
    with connected(server), connected(server) as slow:
        slow.sendall(b"GET /heal")

        assert [get(server).code for _ in range(5)] == [200] * 5


def test_a_client_that_stalls_is_let_go(
    server: HealthServer, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(module._RequestHandler, "timeout", 0.1)

    with connected(server) as slow:
        slow.sendall(b"GET /heal")
        assert slow.recv(100) == b""

    eventually(lambda: service_threads() == ["brooq-service"])
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("said", [b"", b"\r\n", b"\x16\x03\x01\x02\x00\x01", b"GET\r\n\r\n", b"GET / HTTP/9.9\r\n\r\n"])
def test_what_is_not_http_harms_nothing(server: HealthServer, capfd: pytest.CaptureFixture[str], said: bytes) -> None:
    with connected(server) as client:
        client.sendall(said)
        client.shutdown(socket.SHUT_WR)
        while client.recv(4_096):
            pass

    assert get(server).code == 200
    assert capfd.readouterr() == ("", "")


def test_close_ends_every_thread_also_of_clients_that_stall(served: StandIn, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module._RequestHandler, "timeout", LONG)
    server = HealthServer(service_app(served), "127.0.0.1", 0)
    server.start()
    with connected(server), connected(server) as slow:
        slow.sendall(b"GET /heal")
        eventually(lambda: service_threads().count("brooq-request") == 2)

        server.close()

        assert service_threads() == []
        server.close()


def test_close_lets_an_answer_under_way_be_finished() -> None:
    asked, closing = threading.Event(), threading.Event()

    def slow_app(_: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        asked.set()
        closing.wait(WAIT_TIMEOUT)
        start_response("200 OK", [("Content-Length", "4")])
        return [b"late"]

    server = HealthServer(slow_app, "127.0.0.1", 0)
    server.start()
    with connected(server) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert asked.wait(WAIT_TIMEOUT)
        ending = threading.Thread(target=server.close)
        ending.start()
        eventually(lambda: refuses(server))
        closing.set()

        answer = b"".join(iter(lambda: client.recv(4_096), b""))
        ending.join()

    assert answer.endswith(b"\r\n\r\nlate")
    assert service_threads() == []


def test_a_client_that_does_not_take_its_answer_can_not_hold_up_the_end(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(module._RequestHandler, "timeout", LONG)
    answering = threading.Event()

    def huge_app(_: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        start_response("200 OK", [])
        answering.set()
        return [b"x" * 50_000_000]

    server = HealthServer(huge_app, "127.0.0.1", 0)
    server.start()
    with connected(server) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert answering.wait(WAIT_TIMEOUT)

        server.close()

        assert service_threads() == []
    assert capfd.readouterr() == ("", "")


def test_a_server_that_was_never_started_can_be_closed(served: StandIn) -> None:
    HealthServer(service_app(served), "127.0.0.1", 0).close()


def test_many_clients_at_once_are_all_answered(server: HealthServer, caplog: pytest.LogCaptureFixture) -> None:
    codes: list[int] = []
    clients = [threading.Thread(target=lambda: codes.append(get(server).code)) for _ in range(40)]
    with caplog.at_level(logging.DEBUG, "sqlalchemy_brooq.service"):
        for client in clients:
            client.start()
        for client in clients:
            client.join()

    assert codes == [200] * 40
    assert caplog.records == []
