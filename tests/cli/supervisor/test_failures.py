"""The supervisor after signals, crashes and failed restarts, with scripted fake workers."""

from __future__ import annotations

import os
import signal
import socket
import time
from pathlib import Path

import pytest

from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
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

pytestmark = pytest.mark.extended


# -- starting and stopping


def test_banner_when_workers_are_never_ready_together(tmp_path: Path) -> None:
    code = """
    if settings()["first"]:
        ready()
        os._exit(9)
    while "restarting" not in open("stderr.txt").read():
        time.sleep(0.01)
    ready()
    serve()
    """
    with RunningSupervisor(tmp_path, code, setup="parent._restart_delay = lambda _: 3600") as supervisor:
        assert supervisor.announcement() == "2 processes serve t in 2 slots; health server disabled"
        assert supervisor.end() == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_workers_gracefully(tmp_path: Path, number: int) -> None:
    with RunningSupervisor(tmp_path, GRACEFUL_WORKER) as supervisor:
        pids = supervisor.pids()

        assert supervisor.end(number) == 0
        assert sorted(supervisor.events("stopped")) == sorted(map(str, pids))


def test_second_signal_sends_force_stop(tmp_path: Path) -> None:
    code = """
    signal.signal(signal.SIGTERM, lambda *_: record("signal", os.getpid()))
    settings(grace=600)
    ready()
    for line in lines:
        record(json.loads(line)["type"], os.getpid())
        os._exit(1)
    """
    with RunningSupervisor(tmp_path, code) as supervisor:
        supervisor.pids()
        supervisor.process.send_signal(signal.SIGTERM)
        eventually(lambda: len(supervisor.events("signal")) == 2)
        assert supervisor.events("force_stop") == []
        time.sleep(SIGNAL_REPEAT_WINDOW)  # an earlier signal would count as a repeat

        assert supervisor.end(signal.SIGTERM) == 1
        assert len(supervisor.events("force_stop")) == len(supervisor.events("signal")) == 2


def test_worker_is_killed_after_grace_period(tmp_path: Path) -> None:
    code = "signal.signal(signal.SIGTERM, signal.SIG_IGN)\nrun(grace=0.4)"
    with RunningSupervisor(tmp_path, code, setup="process.EXIT_TIMEOUT = 0.2") as supervisor:
        pids = supervisor.pids()
        start = time.monotonic()

        assert supervisor.end() == 1
        assert time.monotonic() - start >= 0.6
        assert all_exited(*pids)
        assert supervisor.err.count("did not stop in time; killing it") == 2


def test_signal_stops_starting_worker(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, "settings()\ntime.sleep(600)") as supervisor:
        supervisor.pids("started", 1)

        assert supervisor.end() == 0


# -- crashes


def test_crash_loop_backs_off(tmp_path: Path) -> None:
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
        eventually(lambda: len(supervisor.events("started")) == 6)

        # At least 0.15 + 0.3 + 0.6 + 0.6 s.
        assert time.monotonic() - start > 1.6
        (tmp_path / "broken").unlink()
        supervisor.pids(count=3)
        assert supervisor.end() == 0


def test_crash_during_first_start_is_retried(tmp_path: Path) -> None:
    code = """
    if len(open("events").readlines()) < 2:
        os.kill(os.getpid(), signal.SIGSEGV)
    run()
    """
    with RunningSupervisor(tmp_path, code, setup="parent.MIN_RESTART_DELAY = 0.1") as supervisor:
        supervisor.announcement()

        assert "was killed by SIGSEGV; restarting in 0.1 s" in supervisor.err


@pytest.mark.parametrize("failure", ["sys.exit(2)", "send('fatal')\nsys.exit(1)"])
def test_fatal_error_exits_when_no_worker_is_left(tmp_path: Path, failure: str) -> None:
    broken = f"if os.path.exists('broken'):\n    {failure.replace(chr(10), chr(10) + '    ')}\n"
    code = 2 if "2" in failure else 1
    with RunningSupervisor(tmp_path, broken + GRACEFUL_WORKER, setup="parent.STABLE_UPTIME = 0") as supervisor:
        supervisor.announcement()
        (tmp_path / "broken").touch()
        killed, other = supervisor.pids()
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: f"exited with code {code}; restarting in " in supervisor.err)
        assert is_alive(other)
        os.kill(other, signal.SIGKILL)

        assert supervisor.process.wait(WAIT_TIMEOUT) == code
        assert "a restart would fail too; shutting down" in supervisor.err


def test_fixed_application_recovers(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, HEALTHY_WORKER, setup="parent.MIN_RESTART_DELAY = 0.1") as supervisor:
        supervisor.announcement()
        killed, other = supervisor.pids()
        supervisor.deploy("sys.exit(2)")
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: "exited with code 2; restarting in " in supervisor.err)
        supervisor.deploy(HEALTHY_WORKER)

        assert supervisor.pids(count=3)[1] == other
        assert is_alive(other)
        assert supervisor.end() == 0


def test_later_startup_failure_is_retried(tmp_path: Path) -> None:
    code = "if len(open('events').readlines()) == 5:\n    sys.exit(1)\nrun()"
    with RunningSupervisor(tmp_path, code, setup="parent.STABLE_UPTIME = 0") as supervisor:
        supervisor.announcement()
        os.kill(supervisor.pids()[0], signal.SIGKILL)

        supervisor.pids(count=3)
        assert "exited with code 1; restarting" in supervisor.err


def test_spawn_failure_is_retried(tmp_path: Path) -> None:
    setup = "parent.MIN_RESTART_DELAY = 0.1"
    with RunningSupervisor(tmp_path, HEALTHY_WORKER, setup=setup, python=str(tmp_path / "python")) as supervisor:
        eventually(lambda: "could not start process 0, retrying in" in supervisor.err)
        (tmp_path / "python").symlink_to(os.path.realpath("/proc/self/exe"))

        supervisor.announcement()


# -- the supervisor process


def test_workers_have_own_process_groups(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, HEALTHY_WORKER) as supervisor:
        group = os.getpgid(supervisor.process.pid)

        assert group not in {os.getpgid(pid) for pid in supervisor.pids()}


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


def test_supervisor_does_not_import_sqlalchemy(tmp_path: Path) -> None:
    setup = "import atexit; atexit.register(lambda: open('modules', 'w').write('\\n'.join(sys.modules)))"
    code = "run(listen=['127.0.0.1', 0])"
    with RunningSupervisor(tmp_path, code, setup=setup) as supervisor:
        http_get(supervisor.url("/metrics"))
        http_get(supervisor.url("/healthz"))
        assert supervisor.end() == 0

    imported = {name.partition(".")[0] for name in (tmp_path / "modules").read_text().split()}
    assert "prometheus_client" in imported
    assert imported & {"sqlalchemy", "alembic", "click", "psycopg", "asyncio"} == set()


# -- rolling restart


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


def test_second_sighup_replaces_hung_replacement(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, HEALTHY_WORKER) as supervisor:
        supervisor.announcement()
        supervisor.deploy("settings()\ntime.sleep(600)")
        supervisor.process.send_signal(signal.SIGHUP)
        hanging = supervisor.pids("started", 3)[2]
        supervisor.deploy(HEALTHY_WORKER)
        supervisor.process.send_signal(signal.SIGHUP)

        new = supervisor.pids(count=4)[2:]
        eventually(lambda: "rolling restart complete" in supervisor.err)
        eventually(lambda: all_exited(hanging, *supervisor.pids()[:2]))
        assert all(map(is_alive, new))
        assert supervisor.end() == 0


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


def test_burst_of_sighups(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, HEALTHY_WORKER, 3) as supervisor:
        supervisor.announcement()
        for _ in range(20):
            supervisor.process.send_signal(signal.SIGHUP)
            time.sleep(0.02)

        eventually(lambda: "rolling restart complete" in supervisor.err)
        eventually(lambda: sum(map(is_alive, supervisor.pids("started"))) == 3)
        assert supervisor.end() == 0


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


def test_closed_terminal_stops_supervisor(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, GRACEFUL_WORKER, wrapper=TERMINAL_WRAPPER) as supervisor:
        pids = supervisor.pids()
        (supervisor_pid,) = supervisor.pids("supervisor", 1)
        (tmp_path / "hang up").touch()

        eventually(lambda: all_exited(supervisor_pid, *pids))
    assert sorted(supervisor.events("stopped")) == sorted(map(str, pids))
    assert "rolling" not in supervisor.err


# -- health and metrics


LISTENING_WORKER = "run(listen=['127.0.0.1', 0])"


def test_crash_during_rolling_restart_counts_as_restart(tmp_path: Path) -> None:
    with RunningSupervisor(tmp_path, LISTENING_WORKER) as supervisor:
        url, old = supervisor.url("/healthz"), supervisor.pids()
        supervisor.deploy(DELAYED_WORKER)
        supervisor.process.send_signal(signal.SIGHUP)
        supervisor.pids("started", 3)
        os.kill(old[0], signal.SIGKILL)
        eventually(lambda: "its replacement takes over" in supervisor.err)
        (tmp_path / "open").touch()

        eventually(lambda: http_get(url)[0] == 200)
        assert '"restarts": 1' in http_get(url)[1]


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


def test_unresponsive_worker_is_unhealthy(tmp_path: Path) -> None:
    code = "settings(listen=['127.0.0.1', 0])\nready()\ntime.sleep(600)"
    with RunningSupervisor(tmp_path, code, setup="monitoring.RESPONSE_TIMEOUT = 0.2") as supervisor:
        status, body = http_get(supervisor.url("/healthz"))

        assert status == 503
        assert body.count("not responding") == 2
        for _ in range(3):
            http_get(supervisor.url("/healthz"))
        assert supervisor.end() == 0


def test_table_metrics_skip_unresponsive_worker(tmp_path: Path) -> None:
    code = """
    settings(listen=["127.0.0.1", 0])
    ready()
    if len(open("events").readlines()) == 2:
        time.sleep(600)
    for line in lines:
        send("response", name=json.loads(line)["name"], value=[["jobs", "", "gauge", [["jobs", {}, 7]]]])
    """
    with RunningSupervisor(tmp_path, code, setup="monitoring.RESPONSE_TIMEOUT = 0.5") as supervisor:
        assert "\njobs 7.0\n" in http_get(supervisor.url("/metrics"))[1]
        assert supervisor.end() == 0


def test_worker_with_closed_channel_is_unhealthy(tmp_path: Path) -> None:
    code = "settings(listen=['127.0.0.1', 0])\nready()\nlines.close()\nchannel.close()\ntime.sleep(600)"
    with RunningSupervisor(tmp_path, code, setup="monitoring.RESPONSE_TIMEOUT = 0.2") as supervisor:
        assert http_get(supervisor.url("/healthz"))[0] == 503
        assert supervisor.end() == 0


def test_large_final_metrics_are_kept(tmp_path: Path) -> None:
    code = """
    def stop(*_):
        samples = [["done_total", {"topic": "t" * 100 + str(number)}, 1.0] for number in range(1000)]
        send("metrics", value=[["done", "Jobs.", "counter", samples]])
        os._exit(0)

    signal.signal(signal.SIGTERM, stop)
    run(listen=["127.0.0.1", 0])
    """
    with RunningSupervisor(tmp_path, code) as supervisor:
        url = supervisor.url("/metrics")
        pid = supervisor.pids()[0]
        supervisor.process.send_signal(signal.SIGSTOP)  # so that the metrics and the exit arrive together
        os.kill(pid, signal.SIGTERM)
        eventually(lambda: all_exited(pid))
        supervisor.process.send_signal(signal.SIGCONT)
        supervisor.pids(count=3)

        assert http_get(url)[1].count("\ndone_total{") == 1000


def test_busy_port_exits_before_workers_start(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        with RunningSupervisor(tmp_path, f"run(listen=['127.0.0.1', {port}])", 3) as supervisor:
            assert supervisor.process.wait(WAIT_TIMEOUT) == 2

    assert supervisor.err.startswith(f"Error: can't listen on 127.0.0.1:{port}: ")
    assert len(supervisor.err.splitlines()) == 1
    assert supervisor.events("ready") == []
    assert all_exited(*supervisor.pids("started", 1))
