"""Measures the application on one queue from the outside: by the rows that its jobs write, and by ``/proc``."""

from __future__ import annotations

import math
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, cast
from unittest.mock import patch

from tests.benchmark.applications import REDIS_VARIABLE
from tests.benchmark.child import ROOT, run_task
from tests.benchmark.contestants.applications import Application
from tests.benchmark.server import Database
from tests.benchmark.tasks import EnqueueSingle
from tests.benchmark.trial import DRAIN_TIMEOUT, WAIT_TIMEOUT, Metrics, Trial, percentiles, temporary_progress

POLL_INTERVAL: Final = 0.025
WARMUP_SHARE: Final = 0.1
"""The part of a backlog that is not timed, because processes and connections are still starting."""
IDLE_SECONDS: Final = 1.0
"""Between the end of the backlog and the first job whose pickup is measured."""
PICKUP_JOBS: Final = 60
PICKUP_INTERVAL: Final = 0.1


class Service:
    """A command that runs in its own process group."""

    def __init__(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 - closed by close()
        self._process = subprocess.Popen(
            command,
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(ROOT), **variables},
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=self._output,
            start_new_session=True,
        )
        self.pid = self._process.pid

    def check(self, deadline: float) -> None:
        """Raise an error if the command has exited, or the monotonic *deadline* has passed."""
        has_exited = self._process.poll() is not None
        if has_exited or time.monotonic() > deadline:
            self._output.seek(0)
            output = " ".join(self._output.read().decode(errors="replace").split())[-300:]
            raise RuntimeError(f"{'exited' if has_exited else 'timed out'}: {output}")

    def close(self) -> None:
        with self._process, self._output, suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)


def measure(trial: Trial, *, concurrent: bool) -> Metrics:
    """Time the drain of a backlog. With default settings, then measure the idle worker's pickup."""
    contestant = cast(Application, trial.contestant)
    uses_redis = contestant.application.uses_redis
    count = trial.scaled(contestant.application.jobs, minimum=200)
    with ExitStack() as stack:
        database = stack.enter_context(trial.database({} if uses_redis else {"ready": count}))
        servers = [_postmaster(database)]
        if uses_redis:
            servers.append(stack.enter_context(_run_redis()).pid)
            contestant.fill(database.url, count)
        worker = Service(contestant.worker_command(concurrent=concurrent), contestant.variables(database.url))
        stack.callback(worker.close)

        observer = database.connection.info.backend_pid
        first = _wait_for_rows(database, worker, round(count * WARMUP_SHARE))
        started, before = time.monotonic(), _cpu_seconds([worker.pid, *servers], observer)
        _wait_for_rows(database, worker, count)
        seconds, after = time.monotonic() - started, _cpu_seconds([worker.pid, *servers], observer)
        if database.has_rows("SELECT FROM entry GROUP BY number HAVING count(*) > 1"):
            raise RuntimeError("a job ran twice")

        jobs = count - first
        worker_ms, *server_ms = ((end - start) * 1000 / jobs for start, end in zip(before, after, strict=True))
        metrics = {"jobs/s": jobs / seconds, "CPU ms/job": worker_ms + sum(server_ms), "in servers": sum(server_ms)}
        return metrics if concurrent else metrics | _pickup(trial, database, worker)


def redis_version() -> str:
    if not shutil.which("redis-server"):
        return "not installed"
    output = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout
    return "".join(re.findall(r" v=(\S+)", output))


def _pickup(trial: Trial, database: Database, worker: Service) -> Metrics:
    count = trial.scaled(PICKUP_JOBS, minimum=5)
    database.execute("DELETE FROM entry")
    time.sleep(IDLE_SECONDS)
    with temporary_progress(count) as enqueued:
        task = EnqueueSingle(database.url, count, interval=PICKUP_INTERVAL, progress_path=enqueued.path)
        run_task(trial.contestant, task)
        enqueued_at = enqueued.timestamps()
    _wait_for_rows(database, worker, count)
    starts = database.connection.execute("SELECT number, started_at FROM entry")
    return percentiles([(started_at - enqueued_at[number]) * 1000 for number, started_at in starts])


def _wait_for_rows(database: Database, worker: Service, count: int) -> int:
    deadline = time.monotonic() + DRAIN_TIMEOUT
    while (rows := int(database.connection.execute("SELECT count(*) FROM entry").fetchall()[0][0])) < count:
        worker.check(deadline)
        time.sleep(POLL_INTERVAL)
    return rows


@contextmanager
def _run_redis() -> Iterator[Service]:
    """Run Redis on the loopback interface, with its default persistence: snapshots, but no append-only file."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    with tempfile.TemporaryDirectory(prefix="brooq-bench-") as directory:
        redis = Service(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", directory], {})
        try:
            deadline = time.monotonic() + WAIT_TIMEOUT
            while not _is_listening(port):
                redis.check(deadline)
                time.sleep(POLL_INTERVAL)
            with patch.dict(os.environ, {REDIS_VARIABLE: f"redis://127.0.0.1:{port}/0"}):
                yield redis
        finally:
            redis.close()


def _is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def _postmaster(database: Database) -> int:
    """Return the ID of PostgreSQL's main process, or 0 if it is not visible from here."""
    with suppress(OSError):
        name, fields = _read_stat(database.connection.info.backend_pid)
        if name == "postgres":
            return int(fields[1])
    return 0


def _cpu_seconds(roots: Sequence[int], excluded: int) -> list[float]:
    """Return the CPU time of each process and its descendants, including those that have exited; NaN if unknown."""
    ticks: dict[int, int] = {}
    children: defaultdict[int, list[int]] = defaultdict(list)
    for pid in (int(path.name) for path in Path("/proc").glob("[0-9]*")):
        with suppress(OSError):
            _, fields = _read_stat(pid)
            ticks[pid] = 0 if pid == excluded else sum(map(int, fields[11:15]))  # utime, stime, cutime, cstime
            children[int(fields[1])].append(pid)

    def total(pid: int) -> int:
        return ticks[pid] + sum(map(total, children[pid]))

    return [total(root) / os.sysconf("SC_CLK_TCK") if root in ticks else math.nan for root in roots]


def _read_stat(pid: int) -> tuple[str, list[str]]:
    """Return the name of a process, and the fields that follow it in ``/proc/PID/stat``."""
    head, _, tail = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
    return head.partition("(")[2], tail.split()
