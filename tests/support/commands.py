"""Running ``brooq-worker`` as a user does: in a process of its own, in a folder with the user's program."""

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
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import entry_points
from inspect import signature
from pathlib import Path
from typing import Any, Final, Self, TextIO
from unittest.mock import patch
from urllib.error import HTTPError

from click.testing import CliRunner
from sqlalchemy import URL

from sqlalchemy_brooq.cli import main
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT, eventually

COMMAND: Final = (sys.executable, "-m", "sqlalchemy_brooq")
SECRET: Final = "S3cr%40t!%25"  # noqa: S105 - a secret to look for
UNREACHABLE_URL: Final = f"postgresql://shop:{SECRET}@127.0.0.1:1/shop"
"""Where nobody listens."""
#: Imported by every run of pytest, these take ten times as long as a test of a consumer's: it has anyio's with FastAPI.
OTHERS_PLUGINS: Final = {plugin.name for plugin in entry_points(group="pytest11")} - {"brooq", "anyio"}
ANY_PORT: Final = {"QUEUE_LISTEN_ADDRESS": "127.0.0.1:0"}


def command_after(statements: str) -> tuple[str, ...]:
    """Return the command in a process that has executed *statements* first."""
    return sys.executable, "-c", f"{statements}\nfrom sqlalchemy_brooq.cli import main; main()"


@dataclass(frozen=True)
class CommandResult:
    """What a command said, and its exit code."""

    code: int
    out: str
    err: str

    @property
    def error(self) -> str:
        """The one line that the command ended with; fails where it said anything else."""
        __tracebackhide__ = True
        lines = self.err.splitlines()
        assert len(lines) == 1, self
        assert lines[0].startswith("Error: "), self
        assert not self.out, self
        return lines[0].removeprefix("Error: ")


def environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return this process's environment without what the command or libpq would read, and with *variables*.

    Unless these say otherwise, workers take any free port, and pytest has no plugins but those of a consumer.
    """
    ours = ("QUEUE_", "DATABASE_URL", "PG")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
    given = {
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTEST_ADDOPTS": " ".join(f"-p no:{name}" for name in sorted(OTHERS_PLUGINS)),
    }
    path = {"PYTHONPATH": f"{variables.get('PYTHONPATH', ROOT)}:{ROOT / 'tests/support/site'}"}
    return {**inherited, **given, **ANY_PORT, **variables, **path}


def brooq_worker(
    *arguments: str,
    cwd: Path,
    command: tuple[str, ...] = COMMAND,
    traceback: bool = False,
    stdin: TextIO | None = None,
    **variables: str,
) -> CommandResult:
    """Run the command to its end; fail where it shows a *traceback* that wasn't asked for."""
    done = subprocess.run(
        [*command, *arguments],
        cwd=cwd,
        env=environment(variables),
        stdin=stdin,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )
    assert ("Traceback" in done.stdout + done.stderr) is traceback, done
    return CommandResult(done.returncode, done.stdout, done.stderr)


def invoke(
    *arguments: str, url: URL | None = None, stdin: str = "", cwd: Path | None = None, **variables: str
) -> CommandResult:
    """Run the command in this process, which is quick; fail where it ends with an exception that a user would see.

    A worker that starts needs a process of its own, and so does a program that changes more than its own modules.
    """
    inherited = dict.fromkeys(name for name in os.environ if name.startswith(("QUEUE_", "DATABASE_URL", "PG")))
    given = {"DATABASE_URL": render_url(url)} if url is not None else {}
    # Before click 8.2, one had to ask for it to keep stderr apart.
    apart: dict[str, Any] = {"mix_stderr": False} if "mix_stderr" in signature(CliRunner).parameters else {}
    env = {**inherited, **given, **variables}
    with contextlib.nullcontext() if cwd is None else _visited(cwd):
        # 78 is what click takes of a terminal with 80 columns.
        done = CliRunner(**apart).invoke(main, arguments, input=stdin, env=env, terminal_width=78)
    assert done.exception is None or isinstance(done.exception, SystemExit), done.exception
    return CommandResult(done.exit_code, done.stdout, done.stderr)


@contextlib.contextmanager
def _visited(directory: Path) -> Iterator[None]:
    """Be in *folder*, and forget at the end what was imported and read from there."""
    with contextlib.chdir(directory), patch.dict(os.environ), patch.object(sys, "path", [*sys.path]):
        before = set(sys.modules)
        yield
        for name in sys.modules.keys() - before:
            if Path(getattr(sys.modules[name], "__file__", None) or "/").is_relative_to(directory):
                del sys.modules[name]


class Terminal:
    """The command in a terminal of its own, with somebody who types."""

    def __init__(self, *arguments: str, cwd: Path, columns: int = 80, **variables: str) -> None:
        ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))
        self._terminal, self.text = ours, ""
        self.process = subprocess.Popen(
            [*COMMAND, *arguments],
            cwd=cwd,
            env={**environment(variables), "TERM": "xterm"},
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
        )
        os.close(theirs)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(ProcessLookupError):
            self.process.kill()
        self.process.wait()
        os.close(self._terminal)

    def shows(self, part: str) -> None:
        """Wait until it shows *part*."""
        while part not in self.text:
            assert self._read(), f"{part!r} never came: {self.text}"

    def types(self, text: str) -> None:
        """Type *text*."""
        os.write(self._terminal, text.encode())

    def ends(self) -> int:
        """Wait for the end, and return the exit code."""
        while self._read():
            pass
        assert "Traceback" not in self.text, self.text
        return self.process.wait(WAIT_TIMEOUT)

    def _read(self) -> bool:
        ready, _, _ = select.select([self._terminal], [], [], 30)
        assert ready, f"nothing more came: {self.text}"
        try:
            read = os.read(self._terminal, 1 << 16)
        except OSError:  # the other side is closed
            return False
        self.text += read.decode().replace("\r\n", "\n")
        return bool(read)


class RunningWorker:
    """``brooq-worker run`` in the background; it is killed at the end of the block if it still runs."""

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
        with suppress(ProcessLookupError):
            self.process.kill()
        self.process.wait()

    @property
    def out(self) -> str:
        return self._out.read_text()

    @property
    def err(self) -> str:
        return self._err.read_text()

    def announcement(self) -> str:
        """Wait for the line that tells that it works, and return it."""
        eventually(lambda: self._announced() or self.process.poll() is not None, 60.0, "it never started")
        assert self.process.poll() is None, self.err
        (line,) = self._announced()
        return line

    def _announced(self) -> list[str]:
        # A handler may print before, and the last line may be half there.
        whole, _, _ = self.out.rpartition("\n")
        pattern = r"(worker \S+ serves|\d+ processes serve|the dashboard is at) "
        return [line for line in whole.splitlines() if re.match(pattern, line)]

    def url(self, path: str) -> str:
        """Return the address of *path* on its service surface."""
        return self.announcement().rpartition(" ")[2].removesuffix("/healthz") + path

    def end(self, *signals: int, timeout: float = 10.0) -> int:
        """Send *signals*, wait for the end, and return the exit code."""
        for number in signals or (signal.SIGTERM,):
            self.process.send_signal(number)
        code = self.process.wait(timeout)
        assert not has_crashed(self.err + self.out), self.err
        return code


def has_crashed(output: str) -> bool:
    """Tell whether *output* has a traceback that doesn't belong to a line of the log, where those of handlers are."""
    tracebacks = re.findall(r"(.*)\n+Traceback \(", "\n" + output)
    logged = re.compile(r"\d{4}-\d\d-\d\d |During handling |The above exception |\.\.\. which led to:")
    return any(not logged.match(before) for before in tracebacks)


def free_port() -> int:
    """Return a port that nobody listens on; from below those that the system hands out to connections meanwhile."""
    while True:
        port = random.randint(20_000, 32_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def http_get(url: str) -> tuple[int, str]:
    """Return code and body of the answer of *url*."""
    try:
        with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT) as answer:  # noqa: S310 - a worker's address
            return answer.status, answer.read().decode()
    except HTTPError as error:
        return error.code, error.read().decode()


def render_url(url: URL) -> str:
    """Return *url* with its password, as one puts it into a variable."""
    return url.render_as_string(hide_password=False)


def parsed(url: URL, *arguments: str) -> Any:
    answer = invoke(*arguments, "--json", url=url)
    assert (answer.code, answer.err) == (0, "")
    assert answer.out.isascii()
    return json.loads(answer.out)
