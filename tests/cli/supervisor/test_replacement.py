"""How the supervisor replaces processes that retire or crash, with scripted fake workers."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from tests.support.processes import is_alive
from tests.support.supervised_app import health, metrics
from tests.support.supervisors import RunningSupervisor, all_exited
from tests.support.waiting import eventually

#: Retires on SIGUSR1, and ends its last job on SIGUSR2. While the file "closed" exists, it does not start.
RETIRING_WORKER = """
signal.signal(signal.SIGUSR1, lambda *_: send("retiring", cause=open("cause").read()))
signal.signal(signal.SIGUSR2, lambda *_: send("drained") or os._exit(0))
while os.path.exists("closed"):
    time.sleep(0.01)
run(listen=["127.0.0.1", 0])
"""
TAKE_LOCK = """
import fcntl
try:
    fcntl.flock(os.open("lock", os.O_CREAT), fcntl.LOCK_EX | fcntl.LOCK_NB)
except OSError:
    sys.exit(2)
"""
#: Records the dead workers that it is told of. On SIGUSR1, it exits like a task that calls ``os._exit(0)``.
CRASHING_WORKER = """
send("settings", listen=None, token=None, grace=0, lease=3600)
for name in json.loads(lines.readline())["exited"]:
    record("told_at_start", name)
send("worker", name=str(os.getpid()))
signal.signal(signal.SIGUSR1, lambda *_: os._exit(0))
ready()
for message in map(json.loads, lines):
    for name in message.get("workers", ()):
        record("told", name)
"""
#: The monotonic clock starts at boot, so soon after it, a duration could pass for a deadline.
LONG_UPTIME = "import time; clock = time.monotonic; time.monotonic = lambda: clock() + 1e6"


def retire(supervisor: RunningSupervisor, directory: Path, cause: str, number: int = 1) -> int:
    """Wait until the *number*-th worker serves, have it retire, and return its process ID."""
    pid = supervisor.pids(count=number)[-1]
    eventually(lambda: "reason" not in health(supervisor)[1])
    (directory / "cause").write_text(cause)
    os.kill(pid, signal.SIGUSR1)
    eventually(lambda: health(supervisor)[1]["processes"][0]["pid"] != pid)
    return pid


def test_replacement_starts_at_once_and_is_healthy(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, RETIRING_WORKER, 1) as supervisor:
        supervisor.announcement()
        (tmp_path / "closed").touch()
        old = retire(supervisor, tmp_path, "max_jobs")
        supervisor.pids("started", 2)
        assert health(supervisor)[0] == 200

        (tmp_path / "closed").unlink()
        eventually(lambda: health(supervisor)[1]["slots"] == 1)
        assert health(supervisor)[1]["leases"] == 4
        os.kill(old, signal.SIGUSR2)
        eventually(lambda: "has retired" in supervisor.err)
        assert metrics(supervisor)["brooq_process_restarts_total"] == 0
        assert supervisor.end() == 0


@pytest.mark.extended
def test_failed_start_beside_a_retiring_process_is_repeated_after_its_exit(tmp_path: Path) -> None:
    setup = "parent.MIN_RESTART_DELAY = parent.MAX_RESTART_DELAY = 600"
    with RunningSupervisor(tmp_path, TAKE_LOCK + RETIRING_WORKER, 1, setup=setup) as supervisor:
        old = retire(supervisor, tmp_path, "stuck")
        eventually(lambda: "exited with code 2" in supervisor.err)
        assert health(supervisor)[0] == 503
        assert is_alive(old)

        os.kill(old, signal.SIGUSR2)
        supervisor.pids(count=2)
        assert supervisor.end() == 0


def test_stuck_process_without_a_replacement_is_stopped_to_make_room(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, RETIRING_WORKER, 1, setup="parent.REPLACEMENT_TIMEOUT = 0.5") as supervisor:
        first = retire(supervisor, tmp_path, "max_jobs")
        supervisor.pids(count=2)
        (tmp_path / "closed").touch()
        second = retire(supervisor, tmp_path, "stuck", 2)

        supervisor.pids("started", 3)
        assert (is_alive(first), is_alive(second)) == (True, False)
        assert health(supervisor)[0] == 503


def test_replacement_waits_for_the_exit_after_max_memory(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, RETIRING_WORKER, 1, setup="parent.REPLACEMENT_TIMEOUT = 0.5") as supervisor:
        old = retire(supervisor, tmp_path, "max_memory")
        eventually(lambda: health(supervisor)[0] == 503)
        assert supervisor.events("started") == [str(old)]

        os.kill(old, signal.SIGUSR2)
        eventually(lambda: health(supervisor)[0] == 200)


@pytest.mark.extended
def test_sighup_first_stops_retiring_processes(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, RETIRING_WORKER, 1) as supervisor:
        retire(supervisor, tmp_path, "stuck")
        retiring, serving = supervisor.pids(count=2)
        supervisor.process.send_signal(signal.SIGHUP)

        supervisor.pids("started", 3)
        assert not is_alive(retiring)
        eventually(lambda: all_exited(serving))
        assert supervisor.end() == 0


@pytest.mark.extended
def test_process_that_retires_during_its_rolling_restart_is_stopped(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, RETIRING_WORKER, 1) as supervisor:
        supervisor.announcement()
        (tmp_path / "closed").touch()
        supervisor.process.send_signal(signal.SIGHUP)
        supervisor.pids("started", 2)
        old = retire(supervisor, tmp_path, "stuck")
        eventually(lambda: all_exited(old))
        (tmp_path / "closed").unlink()

        assert supervisor.pids(count=2) == supervisor.pids("started", 2)


def test_other_workers_are_told_of_a_dead_worker(tmp_path: Path) -> None:
    """They requeue its jobs, which would otherwise wait until their leases expire."""
    with RunningSupervisor(
        tmp_path, CRASHING_WORKER, setup=f"{LONG_UPTIME}; parent.MIN_RESTART_DELAY = 0"
    ) as supervisor:
        dead, _ = supervisor.pids()
        os.kill(dead, signal.SIGUSR1)

        assert supervisor.pids("told", 1) == [dead]
        assert supervisor.pids("told_at_start", 1) == [dead]


@pytest.mark.extended
def test_crashes_cause_no_growing_delay(tmp_path: Path) -> None:
    code = "settings()\nsend('worker', name='w')\nos._exit(2)"
    started_at = time.monotonic()
    with RunningSupervisor(tmp_path, code, 1, setup="parent.MIN_RESTART_DELAY = 0.1") as supervisor:
        supervisor.pids("started", 15)  # with a growing delay, this would take six minutes

    assert time.monotonic() - started_at >= 1.4


@pytest.mark.extended
def test_user_signals_reach_the_application(tmp_path: Path) -> None:
    code = "signal.signal(signal.SIGUSR1, lambda *_: record('signaled', os.getpid()))\nrun()"
    with RunningSupervisor(tmp_path, code) as supervisor:
        supervisor.announcement()
        supervisor.process.send_signal(signal.SIGUSR1)

        assert sorted(supervisor.pids("signaled")) == sorted(supervisor.pids())
