"""A real PgBouncer in transaction mode, in front of a server that logs every statement."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest
from sqlalchemy import URL

from sqlalchemy_brooq.db.embedded import chown_to_server_user, server_user
from tests.support.commands import free_port
from tests.support.local_postgres import LocalPostgres
from tests.support.waiting import eventually

EXECUTABLE: Final = shutil.which("pgbouncer", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")
POOL_SIZE: Final = 3
"""The pool size, which is smaller than a worker's number of connections."""

needs_pgbouncer = pytest.mark.skipif(EXECUTABLE is None, reason="pgbouncer is not installed")

_SETTINGS: Final = """
[databases]
* = host={directory} port=5432 user=postgres
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = {sessions}
max_client_conn = 200
logfile = {home}/pgbouncer.log
ignore_startup_parameters = extra_float_digits
"""

#: A logged statement of the simple or extended protocol, with its parameters.
_LOGGED_STATEMENT: Final = re.compile(
    r"^> LOG:  (?P<protocol>statement|execute [^:]+): (?P<text>.*(?:\n\t.*)*)"
    r"(?:\n> DETAIL:  [Pp]arameters: (?P<values>.*))?$",
    re.MULTILINE,
)
_VALUE: Final = re.compile(r"(\$\d+) = ('(?:[^']|'')*'|NULL)")


@dataclass(frozen=True)
class PooledServer:
    """A server behind a pooler."""

    server: LocalPostgres
    port: int

    @property
    def url(self) -> URL:
        """The URL that connects through the pooler."""
        return URL.create("postgresql+psycopg", "postgres", host="127.0.0.1", port=self.port, database="postgres")

    @property
    def direct(self) -> URL:
        """The URL that bypasses the pooler."""
        return self.server.url()

    def statements(self, offset: int = 0) -> list[tuple[str, str]]:
        """Return (protocol, statement with inlined parameters) for each statement logged after *offset*."""
        log = self.server.log.read_text()[offset:]
        return [
            (matched["protocol"], _with_values(matched["text"], matched["values"]))
            for matched in _LOGGED_STATEMENT.finditer(log)
        ]


def _with_values(statement: str, values: str | None) -> str:
    matched = dict(_VALUE.findall(values or ""))
    return re.sub(r"\$\d+", lambda name: matched.get(name[0], name[0]), statement)


@contextmanager
def pgbouncer(*, sessions: int = POOL_SIZE, log_statements: bool = True) -> Iterator[PooledServer]:
    """Start a server and a pooler in front of it."""
    assert EXECUTABLE is not None
    settings = {"log_statement": "all" if log_statements else "none", "log_line_prefix": "> ", "max_connections": "50"}
    with LocalPostgres(durable=False, settings=settings) as server:
        port = free_port()
        home = server.directory / "pooler"
        home.mkdir()
        ini = _SETTINGS.format(directory=server.directory, port=port, sessions=sessions, home=home)
        (home / "ini").write_text(ini)
        for path in (home / "ini", home):
            chown_to_server_user(path)
        user = server_user()
        with subprocess.Popen([EXECUTABLE, str(home / "ini")], cwd=home, stderr=subprocess.DEVNULL, **user) as pooler:
            try:
                eventually(
                    lambda: "process up" in _read_if_exists(home / "pgbouncer.log"), message="the pooler didn't start"
                )
                yield PooledServer(server, port)
            finally:
                pooler.send_signal(signal.SIGQUIT)


def _read_if_exists(path: Path) -> str:
    return path.read_text() if path.exists() else ""
