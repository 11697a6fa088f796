"""The health server: ``/healthz`` and ``/metrics`` over HTTP.

The process supervisor uses this module too, so it must not import SQLAlchemy.
"""

from __future__ import annotations

import contextlib
import hmac
import io
import json
import logging
import re
import socket
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from http import HTTPStatus
from http.client import LineTooLong
from socketserver import TCPServer, ThreadingMixIn
from typing import Any, Final, Self
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from sqlalchemy_brooq.errors import BrooqError
from sqlalchemy_brooq.telemetry.metrics import Metrics

log = logging.getLogger("sqlalchemy_brooq.service")

_Response = tuple[HTTPStatus, list[tuple[str, str]], bytes]

_PATHS: Final = ("/healthz", "/metrics")
_CLOSE_TIMEOUT: Final = 1.0
"""Seconds that responses in progress get to finish when the server closes."""
_SHUTDOWN_POLL_INTERVAL: Final = 0.1
_MAX_CONNECTIONS: Final = 48
_MAX_HEADER_BYTES: Final = 16_384
_INVALID_ACCEPT_VERSION: Final = re.compile(r"version=(?!\s*[0-9]{1,3}(\.[0-9]{1,3}){0,2}\s*([;,]|\Z))")


class BindError(BrooqError, OSError):
    """The health server cannot listen on *host* and *port*."""

    def __init__(self, host: str, port: int, reason: str) -> None:
        super().__init__(
            f"can't listen on {format_address(host, port)}: {reason}. Each worker needs its own address for /healthz"
            " and /metrics: set --listen or QUEUE_LISTEN_ADDRESS to another one, to 127.0.0.1:0 for any free port,"
            " or to 'off'"
        )


def format_address(host: str, port: int) -> str:
    """Return ``host:port``, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def combine_health(reports: Collection[dict[str, Any]]) -> dict[str, Any]:
    """Return the totals of the health reports of several processes or queues."""
    return {
        "healthy": all(report["healthy"] for report in reports),
        "database": all(report.get("database", True) for report in reports),
        **{name: sum(report.get(name, 0) for report in reports) for name in ("leases", "slots", "busy", "hung")},
    }


class HealthApp:
    """The WSGI application that serves ``/healthz`` and ``/metrics``. Neither queries the database.

    Args:
        health: Returns the body of ``/healthz``. The status is 200 if its ``healthy`` is true, otherwise 503.
        metrics: The metrics to expose, which also count the requests.
        token: If set, other paths return 401 instead of 404 to requests without this bearer token.
    """

    def __init__(self, health: Callable[[], Mapping[str, Any]], metrics: Metrics, token: str | None) -> None:
        from prometheus_client import make_wsgi_app  # see telemetry.metrics

        self.health = health
        self.metrics_app: WSGIApplication = make_wsgi_app(metrics.exposed())
        self.requests = metrics.requests
        self.token = token

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Handle one request."""
        path = environ.get("PATH_INFO", "")
        if path not in _PATHS:
            path = "other"  # keeps the number of label values bounded
        try:
            status, headers, body = self._dispatch(path, environ)
        except Exception:  # the client must not see the details
            log.exception("request for %s failed", path)
            status, headers, body = _error_response(HTTPStatus.INTERNAL_SERVER_ERROR)
        self.requests.labels(path, status.value).inc()
        start_response(f"{status.value} {status.phrase}", [*headers, ("Content-Length", str(len(body)))])
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]

    def _dispatch(self, path: str, environ: WSGIEnvironment) -> _Response:
        if path not in _PATHS:
            if self.token is None or _has_token(environ, self.token):
                return _error_response(HTTPStatus.NOT_FOUND)
            return _error_response(HTTPStatus.UNAUTHORIZED, ("WWW-Authenticate", "Bearer"))
        if environ["REQUEST_METHOD"] not in ("GET", "HEAD"):
            return _error_response(HTTPStatus.METHOD_NOT_ALLOWED, ("Allow", "GET, HEAD"))
        return self._healthz() if path == "/healthz" else self._metrics(environ)

    def _healthz(self) -> _Response:
        report = self.health()
        status = HTTPStatus.OK if report["healthy"] else HTTPStatus.SERVICE_UNAVAILABLE
        headers = [("Content-Type", "application/json"), ("Cache-Control", "no-store")]
        return status, headers, json.dumps(report, indent=2).encode() + b"\n"

    def _metrics(self, environ: WSGIEnvironment) -> _Response:
        headers: list[tuple[str, str]] = []

        def start_response(_status: str, response_headers: list[tuple[str, str]], _error: object = None, /) -> Any:
            headers.extend(response_headers)

        environ = {**environ, "REQUEST_METHOD": "GET"}
        if _INVALID_ACCEPT_VERSION.search(environ.get("HTTP_ACCEPT", "")):
            del environ["HTTP_ACCEPT"]  # prometheus_client would raise; fall back to the text format
        return HTTPStatus.OK, headers, b"".join(self.metrics_app(environ, start_response))


class HealthServer(ThreadingMixIn, WSGIServer):
    """Serves a WSGI application in the background, with a thread per connection so that no client can block it.

    The server shares memory and file descriptors with the handlers, so it limits the number of connections, the size of
    a request and the time that a client may take to send one.

    The address is bound immediately; requests are handled after `start`.

    Args:
        app: The WSGI application.
        host: A host name or IP address, without brackets.
        port: The port, or 0 for any free port.

    Raises:
        BindError: The address cannot be bound.
    """

    request_queue_size = 64

    def __init__(self, app: WSGIApplication, host: str, port: int) -> None:
        self._connections: dict[threading.Thread, socket.socket] = {}
        self._deadlines: dict[socket.socket, float] = {}  # of the requests that are still arriving, oldest first
        self._lock = threading.Lock()
        self._thread = threading.Thread(
            target=self.serve_forever, args=[_SHUTDOWN_POLL_INTERVAL], name="brooq-service", daemon=True
        )
        try:
            candidates: Any = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            self.address_family, *_, address = candidates[0]
            super().__init__(address, _RequestHandler)
        except (OSError, UnicodeError) as error:  # a malformed host name raises UnicodeError
            raise BindError(host, port, getattr(error, "strerror", None) or str(error)) from error
        self.set_app(app)
        self.address = self.server_name, self.server_port
        self.url = f"http://{format_address(*self.address)}"

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> None:
        """Start handling requests."""
        self._thread.start()

    def close(self) -> None:
        """Stop listening, close idle connections, then close those that do not finish in time."""
        if self._thread.ident is not None:
            self.shutdown()
            self._thread.join()
        self.server_close()
        for how in (socket.SHUT_RD, socket.SHUT_RDWR):
            for connection in self._connections.values():
                with contextlib.suppress(OSError):
                    connection.shutdown(how)
            deadline = time.monotonic() + _CLOSE_TIMEOUT
            for thread in self._connections:
                thread.join(max(deadline - time.monotonic(), 0.0))

    def server_bind(self) -> None:
        """Bind without the base class's reverse DNS lookup, which can take seconds."""
        TCPServer.server_bind(self)
        self.server_name, self.server_port = self.socket.getsockname()[:2]
        self.setup_environ()

    def verify_request(self, request: Any, client_address: Any) -> bool:  # noqa: ARG002
        """Return whether there is room for a new connection.

        At the limit, wait for room. If most clients are still sending their requests, the oldest is disconnected, so
        that slow clients cannot keep out a health probe.
        """
        deadline = time.monotonic() + _RequestHandler.timeout
        while True:
            # No lock is needed: only the accepting thread writes this, and close() joins it first.
            self._connections = {thread: sock for thread, sock in self._connections.items() if thread.is_alive()}
            if len(self._connections) < _MAX_CONNECTIONS:
                return True
            if time.monotonic() > deadline:
                return False
            self._wait_for_room()

    def _wait_for_room(self) -> None:
        threads = {sock: thread for thread, sock in self._connections.items()}
        with self._lock:
            if len(self._deadlines) > _MAX_CONNECTIONS // 2:
                oldest = next(iter(self._deadlines))
                self._disconnect(oldest)
            else:  # the server is merely busy, and the unfinished requests may have only just arrived
                oldest = next(sock for sock in threads if sock not in self._deadlines)
        threads[oldest].join(_SHUTDOWN_POLL_INTERVAL)

    def service_actions(self) -> None:
        """Disconnect the clients that have not sent their request in time. `serve_forever` calls this regularly."""
        now = time.monotonic()
        with self._lock:
            for connection in [sock for sock, deadline in self._deadlines.items() if deadline < now]:
                self._disconnect(connection)

    def _disconnect(self, connection: socket.socket) -> None:
        del self._deadlines[connection]
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)

    def finish_reading(self, connection: socket.socket) -> bool:
        """Record that the request on *connection* has arrived. Return False if its client was already disconnected."""
        with self._lock:
            return self._deadlines.pop(connection, None) is not None

    def shutdown_request(self, request: Any) -> None:
        """Close a connection, once no other thread can use its descriptor."""
        self.finish_reading(request)
        super().shutdown_request(request)

    def process_request(self, request: Any, client_address: Any) -> None:
        """Handle a connection in a new thread, and remember it for `close`."""
        with self._lock:
            self._deadlines[request] = time.monotonic() + _RequestHandler.timeout
        thread = threading.Thread(
            target=self.process_request_thread, args=(request, client_address), name="brooq-request", daemon=True
        )
        thread.start()
        self._connections[thread] = request

    def handle_error(self, request: Any, client_address: Any) -> None:  # noqa: ARG002
        """Log a stalled or disconnected client instead of printing a traceback."""
        log.debug("request aborted: %r", sys.exception())


class _HeaderReader:
    """Reads the header lines of a request, up to `_MAX_HEADER_BYTES` in total."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._remaining = _MAX_HEADER_BYTES

    def readline(self, _limit: int) -> bytes:
        line: bytes = self._stream.readline(self._remaining + 1)
        self._remaining -= len(line)
        if self._remaining < 0:
            raise LineTooLong("headers")  # the handler responds with 431
        return line


class _RequestHandler(WSGIRequestHandler):
    server: HealthServer
    rfile: Any
    timeout = 5.0  # seconds for the whole request, and again for the response
    default_request_version = "HTTP/1.0"  # send a status line even if the request has no valid version

    def parse_request(self) -> bool:
        """Read the headers with a limit on their size, because the base class would accept 6 MB.

        Return False if the request is invalid, or if the server has already disconnected the client.
        """
        stream, self.rfile = self.rfile, _HeaderReader(self.rfile)
        try:
            return super().parse_request() and self.server.finish_reading(self.connection)
        finally:
            self.rfile = stream

    def log_message(self, *_: object) -> None:
        """Disable the access log, which scrapes would flood."""

    def get_stderr(self) -> io.StringIO:
        """Discard wsgiref's messages about disconnected clients."""
        return io.StringIO()


def _has_token(environ: WSGIEnvironment, token: str) -> bool:
    # WSGI decodes headers as Latin-1.
    scheme, _, credentials = environ.get("HTTP_AUTHORIZATION", "").encode("latin-1").partition(b" ")
    return scheme.lower() == b"bearer" and hmac.compare_digest(credentials.strip(), token.encode())


def _error_response(status: HTTPStatus, *headers: tuple[str, str]) -> _Response:
    return status, [("Content-Type", "text/plain; charset=utf-8"), *headers], f"{status.phrase}\n".encode()
