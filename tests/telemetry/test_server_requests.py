"""Malformed requests to the health server never cause a 500 or a traceback."""

from __future__ import annotations

import logging
import random
import re
import socket
from collections.abc import Iterator
from contextlib import suppress

import pytest

from sqlalchemy_brooq import service_app
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.telemetry.server import HealthServer
from tests.support.health import FakeQueue, get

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


REQUESTS: dict[str, tuple[bytes, int | None]] = {
    "huge header": (raw_request(b"/healthz", b"X: " + b"a" * 70_000), 431),
    "many headers": (raw_request(b"/healthz", *(b"X%d: 1" % n for n in range(200))), 431),
    "large headers": (raw_request(b"/healthz", *[b"X: " + b"a" * 1_000] * 20), 431),
    "huge path": (raw_request(b"/" + b"a" * 70_000), 414),
    "long path": (raw_request(b"/" + b"a" * 60_000), 401),
    "two slashes": (raw_request(b"//healthz"), 200),
    "parent directory": (raw_request(b"/healthz/../metrics"), 401),
    "escapes": (raw_request(b"/%00%ff%2e%2e%"), 401),
    "unknown method": (raw_request(method=b"G\xcbT"), 405),
    "HTTP/0.9 POST": (b"POST /healthz\r\n\r\n", 400),
    "HTTP/2.0": (b"GET /healthz HTTP/2.0" + END, 505),
    "HTTP/¹.¹": ("GET /healthz HTTP/¹.¹".encode("latin-1") + END, 400),
    "non-numeric length": (raw_request(b"/healthz", b"Content-Length: ten"), 200),
    "negative length": (raw_request(b"/healthz", b"Content-Length: -1", method=b"POST"), 405),
    "length and no body": (raw_request(b"/healthz", b"Content-Length: 99999999999999999999"), 200),
    "chunks": (raw_request(b"/healthz", b"Transfer-Encoding: chunked", method=b"POST") + b"zz\r\n", 405),
    "header without a colon": (raw_request(b"/healthz", b"what"), 200),
    "bare newlines": (b"GET /healthz HTTP/1.1\nHost: x\n\n", 200),
    "NUL": (raw_request(b"/healthz", b"X: \x00"), 200),
    "right token": (raw_request(b"/jobs", BEARER), 404),
    "binary token": (raw_request(b"/jobs", b"Authorization: Bearer \xff\xfe\x80"), 401),
    "two tokens, the right one first": (raw_request(b"/jobs", BEARER, b"Authorization: Bearer x"), 401),
    "two tokens, the right one last": (raw_request(b"/jobs", b"Authorization: Bearer x", BEARER), 401),
    "folded token": (raw_request(b"/jobs", b"Authorization: Bearer\r\n " + TOKEN.encode()), None),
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
    "Expect": (raw_request(b"/healthz", b"Expect: 100-continue"), 200),
}


@pytest.mark.parametrize(("data", "expected"), REQUESTS.values(), ids=REQUESTS)
def test_unusual_request_gets_expected_status(server: HealthServer, data: bytes, expected: int | None) -> None:
    result = status_code(send(server, data))

    assert result == expected or (expected is None and result in (401, 404))


def test_pipelined_request_is_ignored(server: HealthServer) -> None:
    response = send(server, raw_request() + raw_request(b"/metrics"))

    assert response.count(b"HTTP/1.0 ") == 1  # and the connection ends
    assert status_code(response) == 200


def test_fuzzed_request_never_returns_500(server: HealthServer) -> None:
    for seed in range(200):
        assert status_code(send(server, fuzzed_request(random.Random(seed)))) not in {500, 501, 502, 503}, seed


def fuzzed_request(rng: random.Random) -> bytes:
    data = bytearray(
        raw_request(
            rng.choice([b"/healthz", b"/metrics?name[]=a", b"/jobs", b"/"]),
            BEARER,
            b"Accept: application/openmetrics-text; version=1.0.0; charset=utf-8; escaping=underscores;q=0.5",
            b"Accept-Encoding: gzip",
            b"Content-Length: 3",
        )
        + b"abc"
    )
    for _ in range(rng.randint(1, 12)):
        at = rng.randrange(len(data))
        match rng.randrange(3):
            case 0:
                data[at] = rng.randrange(256)
            case 1:
                del data[at : at + rng.randint(1, 8)]
            case _:
                data[at:at] = rng.choice([b"\r\n", b"\x00", b"%", b":", b";", b",", b"\xff" * 5, b"9" * 30, b" "])
    return bytes(data)
