"""Run the code blocks of a documentation page in order, in a temporary directory and database.

The language of a block decides what happens:

``python``
    Appended to the file named in its first line, such as ``# jobs.py``.
``diff``
    Applied to the file named in its first line, such as ``--- alembic.ini``. The context must match exactly once.
``shell``
    Each line is a command that must succeed, unless it ends with ``# fails``. ``brooq-worker run``,
    ``brooq-worker web``, ``uvicorn`` and ``flask run`` run in the background until the next one starts or the page
    ends. Servers use a free port, which is substituted in later commands. ``brooq-worker dev`` does the same,
    and later shell blocks use its database until they export another ``DATABASE_URL``.
``sql``
    Executed. A SELECT is repeated until its result matches.
``text``
    The expected output of the previous block. ``…`` matches anything within a line, and a line ``[…]`` matches one or
    more lines.
``output``
    Lines that the worker must eventually print.

To skip a block, put ``<!-- not run: REASON -->`` above it. Blocks inside an HTML comment do run, so a page can have
hidden setup. With the reason ``excerpt of PATH``, the block is compared with that file instead.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from signal import SIGINT
from types import TracebackType
from typing import Final, Self

import psycopg
import pytest
from sqlalchemy import URL, make_url

from tests.support.commands import COMMAND, RunningWorker, environment, invoke, render_url
from tests.support.processes import ROOT
from tests.support.psql import libpq_variables, psql_directory
from tests.support.waiting import WAIT_TIMEOUT, eventually

PROGRAMS: Final = {"alembic": "alembic", "brooq-worker": "sqlalchemy_brooq", "flask": "flask", "pytest": "pytest"}
"""Commands available in shell blocks, and their modules."""
SERVERS: Final = {"uvicorn": "127.0.0.1:8000", "flask": "127.0.0.1:5000"}
"""Web servers and their default addresses."""
ANY_PORT: Final = {"UVICORN_PORT": "0", "FLASK_RUN_PORT": "0"}
DASHBOARD: Final = "127.0.0.1:8091"
"""The default address of ``brooq-worker web``."""

RUNNABLE_LANGUAGES: Final = frozenset({"diff", "python", "shell", "sql"})
IGNORED_LANGUAGES: Final = frozenset({"ini", "json", "promql", "toml", "yaml"})

_FENCE: Final = re.compile(r"^(?P<ticks>```+)(?P<language>[^\n]*)\n(?P<text>.*?)^(?P=ticks)$", re.MULTILINE | re.DOTALL)
_HEADING: Final = re.compile(r"^#+ (.+)$", re.MULTILINE)
_NOT_RUN: Final = re.compile(r"<!-- not run: .+ -->\s*\Z")
_FILE_NAME: Final = re.compile(r"# ([\w/]+\.py)\b")
_DIFF_NAME: Final = re.compile(r"--- ([\w./]+)")
_RULE: Final = re.compile(r"[-+]*")
_OMITTED_LINES: Final = "[…]"


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced block of a page."""

    location: str
    section: str
    language: str
    text: str
    is_run: bool


def blocks(page: Path) -> Iterator[Block]:
    """Yield the blocks of *page* in their order."""
    content = page.read_text()
    for match in _FENCE.finditer(content):
        line = content.count("\n", 0, match.start()) + 1
        is_run = _NOT_RUN.search(content, 0, match.start()) is None
        headings = _HEADING.findall(_FENCE.sub("", content[: match.start()]))
        yield Block(f"{page}:{line}", headings[-1] if headings else "", match["language"], match["text"], is_run)


def has_runnable_blocks(page: Path) -> bool:
    return any(block.is_run and block.language in RUNNABLE_LANGUAGES for block in blocks(page))


def creates_table(page: Path) -> bool:
    """Return whether *page* runs the migrations itself, and so needs an empty database."""
    return any(
        f"\n{command}" in page.read_text()
        for command in ("brooq-worker migrate\n", "brooq-worker migrate  ", "alembic upgrade ")
    )


def read_table(page: Path, first: str) -> list[list[str]]:
    """Return the rows of the tables of *page* whose first column is called *first*."""
    found = re.findall(rf"^\| {first} \|.*\n\|[-|]+\n((?:\|.*\n)+)", page.read_text(), re.MULTILINE)
    assert found, f"{page} has no table that begins with {first!r}"
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in "".join(found).splitlines()]


class PageRunner:
    """Runs documentation pages.

    Args:
        directory: The working directory.
        database: The database for SQL blocks and ``DATABASE_URL``.
        timeout: Seconds to wait for expected output.
        path: The ``PYTHONPATH`` of commands.
    """

    def __init__(self, directory: Path, database: URL, timeout: float = 30.0, path: Iterable[Path] = (ROOT,)) -> None:
        self._directory = directory
        self._database = self._page_database = database
        self._timeout = timeout
        self._url = render_url(database)
        self._python_path = ":".join(map(str, path))
        self._output: Callable[[], list[str]] = list
        self._worker: RunningWorker | None = None
        self._server: RunningWorker | None = None
        self._addresses: dict[str, str] = {}
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        address = self._database.set(drivername="postgresql").render_as_string(hide_password=False)
        self._connection = self._stack.enter_context(psycopg.connect(address, autocommit=True))
        return self

    def __exit__(
        self, _type: type[BaseException] | None, _error: BaseException | None, _at: TracebackType | None
    ) -> None:
        self._stack.close()

    def run(self, page: Path, section: str | None = None) -> None:
        """Run the blocks of *page* and check their output.

        With *section*, run only the blocks under that heading, including those marked "not run".
        """
        steps = {
            "diff": self._apply_diff,
            "python": self._write,
            "shell": self._command,
            "sql": self._query,
            "text": self._compare,
            "output": self._compare_worker_output,
        }
        for block in blocks(page):
            is_selected = block.is_run if section is None else block.section == section
            is_ignored = block.language in IGNORED_LANGUAGES or block.language.startswith("{")  # a Sphinx directive
            if is_selected and not is_ignored:
                assert block.language in steps, f"{block.location}: cannot run {block.language!r}"
                steps[block.language](block)
        self._stop_worker()
        self._stop_server()

    def _write(self, block: Block) -> None:
        named = _FILE_NAME.match(block.text)
        assert named, f"{block.location}: the first line doesn't name the file, as in '# jobs.py'"
        compile(block.text, block.location, "exec")
        with (self._directory / named[1]).open("a") as file:
            file.write(block.text)

    def _apply_diff(self, block: Block) -> None:
        named = _DIFF_NAME.match(block.text)
        assert named, f"{block.location}: the first line doesn't name the file, as in '--- alembic.ini'"
        lines = block.text.splitlines(keepends=True)[1:]
        old = "".join(line[1:] for line in lines if not line.startswith("+"))
        new = "".join(line[1:] for line in lines if not line.startswith("-"))
        path = self._directory / named[1]
        before = path.read_text()
        assert before.count(old) == 1, f"{block.location}: {named[1]} has these lines {before.count(old)} times"
        path.write_text(before.replace(old, new))

    def _command(self, block: Block) -> None:  # noqa: C901 - one case per kind of command
        for line in block.text.splitlines():
            words = shlex.split(line, comments=True)
            match words:
                case [] | ["export", "DATABASE_URL=$(cat", ".brooq/url)"]:
                    continue
                case ["export", given] if given.startswith("DATABASE_URL="):
                    options = make_url(given.partition("=")[2]).query  # the rest is the reader's own server
                    self._database = self._page_database.update_query_dict(options)
                    self._url = render_url(self._database)
                case ["brooq-worker", "run", *arguments] if not {"--help", "--burst"} & set(arguments):
                    self._start_worker(arguments)
                case ["brooq-worker", "dev", target] if target != "--help":
                    self._start_dev(target)
                case ["flask", "--app", _, "brooq", "run"]:
                    self._start_worker(words, command=(sys.executable, "-m"))
                case [server, *arguments] if server in SERVERS and "brooq" not in arguments:
                    self._start_server(server, arguments)
                case ["brooq-worker", "web", *arguments] if "--help" not in arguments:
                    self._start_dashboard(arguments)
                # "run", "init", "check" and "config" import the application.
                case _ if {
                    "|",
                    ">",
                    "run",
                    "init",
                    "alembic",
                    "check",
                    "config",
                    "curl",
                    "flask",
                    "psql",
                    "pytest",
                } & set(words):
                    self._set_output(self._shell(line, f"{block.location}: {line}"))
                case ["brooq-worker", *arguments]:
                    result = invoke(*arguments, url=self._database, cwd=self._directory)
                    assert result.code == 0, f"{block.location}: {line}: {result}"
                    self._set_output(result.out)
                case ["python", *arguments]:
                    self._set_output(self._run_process([sys.executable, *arguments], f"{block.location}: {line}"))
                case _:
                    raise AssertionError(f"{block.location}: cannot run {line!r}")

    def _shell(self, line: str, location: str) -> str:
        path = os.pathsep.join([str(self._programs()), psql_directory(), os.environ["PATH"]])
        for named, real in self._addresses.items():
            line = line.replace(named, real)
        command = ["bash", "-euo", "pipefail", "-c", line]
        return self._run_process(command, location, PATH=path, **libpq_variables(self._database))

    def _run_process(self, command: list[str], location: str, **variables: str) -> str:
        process = subprocess.run(
            command,
            cwd=self._directory,
            env=environment({"DATABASE_URL": self._url, "PYTHONPATH": self._python_path, **variables}),
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        assert (process.returncode != 0) == location.endswith("# fails"), (
            f"{location}: {process.stdout}{process.stderr}"
        )
        return process.stdout

    def _programs(self) -> Path:
        """Return a directory with a launcher for each of `PROGRAMS`."""
        directory = self._directory / ".programs"
        if not directory.exists():
            directory.mkdir()
            for name, module in PROGRAMS.items():
                program = directory / name
                program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m {module} "$@"\n')
                program.chmod(0o755)
        return directory

    def _start_worker(self, arguments: list[str], command: tuple[str, ...] = (*COMMAND, "run")) -> None:
        self._stop_worker()
        worker = RunningWorker(
            *arguments, command=command, cwd=self._directory, DATABASE_URL=self._url, PYTHONPATH=self._python_path
        )
        self._worker = self._stack.enter_context(worker)
        worker.announcement()

    def _start_dev(self, target: str) -> None:
        self._stop_worker()
        command = (*COMMAND, "dev", "--listen", "127.0.0.1:0")
        dev = RunningWorker(target, command=command, cwd=self._directory, PYTHONPATH=self._python_path)
        self._worker = self._stack.enter_context(dev)
        self._stack.callback(dev.end, SIGINT)  # stops its server if the page fails
        eventually(lambda: "process serves" in dev.out or dev.process.poll() is not None)
        assert dev.process.poll() is None, dev.err
        self._url = (self._directory / ".brooq/url").read_text().strip()
        self._database = make_url(self._url)

    def _start_dashboard(self, arguments: list[str]) -> None:
        self._stop_worker()
        command = (*COMMAND, "web", "--listen", "127.0.0.1:0")
        web = RunningWorker(
            *arguments, cwd=self._directory, command=command, DATABASE_URL=self._url, PYTHONPATH=self._python_path
        )
        self._worker = self._stack.enter_context(web)
        self._addresses[DASHBOARD] = web.announcement().partition("//")[2].rstrip("/")

    def _stop_worker(self) -> None:
        if self._worker is not None:
            code = self._worker.end(SIGINT)
            assert code == 0, self._worker.err
            self._worker = None

    def _start_server(self, server: str, arguments: list[str]) -> None:
        self._stop_server()
        directory = self._directory / ".server"
        directory.mkdir(exist_ok=True)
        variables = {"DATABASE_URL": self._url, "PYTHONPATH": f"{self._directory}:{self._python_path}"} | ANY_PORT
        started = RunningWorker(
            *arguments, cwd=directory, stdout=None, command=(sys.executable, "-m", server), **variables
        )
        self._server = self._stack.enter_context(started)
        running = re.compile(r"running on http://([\d.:]+)", re.IGNORECASE)
        eventually(lambda: running.search(started.err) or started.process.poll() is not None)
        found = running.search(started.err)
        assert found, started.err
        self._addresses[SERVERS[server]] = found[1]

    def _stop_server(self) -> None:
        if self._server is not None:
            self._server.end(SIGINT)
            self._server = None

    def _set_output(self, output: str) -> None:
        self._output = output.splitlines

    def _query(self, block: Block) -> None:
        if block.text.lstrip().startswith("SELECT"):
            self._output = lambda: psql_output(self._connection, block.text)
            self._output()
        else:
            result = psql_output(self._connection, block.text)
            self._output = lambda: result

    def _compare(self, block: Block) -> None:
        lines = _normalize(block.text.splitlines())
        expected = "\n".join("(?s:.+)" if line == _OMITTED_LINES else _to_regex(line) for line in lines)

        def matches() -> bool:
            return re.fullmatch(expected, "\n".join(_normalize(self._output()))) is not None

        self._await(matches, block, self._output)

    def _compare_worker_output(self, block: Block) -> None:
        worker, expected = self._worker, _patterns(block)
        assert worker is not None, f"{block.location} shows the output of a worker, and none runs"

        def worker_output() -> list[str]:
            return [*worker.out.splitlines(), *worker.err.splitlines()]

        # Match substrings: print() writes the newline separately, so two handlers can share a line.
        self._await(
            lambda: all(any(map(line.search, _normalize(worker_output()))) for line in expected), block, worker_output
        )

    def _await(self, condition: Callable[[], bool], block: Block, result: Callable[[], list[str]]) -> None:
        try:
            eventually(condition, self._timeout)
        except pytest.fail.Exception:
            text = "\n".join([f"{block.location} shows", block.text, "but the output is", *result()])
            raise pytest.fail.Exception(text, pytrace=False) from None


def run_page(page: Path, request: pytest.FixtureRequest) -> None:
    """Run *page* with the fixtures of the current test."""
    database = "empty_database_url" if creates_table(page) else "database_url"
    directory, url, installed = map(request.getfixturevalue, ("tmp_path", database, "installed"))
    with PageRunner(directory, url, path=(installed, ROOT)) as runner:
        runner.run(page)


def _patterns(block: Block) -> list[re.Pattern[str]]:
    return [re.compile(_to_regex(line)) for line in _normalize(block.text.splitlines())]


def _to_regex(line: str) -> str:
    return ".*".join(map(re.escape, line.split("…")))


def psql_output(connection: psycopg.Connection[tuple[object, ...]], statements: str) -> list[str]:
    """Execute *statements* and return what psql would print, without alignment."""
    cursor = connection.execute(statements.encode())
    lines: list[str] = []
    while True:
        result = cursor.pgresult
        assert result is not None
        if cursor.description is None:
            lines.append(cursor.statusmessage or "")
        else:
            lines.append("|".join(column.name for column in cursor.description))
            for row in range(result.ntuples):
                values = (result.get_value(row, column) for column in range(result.nfields))
                lines.append("|".join("" if value is None else value.decode() for value in values))
            lines.append("(1 row)" if result.ntuples == 1 else f"({result.ntuples} rows)")
        if not cursor.nextset():
            return lines


def _normalize(lines: Iterable[str]) -> list[str]:
    """Strip the padding and rules of tables."""
    return ["|".join(cell.strip() for cell in line.split("|")) for line in lines if not _RULE.fullmatch(line.strip())]
