"""The worker's side of the channel to the supervisor."""

from __future__ import annotations

import ctypes
import faulthandler
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, Final

from sqlalchemy.exc import OperationalError

from sqlalchemy_brooq.cli.errors import ApplicationError
from sqlalchemy_brooq.cli.supervisor.process import EXIT_TIMEOUT, STACKS_SIGNAL, Channel
from sqlalchemy_brooq.config import has_default_grace
from sqlalchemy_brooq.errors import ConfigError, SchemaMismatch, find_exception
from sqlalchemy_brooq.runtime.group import QueueGroup
from sqlalchemy_brooq.runtime.signals import StopSignals
from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.worker.execution.retirement import Cause
from sqlalchemy_brooq.worker.execution.taskstatus import TaskStatus
from sqlalchemy_brooq.worker.options import RunOptions
from sqlalchemy_brooq.worker.worker import StopReport

STDERR: Final = 2
"""The file descriptor for `faulthandler`. The application may have replaced `sys.stderr` with an object without one."""

_METRICS_INTERVAL: Final = 1.0
_MAX_METRICS_LOAD: Final = 0.02
"""Fraction of time that pushing metrics may take. With very many series, the interval grows accordingly."""
_ALIVE_MESSAGES_PER_LEASE: Final = 10
_REPARENT_TIMEOUT: Final = 2.0
"""Seconds to wait for the parent process ID to change, which happens shortly after the channel closes."""
_PR_SET_PDEATHSIG: Final = 1


class SupervisedWorker:
    """Runs a worker that reports to a supervisor, and stops if the supervisor dies.

    Create it before loading the application, so that a process that hangs on import is not left behind.

    Args:
        supervisor_pid: Process ID of the supervisor.
        fd: File descriptor of the channel.
    """

    def __init__(self, supervisor_pid: int, fd: int) -> None:
        os.set_inheritable(fd, False)
        self._channel = Channel(socket.socket(fileno=fd))
        self._supervisor_pid = supervisor_pid
        self._shutdown_grace = 0.0
        self._collectors: dict[str, Callable[[], Any]] = {}
        self._signals = StopSignals(once=True, exiting=True)
        self._task_status = TaskStatus(self._send_task_status)
        self._has_default_grace = False
        self._is_first = True
        self._group: QueueGroup | None = None
        self._exited_workers: Sequence[str] = ()
        self._may_start = threading.Event()
        self._stopped = threading.Event()
        # Held from collecting to sending, so that older metrics never arrive after newer ones.
        self._lock = threading.Lock()
        _set_parent_death_signal()
        faulthandler.register(STACKS_SIGNAL, STDERR)
        threading.Thread(target=self._listen, name="brooq-supervised", daemon=True).start()

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Wrap the import of the application, and send ``broken`` if it raises or its settings are invalid.

        With ``--reload``, the supervisor then waits for the code to change instead of exiting.
        """
        try:
            yield
        except (ApplicationError, ConfigError):
            self._channel.send("broken")
            raise

    def run(self, group: QueueGroup, options: RunOptions) -> StopReport:
        """Wait for the supervisor's permission to start, and run *group* until it is stopped."""
        # This imports prometheus_client, which the application must get to configure first.
        from sqlalchemy_brooq.cli.supervisor.monitoring import serialize_metrics

        self._group, config = group, group.config
        self._shutdown_grace = max(queue.config.shutdown_grace for queue in group.queues).total_seconds()
        self._has_default_grace = any(has_default_grace(queue.config) for queue in group.queues)
        self._collectors = {
            "health": group.health_report,
            "metrics": lambda: serialize_metrics(group.metrics.collect_local()),
            "table_metrics": lambda: serialize_metrics(group.metrics.collect_sampled()),
        }
        lease = max(queue.config.lease for queue in group.queues).total_seconds()
        self._channel.send(
            "settings", listen=config.listen, token=config.api_token, grace=self._shutdown_grace, lease=lease
        )
        threading.Thread(target=self._send_alive, args=[lease], name="brooq-alive", daemon=True).start()
        self._may_start.wait()
        options = replace(
            options,
            schedules=self._is_first or not options.burst,
            task_status=self._task_status,
            on_drained=lambda: self._channel.send("drained"),
            on_burst_error=lambda text: self._channel.send("burst_error", text=text),
            on_created=lambda name: self._channel.send("worker", name=name),
            exited_workers=lambda: self._exited_workers,
        )

        def report_ready() -> None:
            self._channel.send("ready", topics=sorted(group.served_topics(options)), slots=group.slots)

        pusher = threading.Thread(target=self._push_metrics, name="brooq-metrics", daemon=True)
        pusher.start()
        try:
            return group.run(options, report_ready, self._signals)
        except Exception as error:
            # The worker waits for a database that is down, so an OperationalError means a rejected login.
            if isinstance(error, SchemaMismatch) or find_exception(error, OperationalError):
                self._channel.send("fatal")
            raise
        finally:
            self._stopped.set()
            pusher.join()
            if os.getppid() != self._supervisor_pid:  # nothing else would kill the handlers' subprocesses
                with suppress(OSError):
                    sys.stdout.flush()
                os.killpg(os.getpid(), signal.SIGKILL)

    def request_replacement(self, cause: Cause) -> None:
        """Tell the supervisor that this process retires."""
        self._channel.send("retiring", cause=cause)

    def _send_alive(self, lease: float) -> None:
        """Send ``alive`` several times per lease, so that the supervisor notices if a handler never releases the GIL.

        This must depend on neither the database nor the application, because the supervisor kills a silent process.
        """
        while True:
            time.sleep(min(1.0, lease / _ALIVE_MESSAGES_PER_LEASE))
            self._channel.send("alive")
            self._task_status.report()

    def _send_task_status(self, delays_shutdown: bool, deadline: float) -> None:
        self._channel.send("tasks", awaited=delays_shutdown and self._has_default_grace, deadline=deadline)

    def _listen(self) -> None:
        for message in self._channel.receive(block=True):
            match message:
                case {"type": "start"}:
                    self._is_first = message.get("first", True)
                    self._exited_workers = message.get("exited", ())
                    self._may_start.set()
                case {"type": "exited", "workers": names}:
                    self._on_exited(names)
                case {"type": "crashed", "text": text}:
                    log.error("the previous %s", text, extra={"brooq_event": LogEvent.PROCESS_CRASHED.value})
                case {"type": "limit_grace"}:
                    self._signals.may_extend_grace = False
                case {"type": "force_stop"}:
                    self._signals.force_stop()
                case {"type": "request", "name": name}:
                    with self._lock:
                        self._channel.send("response", name=name, value=self._collect(name))
        self._exit_if_orphaned()

    def _on_exited(self, names: Sequence[str]) -> None:
        self._exited_workers = names
        if self._group is not None:
            for worker in list(self._group.workers.values()):
                worker.check_exited_workers()

    def _push_metrics(self) -> None:
        """Send the metrics periodically and once after stopping, because a dead process cannot be queried."""
        elapsed, stopped = 0.0, False
        while not stopped:
            stopped = self._stopped.wait(max(_METRICS_INTERVAL, elapsed / _MAX_METRICS_LOAD))
            start = time.monotonic()
            with self._lock:
                self._channel.send("metrics", value=self._collect("metrics"))
            elapsed = time.monotonic() - start

    def _collect(self, name: str) -> Any:
        try:
            return self._collectors[name]()
        except Exception:  # noqa: BLE001 - a collector of the application
            log.exception("could not collect %s for the supervisor", name)
            return None

    def _exit_if_orphaned(self) -> None:
        deadline = time.monotonic() + _REPARENT_TIMEOUT
        while os.getppid() == self._supervisor_pid:
            if time.monotonic() >= deadline:
                return
            time.sleep(0.01)
        self._signals.may_extend_grace = False
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(self._shutdown_grace + EXIT_TIMEOUT)
        os.killpg(os.getpid(), signal.SIGKILL)  # as the supervisor would have


def _set_parent_death_signal() -> None:
    """Have Linux send SIGTERM when the supervisor exits. Unlike the `_listen` thread, this works without the GIL."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
