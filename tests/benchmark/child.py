"""Runs a task in a child process.

The child reads its task from stdin, prints ``ready``, waits for ``start`` and prints its result as JSON. A worker exits
when stdin is closed. This module also runs in the peers' environments, so it may not import third-party packages.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final

from tests.benchmark import tasks
from tests.benchmark.contestants import Contestant, load_contestant
from tests.benchmark.tasks import Progress, Task

ROOT: Final = Path(__file__).parents[2]
EXIT_TIMEOUT: Final = 15.0
TASK_TIMEOUT: Final = 240.0


class Child:
    """The parent's handle on a child process."""

    def __init__(self, contestant: Contestant, task: Task) -> None:
        self._name = f"{contestant.spec} {type(task).__name__}"
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115 - closed by close()
        self._process = subprocess.Popen(
            [contestant.python, "-m", __name__, contestant.spec, type(task).__name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            text=True,
        )
        self.pid = self._process.pid
        self._watchdog = threading.Timer(TASK_TIMEOUT, self._process.kill)
        self._watchdog.daemon = True
        self._watchdog.start()
        with suppress(BrokenPipeError):  # read_line() reports why it exited
            print(json.dumps(asdict(task)), file=self._process.stdin, flush=True)

    def start(self) -> None:
        print("start", file=self._process.stdin, flush=True)

    def read_line(self) -> str:
        assert self._process.stdout
        if not (line := self._process.stdout.readline()):
            self._process.wait()
            self.check()
        return str(line)

    def check(self) -> None:
        """Raise an error if the process has exited."""
        if (code := self._process.poll()) is not None:
            self._stderr.seek(0)
            last_line = self._stderr.read().decode(errors="replace").strip().rpartition("\n")[2]
            raise RuntimeError(f"{self._name} exited unexpectedly with code {code}: {last_line}")

    def close(self) -> None:
        with self._process, self._stderr:
            with suppress(subprocess.TimeoutExpired):
                self._process.communicate(timeout=EXIT_TIMEOUT)
            self._process.kill()
        self._watchdog.cancel()


@contextmanager
def spawn(contestant: Contestant, task: Task, processes: int = 1) -> Iterator[list[Child]]:
    """Create child processes and wait until they are ready to start."""
    with ExitStack() as stack:
        children = [stack.enter_context(closing(Child(contestant, task))) for _ in range(processes)]
        for child in children:
            child.read_line()
        yield children


def run_task(contestant: Contestant, task: Task) -> dict[str, float]:
    """Run *task* in a child process and return its timings."""
    with spawn(contestant, task) as (child,):
        child.start()
        return dict(json.loads(child.read_line()))


class _ParentPipe:
    """The child's connection to its parent."""

    def __init__(self) -> None:
        self.finished = threading.Event()
        # Redirect stdout to stderr, so that a library's output is not mistaken for a result.
        self._output = os.fdopen(os.dup(1), "w")
        os.dup2(2, 1)

    def send(self, message: object) -> None:
        print(json.dumps(message), file=self._output, flush=True)

    def wait_for_start(self) -> None:
        self.send("ready")
        if not sys.stdin.readline():
            sys.exit(1)
        threading.Thread(target=self._wait_for_eof, daemon=True).start()

    def _wait_for_eof(self) -> None:
        sys.stdin.read()
        self.finished.set()


def _main(spec: str, task_type: str) -> None:
    parent = _ParentPipe()
    logging.disable(logging.INFO)  # a log line per job would dominate the measurement
    contestant = load_contestant(spec)
    task = getattr(tasks, task_type)(**json.loads(sys.stdin.readline()))
    gc.collect()
    gc.freeze()  # as `brooq-worker run` does
    match task:
        case tasks.CreateTables():
            parent.wait_for_start()
            contestant.create_tables(task.url)
            parent.send({})
        case tasks.EnqueueBulk():
            parent.send(contestant.enqueue_bulk(task, parent))
        case tasks.EnqueueSingle():
            progress = Progress(task.progress_path, task.count) if task.progress_path else None
            parent.send(contestant.enqueue_single(task, progress, parent))
        case tasks.RunWorker():
            contestant.run_worker(task, Progress(task.progress_path, task.count), parent)


if __name__ == "__main__":
    _main(*sys.argv[1:])
