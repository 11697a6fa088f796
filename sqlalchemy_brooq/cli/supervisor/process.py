"""The supervisor's handle on a worker process, and the channel between the two.

The channel is a socket pair that carries one JSON message per line::

    worker → supervisor
      settings    {listen, token, grace,   the application is loaded; the worker waits for "start"
                   lease}
      broken      {}                       the application raised an exception while loading
      alive       {}                       sent several times per lease
      recycled    {}                       exiting at the limit on jobs or memory
      finished    {}                       exiting at the end of a burst
      burst_error {text}                   the burst leaves a crashing job behind, and must end with this error
      kill        {at}                     a handler does not stop: kill the process by this monotonic time
      worker      {name}                   the name under which one of its queues is about to claim jobs
      ready       {topics, slots}          the worker is running
      response    {name, value}            reply to a request
      metrics     {value}                  sent periodically, and before exiting
      fatal       {}                       the worker is exiting, and a new one would fail in the same way

    supervisor → worker
      start       {first, exited}          the health server is listening; whether no worker ran before, and the
                                           names as in "exited"
      exited      {workers}                the worker names of processes that have died within the last lease
      request     {name}                   "health", "metrics" or "table_metrics"
      force_stop  {}                       equivalent to a second signal

After a package upgrade, a running supervisor spawns workers of the new version. Messages and fields may therefore be
added, but not changed.
"""

from __future__ import annotations

import json
import math
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

SUPERVISOR_VARIABLE: Final = "BROOQ_SUPERVISOR"
"""Set to ``PID:FD`` in each worker: the supervisor's process ID and the file descriptor of the channel."""
EXIT_TIMEOUT: Final = 15.0
"""Seconds a worker has to exit after its grace period. It needs up to ten if handlers ignore the shutdown."""

_READ_SIZE: Final = 1 << 16

Message = Mapping[str, Any]


class WorkerProcess:
    """A spawned worker. `request` is thread-safe; only the main thread calls the other methods.

    Args:
        index: Index of the replica that the process belongs to.
        command: The executable and its arguments.

    Raises:
        OSError: The process could not be spawned.
    """

    def __init__(self, index: int, command: Sequence[str]) -> None:
        self.index = index
        self.started_at = time.monotonic()
        self.shutdown_grace = 0.0
        self.lease = 0.0
        self.worker_names: list[str] = []
        self.ready = False
        self.stopping = False
        self.exit_reason: str | None = None
        """The type of the message that announced the exit; also ``"kill"`` if the process fell silent."""
        self.kill_at = math.inf
        self.silence = 0.0
        """Seconds since the last message."""
        self.max_silence = math.inf
        self.pending_requests: dict[str, Future[Any]] = {}
        self._lock = threading.Lock()

        parent_socket, child_socket = socket.socketpair()
        self.channel = Channel(parent_socket)
        with child_socket:
            child_socket.set_inheritable(True)
            # In a session of its own, the worker gets no Ctrl-C, which the supervisor forwards. Unlike a background
            # process group in the terminal's session, it can also use the terminal without being stopped.
            self._popen = subprocess.Popen(  # noqa: S603
                command,
                env={**os.environ, SUPERVISOR_VARIABLE: f"{os.getpid()}:{child_socket.fileno()}"},
                close_fds=False,
                start_new_session=True,
            )
        self.pid = self._popen.pid

    def __repr__(self) -> str:
        return f"process {self.index} (pid {self.pid})"

    def stop(self) -> None:
        """Begin a graceful shutdown. A second call ends the grace period."""
        if not self.stopping:
            self.stopping = True
            self.kill_at = min(self.kill_at, time.monotonic() + self.shutdown_grace + EXIT_TIMEOUT)
            # The process has not been reaped, so its ID cannot have been reused.
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGTERM)
        else:
            # Supervised workers ignore a second signal, because an init system may signal them as well.
            self.kill_at = min(self.kill_at, time.monotonic() + EXIT_TIMEOUT)
            self.channel.send("force_stop")

    def kill(self) -> None:
        """Send SIGKILL to the process, and to the subprocesses of its handlers."""
        self.kill_at = self.max_silence = math.inf
        # The worker leads its own process group, whose ID is not reused while it has a member. So this is safe even
        # after the worker was reaped.
        with suppress(OSError):
            os.killpg(self.pid, signal.SIGKILL)

    def request(self, name: str) -> Future[Any]:
        """Send a request unless an identical one is pending, and return its future response."""
        with self._lock:
            if name not in self.pending_requests:
                self.pending_requests[name] = Future()
                self.channel.send("request", name=name)
            return self.pending_requests[name]

    def resolve(self, name: str, value: Any) -> None:
        """Complete the pending request *name*, if there is one."""
        with self._lock:
            if future := self.pending_requests.pop(name, None):
                future.set_result(value)

    def close(self) -> None:
        """Close the channel of a process that was reaped, and complete all pending requests with ``None``."""
        self._popen.poll()  # otherwise Popen would later wait for this process ID, which may have been reused
        self.channel.socket.close()
        for name in self.pending_requests.copy():
            self.resolve(name, None)


@dataclass
class Replica:
    """One of the N worker positions that the supervisor keeps filled. It outlives the processes that fill it."""

    index: int
    process: WorkerProcess | None = None
    failures: int = 0
    """Number of consecutive processes that exited soon after starting."""
    restarts: int = 0
    """Number of processes that exited unexpectedly."""
    start_at: float = 0.0
    """Monotonic time at which to spawn a process, if there is none."""
    finished: bool = False
    """Whether its burst has ended."""
    recycling_until: float = 0.0
    """Monotonic time until which the health check passes without a process, because the last one exited on purpose."""


class Channel:
    """One end of the socket pair. Any thread may send, but only one may receive."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.at_eof = False
        self._send_lock = threading.Lock()
        self._buffer = b""

    def send(self, message_type: str, **fields: Any) -> None:
        """Send a message. It is dropped if the peer has exited."""
        line = json.dumps({"type": message_type, **fields}).encode() + b"\n"
        with self._send_lock, suppress(OSError):
            self.socket.sendall(line)

    def receive(self, *, block: bool) -> Iterator[Message]:
        """Yield messages until the peer closes the channel or, unless *block* is set, until none is available."""
        while not self.at_eof:
            try:
                chunk = self.socket.recv(_READ_SIZE, 0 if block else socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError:
                chunk = b""
            self.at_eof = not chunk
            *lines, self._buffer = (self._buffer + chunk).split(b"\n")
            yield from map(json.loads, lines)
