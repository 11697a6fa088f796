"""A real PgBouncer in transaction mode, in front of a server that logs every statement."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

import psycopg
import pytest
from sqlalchemy import URL

from sqlalchemy_brooq.db.embedded import chown_to_server_user, server_user
from tests.support.commands import free_port
from tests.support.local_postgres import LocalPostgres
from tests.support.postgres import conninfo
from tests.support.waiting import eventually

EXECUTABLE: Final = shutil.which("pgbouncer", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")
POOL_SIZE: Final = 3
"""The pool size, which is smaller than a worker's number of connections."""

needs_pgbouncer = pytest.mark.skipif(EXECUTABLE is None, reason="pgbouncer is not installed")

_SETTINGS: Final = """
[databases]
* = host={directory} port=5432 user={user}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = {sessions}
max_client_conn = 200
logfile = {home}/pgbouncer.log
admin_users = postgres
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
    sessions: int
    running: ExitStack

    def start(self, *, user: str = "postgres") -> None:
        """Start the pooler, which logs in as *user*."""
        assert EXECUTABLE is not None
        home = self.server.directory / "pooler"
        home.mkdir(exist_ok=True)
        values = {"directory": self.server.directory, "port": self.port, "sessions": self.sessions, "home": home}
        settings = _SETTINGS.format(user=user, **values)
        if _read_version(EXECUTABLE) >= (1, 21):
            # Otherwise PgBouncer may rename prepared statements, and the log would not show which driver made them.
            settings += "max_prepared_statements = 0\n"
        (home / "ini").write_text(settings)
        (log := home / "pgbouncer.log").write_text("")
        chown_to_server_user(home)
        pooler = subprocess.Popen([EXECUTABLE, str(home / "ini")], cwd=home, stderr=subprocess.DEVNULL, **server_user())
        self.running.enter_context(pooler)
        self.running.callback(pooler.send_signal, signal.SIGQUIT)
        eventually(lambda: "process up" in log.read_text(), message="the pooler didn't start")

    def switch_to_standby(self) -> None:
        """Until the next `stop`, point the pooler at a new standby of the server. The clients stay connected."""
        standby = self.running.enter_context(LocalPostgres(durable=False, standby_of=self.server))
        ini = self.server.directory / "pooler/ini"
        ini.write_text(ini.read_text().replace(f"host={self.server.directory}", f"host={standby.directory}"))
        with psycopg.connect(conninfo(self.url.set(database="pgbouncer")), autocommit=True) as console:
            for command in ("RELOAD", "RECONNECT", "WAIT_CLOSE"):
                console.execute(command)

    def stop(self) -> None:
        """Stop the pooler at once. The server keeps running."""
        self.running.close()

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


def _read_version(executable: str) -> tuple[int, int]:
    output = subprocess.check_output([executable, "--version"], text=True)
    major, minor = re.findall(r"\d+", output)[:2]
    return int(major), int(minor)


def _with_values(statement: str, values: str | None) -> str:
    matched = dict(_VALUE.findall(values or ""))
    return re.sub(r"\$\d+", lambda name: matched.get(name[0], name[0]), statement)


@contextmanager
def pgbouncer(*, sessions: int = POOL_SIZE, log_statements: bool = True) -> Iterator[PooledServer]:
    """Start a server and a pooler in front of it."""
    settings = {"log_statement": "all" if log_statements else "none", "log_line_prefix": "> ", "max_connections": "50"}
    with LocalPostgres(durable=False, settings=settings) as server, ExitStack() as running:
        pooled = PooledServer(server, free_port(), sessions, running)
        pooled.start()
        yield pooled
