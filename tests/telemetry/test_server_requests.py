"""The health server with malformed requests, many clients, or a response that is never read."""

from __future__ import annotations

import contextlib
import logging
import re
import socket
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from wsgiref.types import StartResponse, WSGIEnvironment

import pytest

from sqlalchemy_brooq import service_app
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.telemetry import server as module
from sqlalchemy_brooq.telemetry.server import HealthServer
from tests.support.health import FakeQueue, get
from tests.support.waiting import WAIT_TIMEOUT
from tests.telemetry.health_servers import LONG_TIMEOUT, connected, server_threads

pytestmark = pytest.mark.extended


TOKEN = "s3cret"  # noqa: S105 - to be guessed
BEARER = f"Authorization: Bearer {TOKEN}".encode()
END = b"\r\n\r\n"


@pytest.fixture
def server(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> Iterator[HealthServer]:
    """A server with a token. Checks afterwards that it still responds and has logged no errors."""
    monkeypatch.setattr("sqlalchemy_brooq.telemetry.server._SHUTDOWN_POLL_INTERVAL", 0.005)
    caplog.set_level(logging.DEBUG)
    with HealthServer(service_app(FakeQueue(Config(api_token=TOKEN))), "127.0.0.1", 0) as server:
        yield server
        assert get(server).code == 200
    assert [record for record in caplog.records if record.levelno > logging.DEBUG or record.exc_info] == []
    assert "Traceback" not in caplog.text
    assert capfd.readouterr() == ("", "")


def send(server: HealthServer, data: bytes) -> bytes:
    """Send *data* and return everything received until the connection closes."""
    with socket.create_connection(server.address, timeout=10) as client:
        received = b""
        with suppress(OSError):  # the server may have responded and closed the connection already
            client.sendall(data)
            client.shutdown(socket.SHUT_WR)
        with suppress(OSError):
            while part := client.recv(65_536):
                received += part
        return received


def status_code(response: bytes) -> int | None:
    result = re.match(rb"HTTP/1\.[01] (\d{3}) ", response)
    return int(result[1]) if result else None


def raw_request(path: bytes = b"/healthz", *lines: bytes, method: bytes = b"GET") -> bytes:
    return b"\r\n".join([method + b" " + path + b" HTTP/1.1", b"Host: x", *lines]) + END


REQUESTS: dict[str, tuple[bytes, int]] = {
    "huge header": (raw_request(b"/healthz", b"X: " + b"a" * 70_000), 431),
    "large headers": (raw_request(b"/healthz", *[b"X: " + b"a" * 1_000] * 20), 431),
    "huge path": (raw_request(b"/" + b"a" * 70_000), 414),
    "two slashes": (raw_request(b"//healthz"), 200),
    "parent directory": (raw_request(b"/healthz/../metrics"), 401),
    "escapes": (raw_request(b"/%00%ff%2e%2e%"), 401),
    "unknown method": (raw_request(method=b"G\xcbT"), 405),
    "HTTP/¹.¹": ("GET /healthz HTTP/¹.¹".encode("latin-1") + END, 400),
    "negative length": (raw_request(b"/healthz", b"Content-Length: -1", method=b"POST"), 405),
    "length and no body": (raw_request(b"/healthz", b"Content-Length: 99999999999999999999"), 200),
    "chunks": (raw_request(b"/healthz", b"Transfer-Encoding: chunked", method=b"POST") + b"zz\r\n", 405),
    "right token": (raw_request(b"/jobs", BEARER), 404),
    "binary token": (raw_request(b"/jobs", b"Authorization: Bearer \xff\xfe\x80"), 401),
    "two tokens, the right one first": (raw_request(b"/jobs", BEARER, b"Authorization: Bearer x"), 401),
    "two tokens, the right one last": (raw_request(b"/jobs", b"Authorization: Bearer x", BEARER), 401),
    "underscore in header name": (raw_request(b"/jobs", b"Authorization_: x"), 401),
    "invalid Accept": (
        raw_request(b"/metrics", b"Accept: application/openmetrics-text; version=\xff;escaping=,;q=x"),
        200,
    ),
    "Accept with another version": (
        raw_request(b"/metrics", b"Accept: application/openmetrics-text;version=9.x.1"),
        200,
    ),
    "Accept with a version and invalid escaping": (
        raw_request(b"/metrics", b"Accept: application/openmetrics-text;version=1.0.0;escaping=\xff"),
        200,
    ),
    "Accept with no version": (raw_request(b"/metrics", b"Accept: text/plain; version=; escaping=what"), 200),
    "invalid Accept-Encoding": (raw_request(b"/metrics", b"Accept-Encoding: gzip;q=0, \xff, gzip"), 200),
    "names that don't exist": (raw_request(b"/metrics?name[]=nothing&name[]=%ff&;;=&"), 200),
}


@pytest.mark.parametrize(("data", "expected"), REQUESTS.values(), ids=REQUESTS)
def test_unusual_request_gets_expected_status(server: HealthServer, data: bytes, expected: int) -> None:
    assert status_code(send(server, data)) == expected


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


def test_more_clients_than_connections_are_all_served(server: HealthServer) -> None:
    with contextlib.ExitStack() as stack:
        clients = []
        for _ in range(100):
            clients.append(stack.enter_context(connected(server)))
            clients[-1].sendall(b"GET /healthz HTTP/1.1\r\n\r\n")

        assert {client.recv(12) for client in clients} == {b"HTTP/1.0 200"}
