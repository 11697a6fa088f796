"""The supervisor, with scripted fake workers."""

from __future__ import annotations

import os
import signal
import socket
import time
from pathlib import Path

import pytest

from sqlalchemy_brooq.cli.supervisor.parent import _describe_exit
from tests.support.commands import http_get
from tests.support.processes import is_alive
from tests.support.supervisors import (
    DELAYED_WORKER,
    GRACEFUL_WORKER,
    HEALTHY_WORKER,
    TERMINAL_WRAPPER,
    RunningSupervisor,
    all_exited,
)
from tests.support.waiting import WAIT_TIMEOUT, eventually


@pytest.mark.parametrize("code", [1, pytest.param(2, marks=pytest.mark.extended)])
def test_error_in_first_worker_exits_with_its_code(tmp_path: Path, code: int) -> None:
    with RunningSupervisor(tmp_path, f"sys.exit(print('Error: mine', file=sys.stderr) or {code})", 3) as supervisor:
        assert supervisor.process.wait(WAIT_TIMEOUT) == code
        assert supervisor.err == "Error: mine\n"
        assert len(supervisor.events("started")) == 1


def test_supervisor_imports_neither_sqlalchemy_nor_click(tmp_path: Path) -> None:
    setup = "import atexit; atexit.register(lambda: print('imported:', {'sqlalchemy', 'click'} & set(sys.modules)))"
    with RunningSupervisor(tmp_path, "run(listen=['127.0.0.1', 0])", 1, setup=setup) as supervisor:
        supervisor.announcement()

        assert supervisor.end() == 0
        assert "imported: set()" in supervisor.out


@pytest.mark.parametrize(
    ("code", "expected"),
    [(0, "exited with code 0"), (-9, "was killed by SIGKILL"), (-40, "was killed by signal 40")],
)
def test_describe_exit(code: int, expected: str) -> None:
    assert _describe_exit(code) == expected


def test_sighup_replaces_workers_one_by_one(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, GRACEFUL_WORKER, 3) as supervisor:
        old = supervisor.pids(count=3)
        supervisor.announcement()
        supervisor.process.send_signal(signal.SIGHUP)
        new = supervisor.pids(count=6)[3:]
        eventually(lambda: len(supervisor.events("stopped")) == 3)

        assert not set(old) & set(new)
        steps = [line.split() for line in (tmp_path / "events").read_text().splitlines()]
        assert [event for event, _ in steps[6:]] == ["started", "ready", "stopping", "stopped"] * 3
        eventually(lambda: all_exited(*old))
        eventually(lambda: "rolling restart complete" in supervisor.err)
        assert supervisor.end() == 0
        assert sorted(supervisor.events("stopped")[3:]) == sorted(map(str, new))


# -- starting and stopping


def test_worker_is_killed_after_grace_period(tmp_path: Path) -> None:
    code = "signal.signal(signal.SIGTERM, signal.SIG_IGN)\nrun(grace=0.4)"
    with RunningSupervisor(tmp_path, code, setup="process.EXIT_TIMEOUT = 0.2") as supervisor:
        pids = supervisor.pids()
        start = time.monotonic()

        assert supervisor.end() == 1
        assert time.monotonic() - start >= 0.6
        assert all_exited(*pids)
        assert supervisor.err.count("did not stop in time; killing it") == 2


# -- crashes


@pytest.mark.extended
def test_failed_starts_back_off(tmp_path: Path) -> None:
    code = """
    if os.path.exists("broken"):
        os._exit(9)
    run()
    """
    setup = "parent.MIN_RESTART_DELAY = 0.2; parent.MAX_RESTART_DELAY = 0.8"
    with RunningSupervisor(tmp_path, code, setup=setup) as supervisor:
        supervisor.announcement()
        (tmp_path / "broken").touch()
        os.kill(supervisor.pids()[0], signal.SIGKILL)
        start = time.monotonic()
        eventually(lambda: len(supervisor.events("started")) == 7)

        # At least 0.15 + 0.3 + 0.6 + 0.6 s.
        assert time.monotonic() - start > 1.6
        (tmp_path / "broken").unlink()
        supervisor.pids(count=3)
        assert supervisor.end() == 0


@pytest.mark.extended
def test_fatal_error_exits_when_no_worker_is_left(tmp_path: Path) -> None:
    broken = "if os.path.exists('broken'):\n    send('fatal')\n    sys.exit(1)\n"
    with RunningSupervisor(tmp_path, broken + GRACEFUL_WORKER) as supervisor:
        supervisor.announcement()
        (tmp_path / "broken").touch()
        killed, other = supervisor.pids()
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: "exited with code 1; restarting in " in supervisor.err)
        assert is_alive(other)
        os.kill(other, signal.SIGKILL)

        assert supervisor.process.wait(WAIT_TIMEOUT) == 1
        assert "a restart would fail too; shutting down" in supervisor.err


@pytest.mark.extended
@pytest.mark.parametrize("failure", ["send('broken')", "pass"])
def test_replacement_that_cannot_load_is_retried(tmp_path: Path, failure: str) -> None:
    broken = f"if os.path.exists('broken'):\n    {failure}\n    sys.exit(2)\n"
    with RunningSupervisor(tmp_path, broken + GRACEFUL_WORKER, processes=1) as supervisor:
        supervisor.announcement()
        (tmp_path / "broken").touch()
        os.kill(supervisor.pids(count=1)[0], signal.SIGKILL)
        eventually(lambda: "exited with code 2; restarting in " in supervisor.err)
        (tmp_path / "broken").unlink()

        supervisor.pids(count=2)
        assert supervisor.end() == 0


@pytest.mark.extended
def test_spawn_failure_is_retried(tmp_path: Path) -> None:
    setup = "parent.MIN_RESTART_DELAY = 0.1"
    with RunningSupervisor(tmp_path, HEALTHY_WORKER, setup=setup, python=str(tmp_path / "python")) as supervisor:
        eventually(lambda: "could not start process 0, retrying in" in supervisor.err)
        (tmp_path / "python").symlink_to(os.path.realpath("/proc/self/exe"))

        supervisor.announcement()


# -- the supervisor process


@pytest.mark.extended
@pytest.mark.parametrize("code", [0, 1])
def test_subprocesses_do_not_outlive_their_worker(tmp_path: Path, code: int) -> None:
    worker = f"""
    if settings()["first"]:
        ready()
        if pid := os.fork():
            record("subprocess", pid)
            os._exit({code})
        time.sleep(60)
    serve()
    """
    with RunningSupervisor(tmp_path, worker, 1) as supervisor:
        (pid,) = supervisor.pids("subprocess", 1)

        eventually(lambda: all_exited(pid))


@pytest.mark.extended
def test_orphans_are_reaped(tmp_path: Path) -> None:
    code = """
    if not os.fork():
        orphan = os.fork()
        if orphan:
            record("orphan", orphan)
            os._exit(0)
        time.sleep(0.2)
        os._exit(0)
    run()
    """
    subreaper = "import ctypes; ctypes.CDLL(None).prctl(36, 1)"
    with RunningSupervisor(tmp_path, code, 1, setup=subreaper) as supervisor:
        (orphan,) = supervisor.pids("orphan", 1)

        eventually(lambda: not Path(f"/proc/{orphan}").exists())


# -- rolling restart


@pytest.mark.extended
def test_failed_rolling_restart_keeps_old_workers(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, HEALTHY_WORKER) as supervisor:
        old = supervisor.pids()
        supervisor.announcement()
        supervisor.deploy("sys.exit(2)")
        supervisor.process.send_signal(signal.SIGHUP)

        eventually(lambda: "rolling restart aborted, keeping the running processes: process 0 (pid " in supervisor.err)
        assert "exited with code 2 during startup" in supervisor.err
        assert all(map(is_alive, old))
        assert len(supervisor.events("started")) == 3
        supervisor.deploy(HEALTHY_WORKER)
        supervisor.process.send_signal(signal.SIGHUP)
        supervisor.pids(count=4)
        eventually(lambda: all_exited(*old))
        assert supervisor.end() == 0


@pytest.mark.extended
def test_stopping_replacement_is_not_promoted(tmp_path: Path) -> None:
    late = """
    def stop(*_):
        ready()
        time.sleep(0.2)
        os._exit(0)

    signal.signal(signal.SIGTERM, stop)
    settings()
    record("starting", os.getpid())
    time.sleep(600)
    """
    with RunningSupervisor(tmp_path, HEALTHY_WORKER) as supervisor:
        old = supervisor.pids()
        supervisor.announcement()
        supervisor.deploy(late)
        supervisor.process.send_signal(signal.SIGHUP)
        supervisor.pids("starting", 1)
        supervisor.deploy("sys.exit(2)")
        supervisor.process.send_signal(signal.SIGHUP)

        eventually(lambda: "rolling restart aborted" in supervisor.err)
        assert all(map(is_alive, old))
        assert supervisor.end() == 0


@pytest.mark.extended
def test_replacement_takes_over_from_crashed_worker(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, HEALTHY_WORKER) as supervisor:
        old = supervisor.pids()
        supervisor.announcement()
        supervisor.deploy(DELAYED_WORKER)
        supervisor.process.send_signal(signal.SIGHUP)
        supervisor.pids("started", 3)
        os.kill(old[0], signal.SIGKILL)
        eventually(lambda: "its replacement takes over" in supervisor.err)
        (tmp_path / "open").touch()

        supervisor.pids(count=4)
        eventually(lambda: all_exited(*old))
        assert len(supervisor.events("started")) == 4
        assert supervisor.end() == 0


@pytest.mark.extended
def test_closed_terminal_stops_supervisor(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, GRACEFUL_WORKER, wrapper=TERMINAL_WRAPPER) as supervisor:
        pids = supervisor.pids()
        (supervisor_pid,) = supervisor.pids("supervisor", 1)
        (tmp_path / "hang up").touch()

        eventually(lambda: all_exited(supervisor_pid, *pids))
    assert sorted(supervisor.events("stopped")) == sorted(map(str, pids))
    assert "rolling" not in supervisor.err


# -- health and metrics


@pytest.mark.extended
def test_unhealthy_if_any_worker_is(tmp_path: Path) -> None:
    code = """
    settings(listen=["127.0.0.1", 0])
    ready()
    serve(healthy=len(open("events").readlines()) > 2)
    """
    with RunningSupervisor(tmp_path, code) as supervisor:
        status, body = http_get(supervisor.url("/healthz"))

        assert status == 503
        assert body.count('"healthy": true') == 1


@pytest.mark.extended
def test_unresponsive_worker_is_unhealthy(tmp_path: Path) -> None:
    code = "settings(listen=['127.0.0.1', 0])\nready()\ntime.sleep(600)"
    with RunningSupervisor(tmp_path, code, setup="monitoring.RESPONSE_TIMEOUT = 0.2") as supervisor:
        status, body = http_get(supervisor.url("/healthz"))

        assert status == 503
        assert body.count("not responding") == 2
        for _ in range(3):
            http_get(supervisor.url("/healthz"))
        assert supervisor.end() == 0


@pytest.mark.extended
def test_busy_port_exits_before_workers_start(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        with RunningSupervisor(tmp_path, f"run(listen=['127.0.0.1', {port}])", 3) as supervisor:
            assert supervisor.process.wait(WAIT_TIMEOUT) == 2

    assert supervisor.err.startswith(f"Error: can't listen on 127.0.0.1:{port}: ")
    assert len(supervisor.err.splitlines()) == 1
    assert supervisor.events("ready") == []
    assert all_exited(*supervisor.pids("started", 1))
