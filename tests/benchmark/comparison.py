"""Measures the application on one queue from the outside: by the rows that its jobs write, and by its CPU time."""

from __future__ import annotations

import math
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import Final, cast
from unittest.mock import patch

from sqlalchemy import make_url

from tests.benchmark import proxy
from tests.benchmark.applications import (
    DATABASE_VARIABLE,
    MIX_VARIABLE,
    MIXED_TASKS,
    QUICK,
    REDIS_VARIABLE,
    ROUND_TRIP_MS,
    mixed_task,
)
from tests.benchmark.child import ROOT, run_task, spawn
from tests.benchmark.contestants.applications import Application
from tests.benchmark.processes import cpu_seconds, kill_tree, postmaster
from tests.benchmark.server import Database
from tests.benchmark.tasks import EnqueueSingle
from tests.benchmark.trial import DRAIN_TIMEOUT, WAIT_TIMEOUT, Metrics, Trial, percentiles, temporary_progress

POLL_INTERVAL: Final = 0.025
WARMUP_SHARE: Final = 0.1
"""The part of a backlog that is not timed, because processes and connections are still starting."""
IDLE_SECONDS: Final = 1.0
"""Between the end of the backlog and the first job whose pickup is measured."""
DEFAULT_PORT: Final = 5432
PICKUP_JOBS: Final = 40
PICKUP_INTERVAL: Final = 0.1
MIXED_RATE: Final = 40
"""Jobs per second, half of them slow. That is more slow work than `CONCURRENCY` slots can do."""
MIXED_WARMUP_SECONDS: Final = 2
"""The waits of these first jobs are left out, because slots are still free, and an idle worker may poll rarely."""
MIXED_SECONDS: Final = 8
COMMIT_SECONDS: Final = 0.2
"""For the jobs that end with the last enqueue to commit their rows."""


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
        with self._process, self._output:
            kill_tree(self.pid)


def measure(trial: Trial, *, concurrent: bool, remote: bool) -> Metrics:
    """Time the drain of a backlog. With default settings, then measure the idle worker's pickup.

    If *remote*, the workers reach PostgreSQL and Redis through a proxy that delays each round trip.
    """
    contestant = cast(Application, trial.contestant)
    application = contestant.application
    count = trial.scaled(application.jobs, minimum=200)
    with ExitStack() as stack:
        database = stack.enter_context(trial.database({} if application.uses_redis else {"ready": count}))
        observer = database.connection.info.backend_pid
        servers = [postmaster(observer)]
        urls = {DATABASE_VARIABLE: database.url}
        if application.uses_redis:
            servers.append(stack.enter_context(_run_redis()).pid)
            urls[REDIS_VARIABLE] = os.environ[REDIS_VARIABLE]
            contestant.fill(database.url, count)
        if remote:
            urls = {name: stack.enter_context(_run_proxy(url)) for name, url in urls.items()}
        command = contestant.worker_command(application.concurrent_options if concurrent else "")
        variables = contestant.variables(database.url) | urls
        commands = application.concurrent_commands if concurrent else 1
        workers = [stack.enter_context(closing(Service(command, variables))) for _ in range(commands)]

        roots = [*servers, *(worker.pid for worker in workers)]
        first = _wait_for_rows(database, workers, round(count * WARMUP_SHARE))
        started, before = time.monotonic(), [cpu_seconds(root, observer) for root in roots]
        _wait_for_rows(database, workers, count)
        seconds, after = time.monotonic() - started, [cpu_seconds(root, observer) for root in roots]
        _check_no_job_ran_twice(database)

        jobs = count - first
        cpu_ms = [(end - start) * 1000 / jobs for start, end in zip(before, after, strict=True)]
        metrics = {"jobs/s": jobs / seconds, "CPU ms/job": sum(cpu_ms), "in servers": sum(cpu_ms[: len(servers)])}
        if application.has_pickup and not concurrent:
            metrics |= _pickup(trial, database, workers)
        return metrics


def measure_mix(trial: Trial, *, advised: bool) -> Metrics:
    """Enqueue quick and slow jobs alternately and at a steady rate, for workers that are already running."""
    contestant = cast(Application, trial.contestant)
    application = contestant.application
    if not application.advised_workers:
        raise NotImplementedError("a mix of jobs is only measured for queues")
    warmup = MIXED_WARMUP_SECONDS * MIXED_RATE
    count = warmup + trial.scaled(MIXED_SECONDS * MIXED_RATE) + 1  # the last job marks the end
    with ExitStack() as stack:
        database = stack.enter_context(trial.database())
        stack.enter_context(patch.dict(os.environ, {MIX_VARIABLE: "advised" if advised else "defaults"}))
        if application.uses_redis:
            stack.enter_context(_run_redis())
        commands = map(contestant.worker_command, application.advised_workers if advised else [""])
        variables = contestant.variables(database.url)
        workers = [stack.enter_context(closing(Service(command, variables))) for command in commands]
        enqueued = stack.enter_context(temporary_progress(count))
        task = EnqueueSingle(database.url, count, interval=1 / MIXED_RATE, progress_path=enqueued.path)

        contestant.fill(database.url, len(MIXED_TASKS))  # one job of each task shows that the workers are ready
        with spawn(trial.contestant, task) as (producer,):
            _wait_for_rows(database, workers, len(MIXED_TASKS))
            database.execute("DELETE FROM entry")
            producer.start()
            producer.read_line()
        time.sleep(COMMIT_SECONDS)
        for worker in workers:
            worker.check(math.inf)
        _check_no_job_ran_twice(database)
        starts = database.connection.execute("SELECT number, started_at FROM entry").fetchall()
        return mix_metrics(enqueued.timestamps(), dict(starts), warmup)


def mix_metrics(enqueued_at: Sequence[float], started_at: Mapping[int, float], first: int) -> Metrics:
    """Return the rates until the last enqueue, and the waiting time of the quick jobs from job *first* on.

    A job that has not started by then counts with its wait so far. Leaving it out would favor a queue that is behind.
    """
    # The first enqueue returns late, because it connects. The later ones show when the producer's schedule began.
    begin = min(timestamp - number / MIXED_RATE for number, timestamp in enumerate(enqueued_at))
    end = enqueued_at[-1]
    rates = {}
    for name, seconds in MIXED_TASKS.items():
        latest_start = end - seconds  # a job is only seen once it has ended
        count = sum(mixed_task(number) == name and start < latest_start for number, start in started_at.items())
        rates[f"{name} jobs/s"] = count / (latest_start - begin)
    quick = [number for number in range(first, len(enqueued_at) - 1) if mixed_task(number) == QUICK]
    waited_until = {number: min(started_at.get(number, end), end) for number in quick}
    return {
        **rates,
        **percentiles([(waited_until[number] - enqueued_at[number]) * 1000 for number in quick]),
        "% not started": 100 * sum(until == end for until in waited_until.values()) / len(quick),
    }


def redis_version() -> str:
    if not shutil.which("redis-server"):
        return "not installed"
    output = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout
    return "".join(re.findall(r" v=(\S+)", output))


def _pickup(trial: Trial, database: Database, workers: Sequence[Service]) -> Metrics:
    count = trial.scaled(PICKUP_JOBS, minimum=5)
    database.execute("DELETE FROM entry")
    time.sleep(IDLE_SECONDS)
    with temporary_progress(count) as enqueued:
        task = EnqueueSingle(database.url, count, interval=PICKUP_INTERVAL, progress_path=enqueued.path)
        run_task(trial.contestant, task)
        enqueued_at = enqueued.timestamps()
    _wait_for_rows(database, workers, count)
    starts = database.connection.execute("SELECT number, started_at FROM entry")
    return percentiles([(started_at - enqueued_at[number]) * 1000 for number, started_at in starts])


def _check_no_job_ran_twice(database: Database) -> None:
    if database.has_rows("SELECT FROM entry GROUP BY number HAVING count(*) > 1"):
        raise RuntimeError("a job ran twice")


def _wait_for_rows(database: Database, workers: Sequence[Service], count: int) -> int:
    deadline = time.monotonic() + DRAIN_TIMEOUT
    while (rows := int(database.connection.execute("SELECT count(*) FROM entry").fetchall()[0][0])) < count:
        for worker in workers:
            worker.check(deadline)
        time.sleep(POLL_INTERVAL)
    return rows


@contextmanager
def _run_redis() -> Iterator[Service]:
    """Run Redis on the loopback interface, with its default persistence: snapshots, but no append-only file."""
    port = _unused_port()
    with (
        tempfile.TemporaryDirectory(prefix="brooq-bench-") as directory,
        _run_server(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", directory], port) as redis,
        patch.dict(os.environ, {REDIS_VARIABLE: f"redis://127.0.0.1:{port}/0"}),
    ):
        yield redis


@contextmanager
def _run_proxy(url: str) -> Iterator[str]:
    """Yield a URL that leads to the same server as *url*, but with `ROUND_TRIP_MS` of latency."""
    target, port = make_url(url), _unused_port()
    address = target.query.get("host", target.host), target.query.get("port", target.port or DEFAULT_PORT)
    arguments = port, *address, ROUND_TRIP_MS / 1000
    proxied = target.set(host="127.0.0.1", port=port).difference_update_query(["host", "port"])
    with _run_server([sys.executable, "-m", proxy.__name__, *map(str, arguments)], port):
        yield proxied.render_as_string(hide_password=False)


@contextmanager
def _run_server(command: Sequence[str], port: int) -> Iterator[Service]:
    with closing(Service(command, {})) as server:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not _is_listening(port):
            server.check(deadline)
            time.sleep(POLL_INTERVAL)
        yield server


def _unused_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        return int(unused.getsockname()[1])


def _is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0
