"""A TCP proxy that adds latency, as a network does: ``python -m tests.benchmark.proxy PORT HOST TARGET_PORT SECONDS``.

The whole round trip is added to the responses, which takes half as many timers as delaying both directions. It does not
use asyncio, whose timers are rounded up to a millisecond.
"""

from __future__ import annotations

import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress
from typing import Final

CHUNK_SIZE: Final = 2**16


def serve(port: int, host: str, target_port: int, delay: float) -> None:
    """Forward *port* to *host*, which may also be the directory of PostgreSQL's Unix socket."""
    listener = socket.create_server(("127.0.0.1", port))
    servers: dict[socket.socket, socket.socket] = {}  # by client
    clients: dict[socket.socket, socket.socket] = {}  # by server
    responses: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        timeout = max(0.0, responses[0][0] - time.monotonic()) if responses else None
        for source in select.select([listener, *servers, *clients], [], [], timeout)[0]:
            if source is listener:
                client, server = listener.accept()[0], _connect(host, target_port)
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                servers[client], clients[server] = server, client
            elif not (data := _receive(source)):
                if source in servers or source in clients:  # otherwise its peer has just closed both
                    client = clients.get(source, source)
                    server = servers.pop(client)
                    clients.pop(server).close()
                    server.close()
            elif source in servers:
                _send(servers[source], data)
            else:
                responses.append((time.monotonic() + delay, clients[source], data))
        while responses and responses[0][0] <= time.monotonic():
            _send(*responses.popleft()[1:])


def _connect(host: str, port: int) -> socket.socket:
    if host.startswith("/"):
        server = socket.socket(socket.AF_UNIX)
        server.connect(f"{host}/.s.PGSQL.{port}")
    else:
        server = socket.create_connection((host, port))
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return server


def _receive(source: socket.socket) -> bytes:
    with suppress(OSError):
        return source.recv(CHUNK_SIZE)
    return b""


def _send(target: socket.socket, data: bytes) -> None:
    with suppress(OSError):  # it was closed
        target.sendall(data)


if __name__ == "__main__":
    serve(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))
