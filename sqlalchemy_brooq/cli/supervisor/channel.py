"""The connection between a supervisor and a worker: a pair of sockets with JSON records, one per line.

::

    worker → supervisor
      settings  {listen, token, grace}   its settings; it then waits for "go"
      ready     {topics, slots}          it has started
      answer    {what, answer}           the answer to a question
      counted   {families}               its metrics, without a question
      final     {}                       it ends, and a new worker would end in the same way

    supervisor → worker
      go        {}                       it may start: the HTTP address is bound
      ask       {what}                   a question: "health", "counted" or "sampled"
      hurry     {}                       the same as a second signal

If the package is upgraded while a supervisor runs, its next workers have the new version. So records and fields may be
added, but these must not change.

Each side notices the other's end by the closed socket.
"""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self

VARIABLE: Final = "BROOQ_SUPERVISOR"
"""The environment variable that connects a worker to its supervisor."""
HEALTH: Final = "health"
COUNTED: Final = "counted"
SAMPLED: Final = "sampled"

_CHUNK: Final = 1 << 16

Record = Mapping[str, Any]


class ParentLink(NamedTuple):
    """The content of that variable."""

    supervisor: int
    """The process ID of the supervisor, which is the worker's parent."""
    descriptor: int
    """The file descriptor of the worker's socket."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the variable. Raises ``ValueError`` if a supervisor can't have written it."""
        supervisor, descriptor = text.split(":")
        return cls(int(supervisor), int(descriptor))

    def __str__(self) -> str:
        return f"{self.supervisor}:{self.descriptor}"


class Channel:
    """One end of the connection. Any thread may send."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._sending = threading.Lock()
        self._rest = b""

    def fileno(self) -> int:
        """Return the file descriptor, for a selector."""
        return self._socket.fileno()

    def send(self, say: str, **record: Any) -> None:
        """Send a record. If the other side has gone, nothing happens."""
        line = json.dumps({"say": say, **record}).encode() + b"\n"
        with self._sending, suppress(OSError):
            self._socket.sendall(line)

    def records(self) -> Iterator[Record]:
        """Yield the records of the other side until it has gone."""
        while (said := self._received(0)) is not None:
            yield from said

    def pending(self) -> list[Record] | None:
        """Return all records that have arrived, without waiting; ``None`` if there are none and the other side has
        gone.
        """
        found: list[Record] = []
        try:
            while (said := self._received(socket.MSG_DONTWAIT)) is not None:
                found += said
        except BlockingIOError:
            return found
        return found or None

    def _received(self, flags: int) -> list[Record] | None:
        try:
            chunk = self._socket.recv(_CHUNK, flags)
        except BlockingIOError:
            raise
        except OSError:  # reset, or closed under us
            chunk = b""
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        return [json.loads(line) for line in lines] if chunk else None

    def close(self) -> None:
        """Close this end, which the other side notices."""
        self._socket.close()
