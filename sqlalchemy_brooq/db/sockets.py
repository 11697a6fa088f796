"""Aborting a connection from another thread, when its server does not respond or its handler is abandoned."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

from sqlalchemy_brooq.util.compat import socket_of

SocketTimeout = Callable[["SocketHandle"], AbstractContextManager[object]]
"""Returns a context manager that aborts the given socket if the enclosed block takes too long."""


class SocketHandle:
    """A duplicate of a connection's socket, through which other threads can abort the connection.

    Create it in the thread that uses the connection. Another thread cannot safely ask the driver for its descriptor:
    the driver may be closing it, and the number may then belong to an unrelated socket.
    """

    def __init__(self, driver_connection: Any) -> None:
        self._lock = threading.Lock()
        self._fd: int | None = None
        # Some drivers hide their socket. A lost connection is reported by its next statement.
        with contextlib.suppress(Exception):
            self._fd = socket.dup(socket_of(driver_connection).fileno())

    def abort(self) -> bool:
        """Shut down the socket to unblock the thread that is waiting on it, and return whether that worked.

        Unlike a cancel request, this does not need a responsive server. The server ends a running statement only if
        ``client_connection_check_interval`` is set.
        """
        with self._lock, contextlib.suppress(OSError):
            fd, self._fd = self._fd, None
            if fd is not None:
                with socket.socket(fileno=fd) as sock:
                    sock.shutdown(socket.SHUT_RDWR)
                return True
        return False

    def close(self) -> None:
        """Close the duplicate, but not the connection. Once this has returned, `abort` has no effect."""
        with self._lock:
            fd, self._fd = self._fd, None
        if fd is not None:
            socket.close(fd)

    def close_after_fork(self) -> None:
        """Close the duplicate in a forked child process. The lock is replaced, since it may be held at the fork."""
        self._lock = threading.Lock()
        self.close()


@contextlib.contextmanager
def abort_after(timeout: SocketTimeout | None, driver_connection: Any) -> Iterator[None]:
    """Let *timeout* abort the driver's connection while the block runs. With ``None``, the block has no time limit."""
    if timeout is None:
        yield
        return
    with contextlib.closing(SocketHandle(driver_connection)) as handle, timeout(handle):
        yield
