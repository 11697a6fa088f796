"""Celery tasks under a supervisor: deploys, and calls that hold the GIL."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.config import has_default_grace
from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
from tests.contrib.celery.conftest import SHOP, calls, committed_jobs, states
from tests.support.commands import render_url
from tests.support.processes import ROOT
from tests.support.queues import add_jobs
from tests.support.supervisors import RunningSupervisor, all_exited
from tests.support.waiting import WAIT_TIMEOUT, eventually

Supervise = Callable[..., RunningSupervisor]
EXIT_TIMEOUT = 3.0
"""A shorter margin for the supervisor, which still exceeds the time that a worker gives an interrupted handler."""


@pytest.fixture
def supervise(engine: Engine, tmp_path: Path) -> Iterator[Supervise]:
    """Starts a supervisor after the statements *setup*, for workers whose default grace period is short."""
    with ExitStack() as stack:

        def start(*options: str, setup: str = "") -> RunningSupervisor:
            path = ":".join([str(ROOT), *sys.path])
            variables = {"DATABASE_URL": render_url(engine.url), "PYTHONPATH": path, "DEFAULT_GRACE": "100ms"}
            command = [sys.executable, "-m", "sqlalchemy_brooq", "run", f"{SHOP}:worker_queue", *options]
            code = f"os.execve({command[0]!r}, {command!r}, os.environ | {variables!r})"
            return stack.enter_context(RunningSupervisor(tmp_path, code, 1, setup=setup))

        yield start


@pytest.mark.parametrize("signum", [signal.SIGTERM, pytest.param(signal.SIGHUP, marks=pytest.mark.extended)])
def test_deploy_waits_only_for_celery_tasks(
    app: Any, engine: Engine, tmp_path: Path, supervise: Supervise, signum: int
) -> None:
    app.send_task("await", ["release"])
    add_jobs(engine, brooq.Job("native", {}))
    supervisor = supervise(setup=f"parent.EXIT_TIMEOUT = process.EXIT_TIMEOUT = {EXIT_TIMEOUT}")
    eventually(lambda: len(calls(tmp_path)) == 2)
    supervisor.announcement()
    owner = committed_jobs(engine)[1].locked_by

    supervisor.process.send_signal(signum)
    eventually(lambda: committed_jobs(engine)[1].locked_by != owner)
    time.sleep(EXIT_TIMEOUT + 0.5)
    (tmp_path / "release").touch()

    eventually(lambda: all_exited(supervisor.pids("started", 1)[0]))
    assert states(engine)[0] == "done"


@pytest.mark.extended
def test_retiring_process_waits_for_the_tasks_that_are_not_stuck(
    app: Any, engine: Engine, tmp_path: Path, supervise: Supervise
) -> None:
    app.send_task("await", ["release"], queue="mail")
    app.send_task("limited", ["limited"], queue="mail")
    supervisor = supervise()
    eventually(lambda: states(engine)[:2] == ["processing", "dead"])

    supervisor.process.terminate()
    eventually(lambda: "waiting beyond shutdown_grace" in supervisor.err)
    time.sleep(EXIT_TIMEOUT)
    (tmp_path / "release").touch()

    supervisor.process.wait(WAIT_TIMEOUT)
    assert states(engine)[0] == "done"


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["second signal", "explicit grace"])
def test_log_says_which_abandoned_task_will_run_again(
    app: Any, tmp_path: Path, supervise: Supervise, cause: str
) -> None:
    app.send_task("early", ["early"])
    app.send_task("late", ["late"])
    supervisor = supervise("--shutdown-grace=100ms") if cause == "explicit grace" else supervise()
    eventually(lambda: len(calls(tmp_path)) == 2)

    supervisor.process.terminate()
    if cause == "second signal":
        eventually(lambda: "waiting beyond shutdown_grace" in supervisor.err)
        time.sleep(SIGNAL_REPEAT_WINDOW)
        supervisor.process.terminate()

    assert supervisor.process.wait(WAIT_TIMEOUT) == 1
    lines = [line for line in supervisor.err.splitlines() if "was abandoned" in line]
    assert {"early" in line: "run again" in line for line in lines} == {True: False, False: True}
    assert {"early" in line: "has no acks_late" in line for line in lines} == {True: True, False: False}


@pytest.mark.extended
@pytest.mark.parametrize("second", [signal.SIGHUP, signal.SIGTERM])
def test_second_signal_ends_the_wait_after_sighup(app: Any, tmp_path: Path, supervise: Supervise, second: int) -> None:
    app.send_task("await", ["never"])
    supervisor = supervise()
    eventually(lambda: calls(tmp_path))
    supervisor.announcement()
    supervisor.process.send_signal(signal.SIGHUP)
    eventually(lambda: "waiting beyond shutdown_grace" in supervisor.err)
    time.sleep(SIGNAL_REPEAT_WINDOW)

    supervisor.process.send_signal(second)

    eventually(lambda: "was abandoned" in supervisor.err)


@pytest.mark.extended
@pytest.mark.parametrize("after_sighup", [False, True])
def test_stop_to_make_room_does_not_wait(app: Any, tmp_path: Path, supervise: Supervise, after_sighup: bool) -> None:
    app.send_task("await", ["never"])
    supervisor = supervise(setup="parent.REPLACEMENT_TIMEOUT = 2")
    eventually(lambda: calls(tmp_path))
    supervisor.deploy("time.sleep(600)")

    app.send_task("limited", ["limited"])
    stuck = supervisor.pids("started", 2)[0]
    if after_sighup:
        supervisor.process.send_signal(signal.SIGHUP)

    eventually(lambda: all_exited(stuck))
    assert "was abandoned" in supervisor.err


def test_grace_counts_as_set_even_at_its_default_value() -> None:
    assert has_default_grace(replace(brooq.Config.from_env({}), workers=1))
    assert not has_default_grace(replace(brooq.Config(shutdown_grace="30s"), workers=1))
    assert not has_default_grace(brooq.Config.from_env({"QUEUE_SHUTDOWN_GRACE": "30s"}))


def test_time_limit_ends_a_call_that_holds_the_gil(app: Any, engine: Engine, supervise: Supervise) -> None:
    app.send_task("backtrack")
    supervisor = supervise("--lease=1h", setup="process._FROZEN_AFTER = 0.5")

    eventually(lambda: states(engine) == ["dead"])
    assert "frozen past the time_limit" in supervisor.err
    assert "in backtrack" in supervisor.err


@pytest.mark.extended
@pytest.mark.parametrize(("name", "state"), [("note", "done"), ("limited", "dead")])
def test_limit_of_an_ended_task_does_not_kill_its_frozen_neighbor(
    app: Any, engine: Engine, tmp_path: Path, supervise: Supervise, name: str, state: str
) -> None:
    app.send_task("freeze", [4], queue="mail", time_limit=600)
    app.send_task(name, [name], queue="mail", time_limit=1)
    supervise(setup="process._FROZEN_AFTER = 2")
    eventually(lambda: states(engine)[:2] == ["processing", state])

    (tmp_path / "freeze").touch()

    eventually(lambda: states(engine)[0] != "processing")
    assert states(engine)[0] == "done"
