"""The supervisor's main loop: spawning, restarting and stopping the worker processes.

All of it runs in the main thread, because Linux sends the parent-death signal when the *thread* that spawned a child
exits.
"""

from __future__ import annotations

import logging
import math
import os
import random
import selectors
import signal
import socket
import sys
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from sqlalchemy_brooq.cli.logs import configure_root_logger, print_banner
from sqlalchemy_brooq.cli.supervisor.monitoring import MetricsAggregator, create_health_app
from sqlalchemy_brooq.cli.supervisor.process import EXIT_TIMEOUT, Message, Replica, WorkerProcess
from sqlalchemy_brooq.cli.supervisor.reloader import SourceWatcher
from sqlalchemy_brooq.telemetry.server import BindError, HealthServer
from sqlalchemy_brooq.util import describe_topics, pluralize
from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW, STOP_SIGNALS

log = logging.getLogger("sqlalchemy_brooq.supervisor")

STABLE_UPTIME: Final = 10.0
"""A process that ran for at least this many seconds is restarted without a delay."""
MIN_RESTART_DELAY: Final = 1.0
MAX_RESTART_DELAY: Final = 60.0
RECYCLE_TIMEOUT: Final = 60.0
"""Seconds that replacing a recycled process may take before the health check fails."""

_POLL_INTERVAL: Final = 0.25
"""The longest wait of the main loop, in seconds."""
# As in `cli.errors`, which imports SQLAlchemy.
_EXIT_FAILURE: Final = 1
_EXIT_USAGE: Final = 2


def main(
    command: Sequence[str],
    processes: int,
    log_level: str | None,
    log_format: str | None,
    watch: str | None = None,
    *,
    burst: bool = False,
) -> int:
    """Configure logging, run a supervisor, and return its exit code."""
    configure_root_logger(log_level, log_format)
    return Supervisor(command, processes, watch, burst=burst).run()


class Supervisor:
    """Keeps *processes* copies of the worker *command* running, and serves their health and metrics.

    If *watch* names a directory, the workers are restarted whenever source code in it changes. In a *burst*, a
    process that crashes before it can claim a job is not restarted forever.
    """

    def __init__(
        self, command: Sequence[str], processes: int, watch: str | None = None, *, burst: bool = False
    ) -> None:
        self._burst = burst
        self._watcher = SourceWatcher(watch) if watch else None
        self._command = command
        self._replicas = [Replica(index) for index in range(processes)]
        self._processes: dict[int, WorkerProcess] = {}
        self._exited_workers: dict[str, float] = {}  # name of a dead worker -> when its leases expire anyway
        self._metrics = MetricsAggregator()
        self._server: HealthServer | None = None

        # Rolling restart: the replicas that are left, and the new process that is starting.
        self._restart_queue: deque[Replica] = deque()
        self._replacement: WorkerProcess | None = None

        self._started = False  # at least one worker has been ready
        self._slots: dict[int, int] = {}  # the number of slots by index, for each replica that has been ready
        self._stopping = False
        self._signaled_at: float | None = None
        self._exit_code = 0

        self._signals = _SignalReader()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._signals.socket, selectors.EVENT_READ)

    def run(self) -> int:
        """Run until all workers have stopped after a signal, a fatal error or a burst, and return the exit code."""
        try:
            while self._processes or not self._stopping:
                self._run_due_actions()
                self._wait_for_messages()
                for signum in self._signals.read():
                    self._on_signal(signum)
                self._reap()
                if self._watcher and not self._stopping and (changed := self._watcher.poll()):
                    self._reload(changed[0])
        finally:
            for signum in STOP_SIGNALS:  # at exit, Python resets handlers to the default, but keeps SIG_IGN
                signal.signal(signum, signal.SIG_IGN)
            signal.set_wakeup_fd(-1)
            if self._server is not None:
                self._server.close()
        return self._exit_code

    def _wait_for_messages(self) -> None:
        deadlines = [process.kill_at for process in self._processes.values()]
        deadlines += [replica.start_at for replica in self._vacant_replicas()]
        start = time.monotonic()
        events = self._selector.select(min([start + _POLL_INTERVAL, *deadlines]) - start)
        for process in self._processes.values():
            # Capped, because the time that the supervisor or its container was suspended says nothing about a worker.
            process.silence += min(time.monotonic() - start, _POLL_INTERVAL)
        for key, _ in events:
            if key.data is not None:
                self._receive(key.data)

    def _run_due_actions(self) -> None:
        now = time.monotonic()
        for process in self._processes.values():
            if process.kill_at <= now:
                log.error("%r did not stop in time; killing it, its leases will expire", process)
                process.kill()
            elif process.silence > process.max_silence:
                hint = "" if process.ready else " while starting, perhaps in a lifespan that holds the GIL"
                log.error("%r has been silent for a whole lease%s; killing it", process, hint)
                process.exit_reason = "kill"
                process.kill()
        for replica in self._vacant_replicas():
            if replica.start_at <= now:
                replica.process = self._spawn(replica)
        any_stopping = any(process.stopping for process in self._processes.values())
        if self._restart_queue and self._replacement is None and not any_stopping:
            self._replace(self._restart_queue.popleft())

    # Starting and stopping

    def _vacant_replicas(self) -> list[Replica]:
        # The first worker starts alone, so that a broken application, setting or database is reported only once.
        replicas = self._replicas if self._started else self._replicas[:1]
        return [] if self._stopping else [replica for replica in replicas if not (replica.process or replica.finished)]

    def _ready_processes(self) -> list[WorkerProcess]:
        return [replica.process for replica in self._replicas if replica.process and replica.process.ready]

    def _spawn(self, replica: Replica) -> WorkerProcess | None:
        try:
            process = WorkerProcess(replica.index, self._command)
        except OSError as error:
            delay = _back_off(replica)
            log.error("could not start process %d, retrying in %.1f s: %s", replica.index, delay, error)  # noqa: TRY400
            return None
        self._processes[process.pid] = process
        self._selector.register(process.channel.socket, selectors.EVENT_READ, process)
        return process

    def _on_signal(self, signum: int) -> None:
        if signum in STOP_SIGNALS:
            now, force = time.monotonic(), self._signaled_at is not None
            if self._signaled_at is not None and now < self._signaled_at + SIGNAL_REPEAT_WINDOW:
                return
            processes = pluralize(len(self._processes), "process")
            log.info("stopping %s%s", processes, " immediately" if force else "")
            self._stop_all(force=force)
            self._signaled_at = now
        elif signum == signal.SIGHUP and not self._stopping:
            self._begin_rolling_restart()

    def _stop_all(self, *, force: bool = False) -> None:
        self._stopping = True
        self._restart_queue.clear()
        for process in self._processes.values():
            if force or not process.stopping:
                process.stop()

    def _reload(self, path: str) -> None:
        """Stop all workers after *path* has changed, so that the main loop starts them again with the new code.

        Unlike in a rolling restart, the old processes stop at once, even if the new code fails to load.
        """
        log.info("%s has changed; reloading", path)
        self._slots.clear()
        for replica in self._replicas:
            replica.failures, replica.start_at = 0, 0.0
        for process in self._processes.values():
            if not process.stopping:
                process.stop()

    # Rolling restart

    def _begin_rolling_restart(self) -> None:
        log.info("rolling restart of %d processes", len(self._replicas))
        self._restart_queue = deque(self._replicas)
        if self._replacement is not None:
            self._replacement.stop()  # it has loaded the previous code, and may be hung

    def _replace(self, replica: Replica) -> None:
        """Spawn a second process for *replica*. The old one keeps running until the new one is ready."""
        replica.failures, replica.start_at = 0, 0.0
        if replica.process is None:
            return
        if not replica.process.ready:
            replica.process.stop()
            return
        self._replacement = self._spawn(replica)
        if self._replacement is None:
            self._abort_rolling_restart("could not start a process")

    def _promote(self, process: WorkerProcess) -> None:
        replica = self._replicas[process.index]
        previous, replica.process = replica.process, process
        self._replacement = None
        if previous is not None:
            log.info("%r is ready, stopping %r", process, previous)
            previous.stop()
        if not self._restart_queue:
            log.info("rolling restart complete")

    def _abort_rolling_restart(self, reason: str) -> None:
        self._restart_queue.clear()
        log.error("rolling restart aborted, keeping the running processes: %s", reason)

    # Messages from workers

    def _receive(self, process: WorkerProcess) -> None:
        for message in process.channel.receive(block=False):
            process.silence = 0.0
            match message["type"]:
                case "settings":
                    self._on_settings(process, message)
                case "worker":
                    process.worker_names.append(message["name"])
                case "ready":
                    self._on_ready(process, message)
                case "metrics":
                    self._metrics.update(process.pid, process.index, message["value"])
                case "response":
                    if message["name"] == "metrics":
                        self._metrics.update(process.pid, process.index, message["value"])
                    process.resolve(message["name"], message["value"])
                case _:
                    self._on_notice(process, message)
        if process.channel.at_eof:
            self._selector.unregister(process.channel.socket)

    def _on_notice(self, process: WorkerProcess, message: Message) -> None:
        """Record why a worker is about to exit, or why its burst has failed."""
        match message["type"]:
            case "fatal" | "broken":
                process.exit_reason = message["type"]
            case "recycled" | "finished" if not process.exit_reason and not process.stopping:
                process.exit_reason = message["type"]
                process.kill_at = time.monotonic() + process.shutdown_grace + EXIT_TIMEOUT
                self._replicas[process.index].recycling_until = time.monotonic() + RECYCLE_TIMEOUT
            case "burst_error":
                print(f"Error: {message['text']}", file=sys.stderr)
                self._exit_code = _EXIT_FAILURE
            case "kill":
                process.exit_reason = "kill"
                process.kill_at = min(process.kill_at, message["at"])

    def _on_settings(self, process: WorkerProcess, message: Message) -> None:
        """Let the worker start once the health server is listening, so that no job is claimed if its port is busy."""
        process.shutdown_grace = message["grace"]
        process.lease = process.max_silence = message.get("lease", math.inf)
        if not self._started and self._server is None and message["listen"] is not None:
            app = create_health_app(self._replicas, self._metrics, message["token"])
            try:
                self._server = HealthServer(app, *message["listen"])
            except BindError as error:
                print(f"Error: {error}", file=sys.stderr)
                self._exit_code = _EXIT_USAGE
                self._stop_all()
                return
            self._server.start()
        process.channel.send("start", first=not self._started, exited=list(self._exited_workers))

    def _on_ready(self, process: WorkerProcess, message: Message) -> None:
        process.ready = self._started = True
        if not process.exit_reason:
            self._replicas[process.index].recycling_until = 0.0
        if process is self._replacement and not process.stopping:
            self._promote(process)
        # Print the banner once each replica has been ready. With quick recycling, they may never be ready together.
        is_new, count = process.index not in self._slots, len(self._replicas)
        self._slots[process.index] = message["slots"]
        if is_new and len(self._slots) == count:
            subject = "1 process serves" if count == 1 else f"{count} processes serve"
            slots = pluralize(sum(self._slots.values()), "slot")
            print_banner(f"{subject} {describe_topics(message['topics'])} in {slots}", self._server)

    # Exited workers

    def _reap(self) -> None:
        """Reap all exited children, including the orphans that PID 1 of a container inherits."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if not pid:
                return
            if process := self._processes.pop(pid, None):
                process.kill()  # the subprocesses of its handlers must not run beside the next attempts
                self._close(process)
                if status and process.worker_names:
                    self._expire_leases(process)
                self._on_exit(process, os.waitstatus_to_exitcode(status))

    def _close(self, process: WorkerProcess) -> None:
        if not process.channel.at_eof:
            self._receive(process)
        if not process.channel.at_eof:  # a child of the worker still holds the socket
            self._selector.unregister(process.channel.socket)
        process.close()
        self._metrics.mark_exited(process.pid)

    def _expire_leases(self, process: WorkerProcess) -> None:
        """Tell the other workers that *process* has died, so that they requeue its jobs before the leases expire.

        The supervisor has no database connection. Workers that start later get the names in their ``start`` message.
        """
        now = time.monotonic()
        self._exited_workers = {name: end for name, end in self._exited_workers.items() if end > now}
        self._exited_workers |= dict.fromkeys(process.worker_names, now + process.lease)
        for other in self._processes.values():
            if other.lease:  # it has sent its settings; otherwise its "start" message will have the names
                other.channel.send("exited", workers=list(self._exited_workers))

    def _on_exit(self, process: WorkerProcess, code: int) -> None:
        replica = self._replicas[process.index]
        if process is self._replacement:
            self._replacement = None
            if not process.stopping:
                self._abort_rolling_restart(f"{process!r} {_describe_exit(code)} during startup")
        elif process.stopping:
            if replica.process is process:
                replica.process = None
            if code not in (0, -signal.SIGTERM):  # SIGTERM kills a worker that is still starting
                log.error("%r %s during shutdown", process, _describe_exit(code))
                if self._stopping and not self._exit_code:
                    self._exit_code = _EXIT_FAILURE
        elif self._replacement is not None and self._replacement.index == process.index:
            replica.process, self._replacement = self._replacement, None
            replica.restarts += 1
            log.error("%r %s; its replacement takes over", process, _describe_exit(code))
        elif process.exit_reason in ("recycled", "finished", "kill") and (process.worker_names or not self._burst):
            self._on_planned_exit(process, replica, code)
        else:
            self._on_crash(process, replica, code)

    def _on_planned_exit(self, process: WorkerProcess, replica: Replica, code: int) -> None:
        """Replace the process without a delay, unless its burst has ended."""
        replica.process, replica.failures, replica.start_at = None, 0, 0.0
        if process.exit_reason == "finished":
            replica.finished = True
            self._exit_code = _EXIT_FAILURE if code else self._exit_code
            if all(other.finished for other in self._replicas):
                self._stop_all()
        else:
            replica.restarts += bool(code)
            log.log(logging.ERROR if code else logging.INFO, "%r %s; replacing it", process, _describe_exit(code))

    def _on_crash(self, process: WorkerProcess, replica: Replica, code: int) -> None:
        """Schedule a restart, or shut down if the error is fatal and no other worker is running.

        A fatal error never stops running workers: after a broken deployment, they still run the previous code.
        """
        replica.process, replica.recycling_until = None, 0.0
        if self._watcher and code == _EXIT_USAGE and (process.exit_reason == "broken" or self._started):
            log.error("%r could not start; waiting for the code to change", process)
            replica.start_at = math.inf
            return
        # The exit code only shows a startup error before the process can claim jobs. A handler may exit with any code.
        is_startup_error = code == _EXIT_USAGE or (code == _EXIT_FAILURE and not self._started) or self._burst
        fatal = process.exit_reason == "fatal" or (is_startup_error and not process.worker_names)
        if fatal and all(other.stopping for other in self._ready_processes()):
            if self._started or code not in (_EXIT_FAILURE, _EXIT_USAGE):  # otherwise its own error is enough
                log.error("%r %s and a restart would fail too; shutting down", process, _describe_exit(code))
            self._exit_code = max(code, _EXIT_FAILURE)
            self._stop_all()
            return
        replica.restarts += 1
        if fatal or time.monotonic() - process.started_at < STABLE_UPTIME:
            delay = _back_off(replica)
            log.error("%r %s; restarting in %.1f s", process, _describe_exit(code), delay)
        else:
            replica.failures, replica.start_at = 0, 0.0
            log.error("%r %s; restarting", process, _describe_exit(code))


class _SignalReader:
    """Delivers signals through a socket that a selector can wait for."""

    def __init__(self) -> None:
        self._nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
        self._had_terminal = _has_terminal()
        self.socket, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD):
            signal.signal(signum, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)  # blocked by the command that executed the supervisor

    def read(self) -> Iterator[int]:
        """Yield the signals received since the last call.

        The SIGHUP of a closed terminal is not a request to restart: it becomes SIGTERM, or is dropped under ``nohup``.
        """
        with suppress(BlockingIOError):
            for signum in self.socket.recv(4096, socket.MSG_DONTWAIT):
                terminal_closed = signum == signal.SIGHUP and self._had_terminal and not _has_terminal()
                if not terminal_closed:
                    yield signum
                elif not self._nohup:
                    yield signal.SIGTERM


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


def _back_off(replica: Replica) -> float:
    """Record a failure and postpone the next start of *replica*. Return the delay in seconds."""
    replica.failures += 1
    delay = min(MIN_RESTART_DELAY * 2.0 ** min(replica.failures - 1, 62), MAX_RESTART_DELAY)
    delay *= random.uniform(0.75, 1.25)  # noqa: S311 - jitter
    replica.start_at = time.monotonic() + delay
    return delay


def _describe_exit(code: int) -> str:
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:  # real-time signals have no names
        return f"was killed by signal {-code}"
