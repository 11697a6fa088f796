"""``--processes``: replaces the command by a supervisor, and connects each worker process to it.

The supervisor itself is the package `supervisor`.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NoReturn, Self

from sqlalchemy_brooq.cli import supervisor
from sqlalchemy_brooq.cli.errors import UsageError
from sqlalchemy_brooq.cli.logs import TEXT
from sqlalchemy_brooq.cli.supervisor.channel import COUNTED, HEALTH, SAMPLED, VARIABLE, Channel, ParentLink
from sqlalchemy_brooq.cli.supervisor.metrics import plain
from sqlalchemy_brooq.cli.supervisor.pool import PATIENCE
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.worker.health import health_report
from sqlalchemy_brooq.worker.signals import StopSignals

log = logging.getLogger("sqlalchemy_brooq.worker")

OPTION: Final = "--processes"
ORPHANED: Final = 2.0
"""After the channel has closed, the supervisor's end has to become visible within these seconds."""

COUNT: Final = 1.0
"""Seconds between two reports of the worker's metrics."""
SHARE: Final = 0.02
"""The share of time that reporting metrics may take; with very many series, reports become less frequent."""

_PR_SET_PDEATHSIG: Final = 1


def supervise(processes: int, level: str | None, form: str | None) -> NoReturn:
    """Replace this process by a supervisor, which starts this command *processes* times as workers.

    The process keeps its ID. It is replaced by a small program, without anything that was imported so far, so that
    forking is cheap and safe.
    """
    if not any(word.partition("=")[0] == OPTION for word in sys.argv):
        raise UsageError(f"{OPTION} is for the command line: a program that calls it has no command to start again")
    command = [sys.executable, *sys.orig_argv[1:]]
    log_as = {"level": (level or "info").upper(), "text": None if form == "json" else TEXT}
    orders = json.dumps({"command": command, "processes": processes, "log": log_as})
    program = Path(supervisor.__file__).with_name("__main__.py")
    os.execv(sys.executable, [sys.executable, "-P", str(program), orders])  # noqa: S606 - our own program


class Supervision:
    """A worker's connection to its supervisor: it reports the worker's state, answers questions, and ends the worker
    if the supervisor has ended.

    Args:
        link: What the supervisor passed in the environment.
    """

    def __init__(self, link: ParentLink) -> None:
        self._link = link
        sock = socket.socket(fileno=link.descriptor)
        sock.set_inheritable(False)
        self._channel = Channel(sock)
        self._go = threading.Event()
        self._patience = PATIENCE
        self._answers: Mapping[str, Callable[[], Any]] = {}
        self.signals = StopSignals(once=True)
        """Stops the worker."""
        _end_with_parent(signal.SIGTERM)
        self._over = threading.Event()
        self._counting = threading.Lock()
        """Held while metrics are read and sent, so that older values never arrive after newer ones."""
        threading.Thread(target=self._listen, name="brooq-supervised", daemon=True).start()

    @classmethod
    def found(cls) -> Self | None:
        """Return this worker's connection, or ``None`` if it has no supervisor.

        The variable is removed from the environment, so that processes started by a handler don't see it.
        """
        text = os.environ.pop(VARIABLE, None)
        if text is None:
            return None
        try:
            return cls(ParentLink.parse(text))
        except (ValueError, OSError):
            raise UsageError(
                f"{VARIABLE} is {text!r}, which no supervisor said: unset it, they set it themselves"
            ) from None

    def await_go(self, queue: Queue) -> None:
        """Report the settings of *queue*, and wait until the worker may start.

        The supervisor binds the service's address first, so that no job is claimed if that fails.
        """
        config, metrics = queue.config, queue.metrics
        grace = config.shutdown_grace.total_seconds()
        self._patience += grace
        self._answers = {
            HEALTH: lambda: health_report(queue.health()),
            COUNTED: lambda: plain(metrics.collect_local()),
            SAMPLED: lambda: plain(metrics.collect_sampled()),
        }
        self._channel.send("settings", listen=config.listen, token=config.api_token, grace=grace)
        self._go.wait()

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        """Report the worker's metrics regularly within the ``with`` block, and once more at its end.

        The supervisor needs them before the worker ends, because it can't ask a process that was killed.
        """
        thread = threading.Thread(target=self._count, name="brooq-counted", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._over.set()
            thread.join()
            self._tell_counts()

    def ready(self, queue: Queue) -> None:
        """Report that the worker is running."""
        self._channel.send("ready", topics=sorted(queue.topics), slots=queue.config.workers)

    def final(self) -> None:
        """Report that starting the worker again would fail in the same way."""
        self._channel.send("final")

    def _listen(self) -> None:
        for record in self._channel.records():
            match record["say"]:
                case "go":
                    self._go.set()
                case "hurry":
                    self.signals.force_stop()
                case "ask":
                    with self._counting:
                        self._channel.send("answer", what=record["what"], answer=self._answer(record["what"]))
        if self._is_orphan(ORPHANED):
            self._end()

    def _answer(self, what: str) -> Any:
        try:
            return self._answers[what]()
        except Exception:
            log.exception("the supervisor's question %r could not be answered", what)
            return None

    def _count(self) -> None:
        took = 0.0
        while not self._over.wait(max(COUNT, took / SHARE)):
            began = time.monotonic()
            self._tell_counts()
            took = time.monotonic() - began

    def _tell_counts(self) -> None:
        with self._counting:
            if (families := self._answer(COUNTED)) is not None:
                self._channel.send("counted", families=families)

    def _is_orphan(self, patience: float = 0.0) -> bool:
        """Return whether the supervisor has ended; wait up to *patience* seconds for that.

        The channel closes a moment before the parent process changes.
        """
        until = time.monotonic() + patience
        while os.getppid() == self._link.supervisor:
            if time.monotonic() >= until:
                return False
            time.sleep(0.01)
        return True

    def _end(self) -> None:
        """Stop the worker as by a signal; if it doesn't end in time, end the process."""
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(self._patience)
        os._exit(1)


def _end_with_parent(number: int) -> None:
    """Let Linux send the signal *number* when the parent process ends. This works even if Python can't run its
    threads.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
