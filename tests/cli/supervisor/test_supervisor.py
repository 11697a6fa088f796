"""The supervisor, with scripted fake workers."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from sqlalchemy_brooq.cli.supervisor.parent import _describe_exit
from tests.support.commands import http_get
from tests.support.processes import is_alive
from tests.support.supervisors import GRACEFUL_WORKER, RunningSupervisor, all_exited
from tests.support.waiting import WAIT_TIMEOUT, eventually


@pytest.mark.parametrize("code", [1, pytest.param(2, marks=pytest.mark.extended)])
def test_error_in_first_worker_exits_with_its_code(tmp_path: Path, code: int) -> None:
    with RunningSupervisor(tmp_path, f"sys.exit(print('Error: mine', file=sys.stderr) or {code})", 3) as supervisor:
        assert supervisor.process.wait(WAIT_TIMEOUT) == code
        assert supervisor.err == "Error: mine\n"
        assert len(supervisor.events("started")) == 1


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


def test_recycling_is_healthy(tmp_path: Path) -> None:
    code = """
    settings(listen=["127.0.0.1", 0])["first"] or time.sleep(600)
    ready()
    send("recycled")
    """
    with RunningSupervisor(tmp_path, code, 1) as supervisor:
        supervisor.pids("started", 2)

        assert http_get(supervisor.url("/healthz"))[0] == 200
        assert supervisor.end() == 0


def test_kill_deadline_is_enforced(tmp_path: Path) -> None:
    code = """
    if settings()["first"]:
        ready()
        send("kill", at=time.monotonic())
    serve()
    """
    with RunningSupervisor(tmp_path, code, 1) as supervisor:
        assert not is_alive(supervisor.pids("started", 2)[0])
        assert supervisor.end() == 0
