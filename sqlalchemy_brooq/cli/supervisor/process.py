"""The supervisor's handle on a worker process, and the channel between the two.

The channel is a socket pair that carries one JSON message per line::

    worker → supervisor
      settings    {listen, token, grace,   the application is loaded; the worker waits for "start"
                   lease}
      broken      {}                       the application raised an exception while loading
      alive       {}                       sent several times per lease
      tasks       {awaited, deadline}      whether a running Celery task may outlast the grace period, and the
                                           monotonic time of the earliest time_limit
      retiring    {cause}                  the worker claims no more jobs: "stuck", "max_jobs" or "max_memory"
      drained     {}                       exiting, because a retiring worker or a burst has no jobs left
      burst_error {text}                   the burst leaves a crashing job behind, and must end with this error
      worker      {name}                   the name under which one of its queues is about to claim jobs
      ready       {topics, slots}          the worker is running
      response    {name, value}            reply to a request
      metrics     {value}                  sent periodically, and before exiting
      fatal       {}                       the worker is exiting, and a new one would fail in the same way

    supervisor → worker
      start       {first, exited}          the health server is listening; whether no worker ran before, and the
                                           names as in "exited"
      exited      {workers}                the worker names of processes that have died within the last lease
      crashed     {text}                   a crash to write to the application's log
      request     {name}                   "health", "metrics" or "table_metrics"
      limit_grace {}                       no task may outlast the grace period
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
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import Any, Final

SUPERVISOR_VARIABLE: Final = "BROOQ_SUPERVISOR"
"""Set to ``PID:FD`` in each worker: the supervisor's process ID and the file descriptor of the channel."""
EXIT_TIMEOUT: Final = 15.0
"""Seconds a worker has to exit after its grace period. It needs up to ten if handlers ignore the shutdown."""
STACKS_SIGNAL: Final = 3
"""SIGQUIT, on which a worker prints its Python stacks. Windows imports this module, but lacks the name."""

_FROZEN_AFTER: Final = 5.0
"""Seconds of silence after a task's deadline, from which a worker counts as frozen and not just as busy."""
_STACKS_TIME: Final = 0.25
"""Seconds that a frozen worker has to print its stacks."""
_READ_SIZE: Final = 1 << 16

Message = Mapping[str, Any]


class State(IntEnum):
    """The state of a worker process. A process may skip states, but never returns to an earlier one."""

    LOADING = auto()
    """It imports the application."""
    STARTING = auto()
    """It waits for its database and its lifespans."""
    CLAIMING = auto()
    """Jobs may have started, although it has not reported that it is ready."""
    READY = auto()
    FAILED = auto()
    """It exits with an error that a new process is likely to meet too."""
    FINISHED = auto()
    """It exits at the end of a burst."""
    RETIRING = auto()
    """It claims no jobs, and finishes those that it has."""
    STOPPING = auto()
    """The supervisor has told it to stop, so its jobs have the grace period."""
    RETIRED = auto()
    """It has finished its jobs after `RETIRING`, and exits."""


class WorkerProcess:
    """A spawned worker. `request` is thread-safe; only the main thread calls the other methods.

    Args:
        index: Index of the position that the process belongs to.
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
        self.state = State.LOADING
        self.causes: set[str] = set()
        """Why the process retires, from its ``retiring`` messages."""
        self.kill_at = math.inf
        self.silence = 0.0
        """Seconds since the last message."""
        self.max_silence = math.inf
        self.task_deadline = math.inf
        self.has_awaited_task = False
        self._may_extend_grace = True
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

    @property
    def extends_grace(self) -> bool:
        """Whether the process has a task for which it may wait beyond its grace period."""
        return self.has_awaited_task and self._may_extend_grace

    def is_frozen_past_deadline(self, now: float) -> bool:
        """Return whether the process cannot enforce a task's time limit itself, because a call holds the GIL."""
        return min(self.silence, now - self.task_deadline) > _FROZEN_AFTER

    def advance(self, state: State) -> None:
        """Enter *state*, unless the process is past it. The messages of a worker's threads can arrive in any order."""
        self.state = max(self.state, state)

    def expect_exit(self, state: State) -> None:
        """Enter *state*, and have the process killed if it has not exited after its grace period."""
        self.advance(state)
        self.kill_at = min(self.kill_at, time.monotonic() + self.shutdown_grace + EXIT_TIMEOUT)

    def stop(self) -> None:
        """Begin a graceful shutdown, unless it has begun."""
        if self.state < State.STOPPING:
            self.expect_exit(State.STOPPING)
            self.send_signal(signal.SIGTERM)

    def stop_within_grace(self) -> None:
        """Like `stop`, but no task may outlast the grace period."""
        self._may_extend_grace = False
        self.channel.send("limit_grace")
        self.stop()

    def force_stop(self) -> None:
        """End the grace period after `stop`."""
        self._may_extend_grace = False
        self.kill_at = min(self.kill_at, time.monotonic() + EXIT_TIMEOUT)
        # Supervised workers ignore a second signal, because an init system may signal them as well.
        self.channel.send("force_stop")

    def send_signal(self, signum: int) -> None:
        """Signal a process that has not been reaped, and whose ID therefore cannot have been reused."""
        with suppress(ProcessLookupError):
            os.kill(self.pid, signum)

    def kill_frozen(self) -> None:
        """Have the process print its Python stacks, which it can do without the GIL, and then `kill` it."""
        self.send_signal(STACKS_SIGNAL)
        time.sleep(_STACKS_TIME)
        self.kill()

    def kill(self) -> None:
        """Send SIGKILL to the process, and to the subprocesses of its handlers."""
        self.kill_at = self.task_deadline = self.max_silence = math.inf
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
class Position:
    """A place for one worker process, which the supervisor keeps filled. ``--processes N`` makes N of them."""

    index: int
    process: WorkerProcess | None = None
    """The process that serves, or is starting in order to serve."""
    retiring: list[WorkerProcess] = field(default_factory=list)
    """The processes that have begun to retire and have not exited yet, oldest first."""
    failures: int = 0
    """Number of consecutive starts that have failed."""
    restarts: int = 0
    """Number of processes that exited abnormally."""
    unreported_crashes: list[str] = field(default_factory=list)
    """Crashes for the application's log, which only a worker can reach."""
    start_at: float = 0.0
    """Monotonic time at which to spawn a process, if there is none."""
    finished: bool = False
    """Whether its burst has ended."""
    healthy_until: float = 0.0
    """Monotonic time until which the health check passes without a ready process, because the last one retired."""
    stalled_since: float | None = None
    """Monotonic time since which a process with a stuck handler has been waiting for a ready replacement."""

    def reset_delay(self) -> None:
        """Forget the failed starts, so that the next process starts at once."""
        self.failures, self.start_at = 0, 0.0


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
