"""Starts, stops and kills the shop's worker processes."""

from __future__ import annotations

import subprocess
import threading
import time
from collections import deque
from types import TracebackType
from typing import Final, Self

from sqlalchemy import URL

from sqlalchemy_brooq.demo import programs
from sqlalchemy_brooq.demo.interrupts import Interrupts
from sqlalchemy_brooq.demo.worker import READY
from sqlalchemy_brooq.errors import BrooqError

START_TIMEOUT: Final = 20.0
STOP_TIMEOUT: Final = 15.0
_KEPT_LINES: Final = 2000


class WorkerFailed(BrooqError, RuntimeError):  # noqa: N818 - names the caller's situation
    """A worker ended without being asked to, or didn't start."""


class WorkerProcess:
    """A worker process.

    Args:
        label: Its name in the report.
        url: The URL of the database.
    """

    def __init__(self, label: str, url: URL) -> None:
        self.label = label
        self.identity = ""
        """The value that it writes to ``locked_by``."""
        self.application = f"brooq-demo {label}"
        """The ``application_name`` of its connections."""
        self.ended_as_asked = False
        """Whether it was stopped or killed by the demo."""
        self._lines: deque[str] = deque(maxlen=_KEPT_LINES)
        self._spoke = threading.Event()
        url = url.update_query_dict({"application_name": self.application})
        self._process = programs.start("worker", {"url": url.render_as_string(hide_password=False)})
        self._reader = threading.Thread(target=self._read, args=[self._process], daemon=True)
        self._reader.start()

    @property
    def pid(self) -> int:
        """Its process ID."""
        return self._process.pid

    @property
    def lines(self) -> tuple[str, ...]:
        """The lines that it has logged."""
        return tuple(self._lines)

    def await_ready(self) -> None:
        """Wait until it runs.

        Raises:
            WorkerFailed: It has ended, or took too long.
        """
        deadline = time.monotonic() + START_TIMEOUT
        while not self._spoke.wait(0.05):
            self.check()
            if time.monotonic() > deadline:
                raise WorkerFailed(f"{self.label} didn't start within {START_TIMEOUT:.0f} s{self._last_words()}")

    def check(self) -> None:
        """Raise `WorkerFailed` if it has ended without being asked to."""
        if not self.ended_as_asked and (code := self._process.poll()) is not None:
            self._reader.join(1.0)
            raise WorkerFailed(f"{self.label} ended by itself with the exit code {code}{self._last_words()}")

    def kill(self) -> None:
        """Kill it like ``kill -9``."""
        self.ended_as_asked = True
        self._process.kill()
        self._process.wait()

    def ask_to_stop(self) -> None:
        """Send it SIGTERM."""
        self.ended_as_asked = True
        self._process.terminate()

    def await_stop(self) -> int:
        """Wait until it has ended, and return its exit code. If that takes too long, kill it."""
        try:
            return self._process.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self.kill()
            return self._process.wait()

    def end(self) -> None:
        """Kill it if it is still running, and close its pipes."""
        self.kill()
        self._reader.join(5.0)
        programs.let_go(self._process)
        if self._process.stdout is not None:
            self._process.stdout.close()

    def _read(self, process: subprocess.Popen[bytes]) -> None:
        for raw in process.stdout or ():
            line = raw.decode(errors="replace").rstrip()
            if line.startswith(READY):
                self.identity = line.removeprefix(READY)
                self._spoke.set()
            else:
                self._lines.append(line)

    def _last_words(self) -> str:
        return f"; its last words: {self._lines[-1]}" if self._lines else ""


class Crew:
    """All workers of a run. They are killed at the end of the ``with`` block."""

    def __init__(self, url: URL, interrupts: Interrupts) -> None:
        self._url = url
        self._interrupts = interrupts
        self._workers: list[WorkerProcess] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, _type: type[BaseException] | None, _error: BaseException | None, _at: TracebackType | None
    ) -> None:
        for worker in self._workers:
            worker.end()

    def start(self, *labels: str) -> list[WorkerProcess]:
        """Start a worker for each of *labels* at the same time, and wait until they run."""
        with self._interrupts.deferred():
            for label in labels:
                self._workers.append(WorkerProcess(label, self._url))
        started = self._workers[-len(labels) :]
        for worker in started:
            worker.await_ready()
        return started

    def check(self) -> None:
        """Raise `WorkerFailed` if a worker has ended without being asked to."""
        for worker in self._workers:
            worker.check()

    def running(self) -> list[WorkerProcess]:
        """Return the workers that were neither stopped nor killed."""
        return [worker for worker in self._workers if not worker.ended_as_asked]

    def by_identity(self, identity: str) -> WorkerProcess:
        """Return the worker that writes *identity* to ``locked_by``."""
        return next(worker for worker in self._workers if worker.identity == identity)

    def stop(self) -> list[int]:
        """Stop all running workers, and return their exit codes."""
        running = self.running()
        for worker in running:
            worker.ask_to_stop()
        return [worker.await_stop() for worker in running]

    def said(self, words: str) -> str | None:
        """Return the last line with *words* that any worker has logged."""
        return next((line for worker in self._workers for line in reversed(worker.lines) if words in line), None)
