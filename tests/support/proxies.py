"""PostgreSQL proxies that make up the process ID, like a pooler, or drop all responses."""

from __future__ import annotations

import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from sqlalchemy import URL

BACKEND_KEY_DATA: Final = b"K"
"""The type byte of the message that has the server's process ID."""
_HEADER_SIZE: Final = 5


@contextmanager
def with_made_up_pid(url: URL) -> Iterator[URL]:
    """Yield the URL of a proxy that looks like a pooler in session mode."""
    with _proxy(url, _replace_pid) as proxy_url:
        yield proxy_url


@contextmanager
def muted(url: URL) -> Iterator[tuple[URL, threading.Event]]:
    """Yield a proxy's URL and an event. The proxy drops all responses while the event is set."""
    silent = threading.Event()
    with _proxy(url, partial(_mute, silent)) as proxy_url:
        yield proxy_url, silent


@contextmanager
def firewall(url: URL) -> Iterator[tuple[URL, Callable[[], None]]]:
    """Yield a proxy's URL, and a function after which the connections that exist get no more responses."""
    connections: list[threading.Event] = []

    def relay(client: socket.socket, upstream: socket.socket) -> None:
        connections.append(dropped := threading.Event())
        _mute(dropped, client, upstream)

    def drop() -> None:
        for dropped in connections:
            dropped.set()

    with _proxy(url, relay) as proxy_url:
        yield proxy_url, drop


@contextmanager
def _proxy(url: URL, relay: Callable[[socket.socket, socket.socket], None]) -> Iterator[URL]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=_accept, args=(listener, url, relay), daemon=True).start()
        port = str(listener.getsockname()[1])
        unencrypted = {"sslmode": "disable", "gssencmode": "disable"}
        yield url._replace(host=None, port=None).set(query={"host": "127.0.0.1", "port": port, **unencrypted})
        listener.shutdown(socket.SHUT_RDWR)


def _accept(listener: socket.socket, url: URL, relay: Callable[[socket.socket, socket.socket], None]) -> None:
    with suppress(OSError):
        while True:
            client, _ = listener.accept()
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            upstream = _connect(url)
            for target in (_forward, relay):
                threading.Thread(target=target, args=(client, upstream), daemon=True).start()


def _connect(url: URL) -> socket.socket:
    host, port = str(url.query.get("host", url.host)), int(str(url.query.get("port", url.port or 5432)))
    if not host.startswith("/"):
        return socket.create_connection((host, port))
    upstream = socket.socket(socket.AF_UNIX)
    upstream.connect(f"{host}/.s.PGSQL.{port}")
    return upstream


def _forward(client: socket.socket, upstream: socket.socket) -> None:
    with suppress(OSError):
        while data := client.recv(1 << 16):
            upstream.sendall(data)
        upstream.shutdown(socket.SHUT_WR)


def _replace_pid(client: socket.socket, upstream: socket.socket) -> None:
    with suppress(OSError, ValueError), client, upstream, upstream.makefile("rb") as stream:
        while header := stream.read(_HEADER_SIZE):
            body = stream.read(int.from_bytes(header[1:], "big") - 4)
            if header[:1] == BACKEND_KEY_DATA:
                body = b"\x7f" + body[1:]
            client.sendall(header + body)


def _mute(silent: threading.Event, client: socket.socket, upstream: socket.socket) -> None:
    with suppress(OSError), client, upstream:
        while data := upstream.recv(1 << 16):
            if not silent.is_set():
                client.sendall(data)
        if not silent.is_set():
            client.shutdown(socket.SHUT_WR)  # asyncpg waits for this when it closes


@contextmanager
def without_tls() -> Iterator[int]:
    """Yield the port of a fake server that declines encryption, asks for a password and disconnects."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            while len(message := self.request.recv(1024)) == 8:  # a request for TLS or GSSAPI
                self.request.sendall(b"N")
            if message:
                self.request.sendall(b"R\0\0\0\x08\0\0\0\x03")
                self.request.recv(1024)

    class Server(socketserver.ThreadingTCPServer):
        daemon_threads = True

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
