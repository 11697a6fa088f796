"""Runs the real supervisor with fake workers: short scripts that speak the channel protocol and start quickly."""

from __future__ import annotations

import json
import sys
import textwrap
from pathlib import Path

from tests.support.commands import RunningWorker
from tests.support.processes import ROOT, is_alive
from tests.support.waiting import eventually

_ENTRY_POINT = ROOT / "sqlalchemy_brooq/cli/supervisor/__main__.py"
_SUPERVISOR = """
import runpy, sys
runpy.run_path({entry_point!r})  # only stubs the parent packages
from sqlalchemy_brooq.cli.supervisor import monitoring, parent, process
{setup}
runpy.run_path({entry_point!r}, run_name="__main__")
"""
_WORKER_PRELUDE = """
import json, os, signal, socket, sys, time

_, fd = os.environ["BROOQ_SUPERVISOR"].split(":")
channel = socket.socket(fileno=int(fd))
lines = channel.makefile()

def record(event, pid):
    with open("events", "a") as file:
        file.write(f"{event} {pid}\\n")

def send(message_type, **fields):
    channel.sendall(json.dumps({"type": message_type, **fields}).encode() + b"\\n")

def settings(listen=None, grace=0.0):
    send("settings", listen=listen, token=None, grace=grace)
    return json.loads(lines.readline())

def ready():
    record("ready", os.getpid())
    send("ready", topics=["t"], slots=1)

def serve(healthy=True):
    for name in (message["name"] for message in map(json.loads, lines) if message["type"] == "request"):
        send("response", name=name, value={"healthy": healthy, "slots": 1, "leases": 2} if name == "health" else [])

def run(**options):
    settings(**options)
    ready()
    serve()

record("started", os.getpid())
"""

HEALTHY_WORKER = "run()"
DELAYED_WORKER = """
settings()
while not os.path.exists("open"):
    time.sleep(0.01)
ready()
serve()
"""
GRACEFUL_WORKER = """
def stop(*_):
    record("stopping", os.getpid())
    time.sleep(0.2)
    record("stopped", os.getpid())
    os._exit(0)

signal.signal(signal.SIGTERM, stop)
run()
"""
#: Runs a command in a pseudo-terminal, which is closed when the file "hang up" appears.
TERMINAL_WRAPPER = (
    sys.executable,
    "-c",
    """
import os, pty, sys, time
stderr = os.dup(2)
pid, terminal = pty.fork()
if not pid:
    os.dup2(stderr, 2)
    with open("events", "a") as file:
        print("supervisor", os.getpid(), file=file)
    os.execv(sys.argv[1], sys.argv[1:])
while not os.path.exists("hang up"):
    time.sleep(0.01)
os.close(terminal)
os.waitpid(pid, 0)
""",
)


class RunningSupervisor(RunningWorker):
    """Runs a supervisor in the background.

    Args:
        directory: The working directory.
        code: The script of the workers, which can use the functions in `_WORKER_PRELUDE`.
        processes: The number of workers.
        setup: Statements to execute in the supervisor first, for example to shorten its timeouts.
        wrapper: A command that runs the supervisor's command.
        python: The interpreter of the workers.
    """

    def __init__(
        self,
        directory: Path,
        code: str,
        processes: int = 2,
        *,
        setup: str = "",
        wrapper: tuple[str, ...] = (),
        python: str = sys.executable,
    ) -> None:
        self._directory = directory
        self.deploy(code)
        (directory / "events").touch()
        command = [python, "-I", "-S", "worker.py"]
        arguments = {"command": command, "processes": processes, "log_level": None, "log_format": None}
        script = _SUPERVISOR.format(entry_point=str(_ENTRY_POINT), setup=setup)
        super().__init__(json.dumps(arguments), cwd=directory, command=(*wrapper, sys.executable, "-c", script))

    def deploy(self, code: str) -> None:
        """Replace the script that new workers execute."""
        (self._directory / "worker.py").write_text(_WORKER_PRELUDE + textwrap.dedent(code))

    def events(self, event: str) -> list[str]:
        """Return the process IDs that have recorded *event* so far."""
        lines = (self._directory / "events").read_text().splitlines()
        return [pid for name, pid in map(str.split, lines) if name == event]

    def pids(self, event: str = "ready", count: int = 2) -> list[int]:
        """Wait until *event* has been recorded at least *count* times, and return the process IDs."""
        eventually(lambda: len(self.events(event)) >= count, message=self.err)
        return [int(pid) for pid in self.events(event)]


def all_exited(*pids: int) -> bool:
    return not any(map(is_alive, pids))
