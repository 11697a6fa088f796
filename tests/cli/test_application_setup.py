"""The application's own logging, wrappers and import time do not disturb ``run``, nor it them."""

from __future__ import annotations

import json
import signal
import time
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine

from tests.support.cli_app import insert_job, wait_for_result, write_app
from tests.support.commands import RunningWorker, render_url
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended

QUEUE = """
import logging, logging.config, os, pathlib, time
import sqlalchemy_brooq as brooq

queue = brooq.Queue(config=brooq.Config(poll_interval="100ms", max_attempts=1))

@queue.task
def fail():
    logging.getLogger("shop").warning("about to fail")
    raise ValueError

@queue.task
def reconfigure_and_fail():
    logging.config.dictConfig({"version": 1, "loggers": {"shop": {}}})
    fail()

@queue.task
def wait():
    pathlib.Path("waiting").touch()
    while not os.path.exists("go"):
        time.sleep(0.02)
    return 1

@queue.task
def identify():
    return os.getpid()
"""
CONSOLE = {"version": 1, "handlers": {"console": {"class": "logging.StreamHandler"}}}
USE_CONSOLE = {"handlers": ["console"], "level": "INFO"}
LOGGING = {
    "empty": {"version": 1},
    "root": {**CONSOLE, "root": USE_CONSOLE},
    "named": {**CONSOLE, "loggers": {"shop": USE_CONSOLE, "sqlalchemy_brooq": USE_CONSOLE}},
    "null": {"version": 1, "handlers": {"null": {"class": "logging.NullHandler"}}, "root": {"handlers": ["null"]}},
}
SLOW_IMPORT = """
with open("loading", "a") as file:
    print(os.getpid(), file=file)
time.sleep(2)
"""


def start(engine: Engine, directory: Path, *options: str) -> RunningWorker:
    variables: Any = {"DATABASE_URL": render_url(engine.url)}
    return RunningWorker("shop:queue", *options, cwd=directory, **variables)


@pytest.mark.parametrize(
    ("config", "topic", "options"),
    [
        ("root", "fail", ()),
        ("null", "fail", ()),
        ("named", "fail", ("--log-format=json",)),
        ("empty", "reconfigure_and_fail", ()),
    ],
)
def test_each_line_is_logged_once(
    engine: Engine, tmp_path: Path, config: str, topic: str, options: tuple[str, ...]
) -> None:
    write_app(tmp_path, f"{QUEUE}\nlogging.config.dictConfig({LOGGING[config]})")
    insert_job(engine, topic)

    with start(engine, tmp_path, "--burst", *options) as worker:
        assert worker.process.wait(WAIT_TIMEOUT) == 0

    assert (worker.err.count("JobDead: "), worker.err.count("about to fail")) == (1, 1), worker.err
    assert not options or all(map(json.loads, worker.err.splitlines()))


@pytest.mark.parametrize("options", [(), ("--processes=1",)])
def test_forwarded_signal_keeps_the_grace_period(engine: Engine, tmp_path: Path, options: tuple[str, ...]) -> None:
    write_app(tmp_path, QUEUE)
    job_id = insert_job(engine, "wait")

    with start(engine, tmp_path, "--shutdown-grace=10m", *options) as worker:
        eventually((tmp_path / "waiting").exists)
        worker.process.send_signal(signal.SIGTERM)
        time.sleep(0.1)
        worker.process.send_signal(signal.SIGTERM)
        time.sleep(7)  # longer than a worker waits for a handler after the grace period
        (tmp_path / "go").touch()

        assert worker.process.wait(WAIT_TIMEOUT) == 0
    assert wait_for_result(engine, job_id) == 1


def run_job(engine: Engine) -> Any:
    """Return the ID of the process that ran a new job."""
    return wait_for_result(engine, insert_job(engine, "identify"))


def test_slow_application_is_loaded_again_only_at_the_limit(engine: Engine, tmp_path: Path) -> None:
    write_app(tmp_path, QUEUE + SLOW_IMPORT)

    with start(engine, tmp_path, "--max-jobs=2") as worker:
        first = run_job(engine)
        time.sleep(3)  # time for another process to begin loading
        assert (tmp_path / "loading").read_text().split() == [str(first)]
        assert run_job(engine) == first
        assert run_job(engine) != first
        assert worker.end(timeout=WAIT_TIMEOUT) == 0
    assert "ERROR" not in worker.err
