"""Runs ``brooq-worker run`` as it is deployed, with its HTTP server, to measure the resources that it uses."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from sqlalchemy import create_engine

import sqlalchemy_brooq as brooq
from tests.benchmark.child import EXIT_TIMEOUT, ROOT
from tests.benchmark.server import Database
from tests.benchmark.tasks import TOPIC
from tests.benchmark.trial import WAIT_TIMEOUT

URL_VARIABLE: Final = "BROOQ_BENCH_URL"
STARTUP_SECONDS: Final = 3.0
"""Time for a connected worker to run each of its services once."""


@contextmanager
def run_worker(factory: str, database: Database, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run the queue factory ``module:function`` with extra environment *variables*, and wait until it is idle."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    command = [sys.executable, "-m", "sqlalchemy_brooq", "run", factory, "--listen", address, "--log-level", "warning"]
    with subprocess.Popen(command, cwd=ROOT, env={**os.environ, URL_VARIABLE: database.url, **variables}) as process:
        try:
            deadline = time.monotonic() + WAIT_TIMEOUT
            while database.session_count() < 2:
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError("the worker did not start")
                time.sleep(0.1)
            time.sleep(STARTUP_SECONDS)
            yield process
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(EXIT_TIMEOUT)
            process.kill()


def queue_with_all_services() -> brooq.Queue:
    queue = brooq.Queue(create_engine(os.environ[URL_VARIABLE]))
    queue.register(TOPIC, lambda _claim: None)
    queue.register("periodic", lambda _claim: None, brooq.HandlerOptions(cron="0 0 1 1 *"))
    queue.register("limited", lambda _claim: None, brooq.HandlerOptions(global_concurrency=5, rate_limit="100/s"))
    return queue
