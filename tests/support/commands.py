"""Helpers that run ``brooq-worker`` in this process, in a subprocess or in a terminal."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import pty
import random
import re
import select
import signal
import socket
import struct
import subprocess
import sys
import termios
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib.metadata import entry_points
from inspect import signature
from pathlib import Path
from typing import Any, Final, Self, TextIO
from unittest.mock import Mock, patch
from urllib.error import HTTPError

from click.testing import CliRunner
from sqlalchemy import URL

from sqlalchemy_brooq.cli import main
from tests.support.processes import ROOT, kill_with_workers
from tests.support.waiting import WAIT_TIMEOUT, eventually

COMMAND: Final = (sys.executable, "-m", "sqlalchemy_brooq")
SECRET: Final = "S3cr%40t!%25"  # noqa: S105 - a secret to look for
UNREACHABLE_URL: Final = f"postgresql://shop:{SECRET}@127.0.0.1:1/shop"
#: Disabled in nested pytest runs, where importing them takes longer than the tests.
_UNUSED_PLUGINS: Final = {plugin.name for plugin in entry_points(group="pytest11")} - {"brooq", "anyio"}
ANY_PORT: Final = {"QUEUE_LISTEN_ADDRESS": "127.0.0.1:0"}


def command_after(statements: str) -> tuple[str, ...]:
    """Return a command line that executes *statements* and then ``brooq-worker``."""
    return sys.executable, "-c", f"{statements}\nfrom sqlalchemy_brooq.cli import main; main()"


@dataclass(frozen=True)
class CommandResult:
    """The exit code and output of a command."""

    code: int
    out: str
    err: str

    @property
    def error(self) -> str:
        """The error message. Fails unless it is the only output."""
        __tracebackhide__ = True
        lines = self.err.splitlines()
        assert len(lines) == 1, self
        assert lines[0].startswith("Error: "), self
        assert not self.out, self
        return lines[0].removeprefix("Error: ")


def environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a subprocess: no inherited queue or libpq settings, plus *variables*.

    Workers listen on a free port by default.
    """
    prefixes = ("QUEUE_", "DATABASE_URL", "PG")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}
    defaults = {
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTEST_ADDOPTS": " ".join(f"-p no:{name}" for name in sorted(_UNUSED_PLUGINS)),
    }
    path = {"PYTHONPATH": f"{variables.get('PYTHONPATH', ROOT)}:{ROOT / 'tests/support/site'}"}
    return {**inherited, **defaults, **ANY_PORT, **variables, **path}


def brooq_worker(
    *arguments: str,
    cwd: Path,
    command: tuple[str, ...] = COMMAND,
    traceback: bool = False,
    stdin: TextIO | None = None,
    **variables: str,
) -> CommandResult:
    """Run the command in a subprocess, and assert that it prints a traceback only if *traceback* is set."""
    result = subprocess.run(
        [*command, *arguments],
        cwd=cwd,
        env=environment(variables),
        stdin=stdin,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )
    assert ("Traceback" in result.stdout + result.stderr) is traceback, result.stdout + result.stderr
    return CommandResult(result.returncode, result.stdout, result.stderr)


def invoke(
    *arguments: str, url: URL | None = None, stdin: str = "", cwd: Path | None = None, **variables: str
) -> CommandResult:
    """Run the command in this process, which is much faster. Fails on an unhandled exception.

    Use a subprocess for a worker that starts, or for an application that changes global state.
    """
    inherited = dict.fromkeys(name for name in os.environ if name.startswith(("QUEUE_", "DATABASE_URL", "PG")))
    defaults = {"DATABASE_URL": render_url(url)} if url is not None else {}
    # Before click 8.2, stderr is mixed into stdout by default.
    runner_options: dict[str, Any] = {"mix_stderr": False} if "mix_stderr" in signature(CliRunner).parameters else {}
    env = {**inherited, **defaults, **variables}
    with contextlib.nullcontext() if cwd is None else _isolated(cwd):
        # Click uses 78 columns of an 80-column terminal.
        result = CliRunner(**runner_options).invoke(main, arguments, input=stdin, env=env, terminal_width=78)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return CommandResult(result.exit_code, result.stdout, result.stderr)


@contextlib.contextmanager
def _isolated(directory: Path) -> Iterator[None]:
    """Change to *directory*, and undo the imports, variables and process setup of a command run there."""
    with (
        contextlib.chdir(directory),
        patch.dict(os.environ),
        patch.object(sys, "path", [*sys.path]),
        patch.multiple("sqlalchemy_brooq.cli.run", gc=Mock(), log_to_stderr=Mock()),
        patch("sqlalchemy_brooq.cli.web.log_to_stderr"),
    ):
        before = set(sys.modules)
        yield
        for name in sys.modules.keys() - before:
            if Path(getattr(sys.modules[name], "__file__", None) or "/").is_relative_to(directory):
                del sys.modules[name]


class Terminal:
    """Runs the command in a pseudo-terminal."""

    def __init__(self, *arguments: str, cwd: Path, columns: int = 80, **variables: str) -> None:
        master, slave = pty.openpty()
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))
        self._terminal, self.text = master, ""
        self.process = subprocess.Popen(
            [*COMMAND, *arguments],
            cwd=cwd,
            env={**environment(variables), "TERM": "xterm"},
            stdin=slave,
            stdout=slave,
            stderr=slave,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509 - for job control
        )
        os.close(slave)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        kill_with_workers(self.process)
        os.close(self._terminal)

    def wait_for(self, part: str) -> None:
        """Wait until the output contains *part*."""
        while part not in self.text:
            assert self._read(), f"{part!r} not found in: {self.text}"

    def send(self, text: str) -> None:
        """Type *text*."""
        os.write(self._terminal, text.encode())

    def wait(self) -> int:
        """Wait for the command to exit, and return the exit code."""
        while self._read():
            pass
        assert "Traceback" not in self.text, self.text
        return self.process.wait(WAIT_TIMEOUT)

    def _read(self) -> bool:
        ready, _, _ = select.select([self._terminal], [], [], 30)
        assert ready, f"timed out after: {self.text}"
        try:
            chunk = os.read(self._terminal, 1 << 16)
        except OSError:  # the other side is closed
            return False
        self.text += chunk.decode().replace("\r\n", "\n")
        return bool(chunk)


class RunningWorker:
    """Runs ``brooq-worker run`` in the background, and kills it at the end of the ``with`` block."""

    def __init__(
        self,
        *arguments: str,
        cwd: Path,
        stdout: int | None = None,
        command: tuple[str, ...] = (*COMMAND, "run"),
        **variables: str,
    ) -> None:
        self._out, self._err = cwd / "stdout.txt", cwd / "stderr.txt"
        with self._out.open("w") as out, self._err.open("w") as err:
            self.process: subprocess.Popen[Any] = subprocess.Popen(
                [*command, *arguments],
                cwd=cwd,
                env=environment(variables),
                stdout=out if stdout is None else stdout,
                stderr=err,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        kill_with_workers(self.process)
        show_log(self._out)
        show_log(self._err)

    @property
    def out(self) -> str:
        return self._out.read_text()

    @property
    def err(self) -> str:
        return self._err.read_text()

    def announcement(self) -> str:
        """Wait for the startup banner, and return it."""
        eventually(lambda: self._announced() or self.process.poll() is not None, message="no startup banner")
        assert self.process.poll() is None, self.err
        (line,) = self._announced()
        return line

    def _announced(self) -> list[str]:
        # A handler may print first, and the last line may be incomplete.
        complete, _, _ = self.out.rpartition("\n")
        pattern = r"(worker \S+ serves|1 process serves|\d+ processes serve|the dashboard is at) "
        return [line for line in complete.splitlines() if re.match(pattern, line)]

    def url(self, path: str) -> str:
        """Return the URL of *path* on the health server."""
        return self.announcement().rpartition(" ")[2].removesuffix("/healthz") + path

    def kill(self) -> None:
        """Crash the worker: send SIGKILL to the command, and to the processes that run its jobs."""
        kill_with_workers(self.process)

    def end(self, *signals: int, timeout: float = 10.0) -> int:
        """Send *signals*, wait for the command to exit, and return the exit code."""
        for signum in signals or (signal.SIGTERM,):
            self.process.send_signal(signum)
        code = self.process.wait(timeout)
        assert not has_crashed(self.err + self.out), self.err
        return code


def show_log(path: Path) -> None:
    """Print the end of a process's log, which pytest shows if the test fails."""
    if lines := path.read_text(errors="replace").splitlines():
        print(f"--- {path}", *lines[-100:], sep="\n")  # noqa: T201


def has_crashed(output: str) -> bool:
    """Return whether *output* contains a traceback that is not part of a log record."""
    tracebacks = re.findall(r"(.*)\n+Traceback \(", "\n" + output)
    logged = re.compile(r"\d{4}-\d\d-\d\d |During handling |The above exception |\.\.\. which led to:")
    return any(not logged.match(before) for before in tracebacks)


def free_port() -> int:
    """Return an unused port below the ephemeral range, so that no outgoing connection takes it."""
    while True:
        port = random.randint(20_000, 32_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def http_get(url: str) -> tuple[int, str]:
    """Return the status code and body of a GET request."""
    try:
        with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT) as response:  # noqa: S310
            return response.status, response.read().decode()
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()


def render_url(url: URL) -> str:
    """Return *url* with its password."""
    return url.render_as_string(hide_password=False)


def invoke_json(url: URL, *arguments: str) -> Any:
    """Run the command with ``--json``, and return the parsed output."""
    result = invoke(*arguments, "--json", url=url)
    assert (result.code, result.err) == (0, "")
    assert result.out.isascii()
    return json.loads(result.out)


def run_every_feature(cwd: Path, url: URL, schema: str = "") -> None:
    """Run `tests.support.every_feature`, and assert that it succeeds."""
    command = sys.executable, "-m", "tests.support.every_feature"
    variables = environment({"DATABASE_URL": render_url(url), "SCHEMA": schema})
    result = subprocess.run(command, cwd=cwd, env=variables, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
