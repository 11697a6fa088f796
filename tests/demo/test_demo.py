"""``brooq-worker demo``: its output, its final check and its cleanup."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy import URL, Engine, inspect, text

from sqlalchemy_brooq.demo import runner, shop
from tests.support.commands import COMMAND, environment, invoke, render_url
from tests.support.processes import is_alive
from tests.support.waiting import WAIT_TIMEOUT, eventually

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="finds processes in /proc")


def demo_schemas(engine: Engine) -> list[str]:
    return [name for name in inspect(engine).get_schema_names() if name.startswith("brooq_demo_")]


class DemoProcess:
    """The demo, running in a subprocess."""

    def __init__(self, *arguments: str, **variables: str) -> None:
        self._token = uuid4().hex
        self.stdout = self.stderr = ""
        self.process = subprocess.Popen(
            [*COMMAND, "demo", *arguments],
            env=environment({"BROOQ_TEST_TOKEN": self._token, **variables}),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def read_until(self, fragment: str) -> None:
        for line in self.process.stdout or ():
            self.stdout += line
            if fragment in line:
                return
        self.wait()
        pytest.fail(f"{fragment!r} was not printed:\n{self.stdout}{self.stderr}", pytrace=False)

    def wait(self, signum: int | None = None) -> int:
        """Return the exit code, after sending *signum* to the process group as a terminal would."""
        if signum is not None:
            os.killpg(self.process.pid, signum)
        self.stdout += "".join(self.process.stdout or ())
        self.stderr += "".join(self.process.stderr or ())
        return self.process.wait(WAIT_TIMEOUT)

    def command_lines(self) -> list[str]:
        """Return the command lines of all live processes that inherited the demo's environment."""
        commands = []
        for directory in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if self._token.encode() in (directory / "environ").read_bytes() and is_alive(int(directory.name)):
                    commands.append((directory / "cmdline").read_text())
        return commands

    def server_directory(self) -> Path:
        return Path(re.findall(r'"-k", "(.+?)"', "".join(self.command_lines()))[0])


@contextmanager
def start_demo(*arguments: str, **variables: str) -> Iterator[DemoProcess]:
    """Start the demo and wait for its first step."""
    demo = DemoProcess(*arguments, **variables)
    with demo.process:
        try:
            demo.read_until("1. Commit")
            yield demo
        finally:
            demo.process.kill()


@pytest.mark.extended
def test_complete_run() -> None:
    with start_demo(PGHOSTADDR="192.0.2.1") as demo:
        directory = demo.server_directory() if sys.platform == "linux" else None
        code = demo.wait()

    assert (code, demo.stderr) == (0, ""), demo.stdout
    assert re.search(r"inserted 2 jobs.*\n.*0 of those jobs exist", demo.stdout)
    assert re.search(r"receipt.send +done +attempt [3-9]", demo.stdout)
    assert re.search(r"(?s)kill -9 .*sale.record +done +attempt [2-9]", demo.stdout)
    assert "All checks passed" in demo.stdout
    lines = demo.stdout.splitlines()
    assert len(lines) < 40
    assert all(len(line) <= 80 and line.isascii() and line.isprintable() for line in lines)
    assert demo.command_lines() == []
    assert directory is None or not directory.exists()


@pytest.mark.extended
def test_duplicate_entry_fails_check_and_existing_jobs_are_untouched(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify = runner._Demo._verify

    def verify_with_duplicate(demo: runner._Demo) -> bool:
        with demo._sessions.begin() as session:
            session.add(shop.LedgerEntry(order_id=1, amount=1))
        return verify(demo)

    monkeypatch.setattr(runner._Demo, "_verify", verify_with_duplicate)
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO job (topic) VALUES ('receipt.send')"))

    result = invoke("demo", "--database-url", render_url(engine.url))

    assert result.code == 1
    assert re.search(r"exactly one ledger entry +50 +49  FAILED", result.out)
    assert "1 of 4 checks FAILED" in result.out
    assert demo_schemas(engine) == []
    with engine.connect() as connection:
        assert tuple(connection.execute(text("SELECT state, attempts FROM job")).one()) == ("pending", 0)


@pytest.mark.extended
@linux_only
def test_server_and_workers_exit_with_killed_demo() -> None:
    with start_demo() as demo:
        demo.read_until("2. Rollback")
        directory = demo.server_directory()
        demo.wait(signal.SIGKILL)

    eventually(lambda: not demo.command_lines(), message="processes are still running")
    assert not directory.exists()


@pytest.mark.extended
def test_unexpected_worker_exit_is_reported(empty_engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "sqlalchemy.py").write_text("input(); raise SystemExit('broken installation')")

    result = invoke("demo", "--database-url", render_url(empty_engine.url), PYTHONPATH=str(tmp_path))

    assert result.code == 1
    assert re.fullmatch(r"Error: worker . exited unexpectedly with code 1. broken installation\n", result.err)
    assert demo_schemas(empty_engine) == []


@pytest.mark.extended
@pytest.mark.parametrize("signum", [signal.SIGHUP, signal.SIGTERM], ids=lambda signum: signum.name)
def test_signal_during_setup_drops_schema(
    empty_engine: Engine, signum: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_tables = shop.create_tables

    def create_tables_after_signal(engine: Engine) -> None:
        signal.raise_signal(signum)
        create_tables(engine)

    monkeypatch.setattr(shop, "create_tables", create_tables_after_signal)

    result = invoke("demo", "--database-url", render_url(empty_engine.url))

    assert (result.code, result.err) == (128 + signum, "")
    assert f"Stopped by {signum.name}" in result.out
    assert [is_alive(int(pid)) for pid in re.findall(r"pid (\d+)", result.out)] == [False, False]
    assert demo_schemas(empty_engine) == []


@pytest.mark.parametrize(
    ("url", "expected_code", "message"),
    [
        ("postgresql://u:s3cret@127.0.0.1:1/db", 1, "Connection refused"),
        ("postgresql://u:s3cret@127.0.0.1:1/db?nonsense=s3cret", 1, 'invalid connection option "nonsense"'),
        ("mysql://u:s3cret@127.0.0.1/db", 2, "mysql"),
        ("s3cret", 2, "postgresql://"),
    ],
    ids=["closed-port", "unknown-option", "wrong-dialect", "malformed"],
)
def test_invalid_url_is_reported_without_password(url: str, expected_code: int, message: str) -> None:
    result = invoke("demo", "--database-url", url)

    assert (result.code, result.out, len(result.err.splitlines())) == (expected_code, "", 1)
    assert message in result.err
    assert "s3cret" not in result.err


def test_failure_to_create_schema_is_reported(server_url: URL) -> None:
    url = server_url.update_query_dict({"options": "-c default_transaction_read_only=on"})

    result = invoke("demo", "--database-url", render_url(url))

    assert result.code == 1
    assert "cannot execute CREATE SCHEMA" in result.err


def test_missing_binaries_are_reported() -> None:
    result = invoke("demo", BROOQ_PGBIN="/missing")

    assert result.code == 1
    assert "/missing does not contain initdb" in result.err
