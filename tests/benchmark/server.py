"""The benchmark's PostgreSQL server, and a fresh database for each measurement."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from secrets import token_hex
from typing import Any, Final, Self

import psycopg
from psycopg import sql
from sqlalchemy import URL, make_url

from sqlalchemy_brooq.db.embedded import EmbeddedPostgres
from tests.benchmark.contestants import Contestant, JobKind

SERVER_SETTINGS: Final = {
    "shared_buffers": "1GB",
    "max_connections": "300",
    # Statements are only tracked in the databases that ask for it.
    "shared_preload_libraries": "pg_stat_statements",
    "pg_stat_statements.track": "none",
    "compute_query_id": "off",
}
"""Settings of the embedded server. All others keep their defaults."""
REPORTED_SETTINGS: Final = (
    "server_version",
    "shared_buffers",
    "fsync",
    "synchronous_commit",
    "full_page_writes",
    "wal_sync_method",
    "max_wal_size",
)

_STATEMENTS: Final = """
    SELECT query, calls, shared_blks_hit + shared_blks_read FROM pg_stat_statements JOIN pg_database ON oid = dbid
    WHERE datname = current_database() AND toplevel AND query NOT LIKE '%pg_stat_%'"""

Connection = psycopg.Connection[tuple[Any, ...]]


def conninfo(url: str | URL) -> str:
    return make_url(url).set(drivername="postgresql").render_as_string(hide_password=False)


class Database:
    """The database of one measurement."""

    def __init__(self, url: URL, connection: Connection) -> None:
        self.url: Final = url.render_as_string(hide_password=False)
        self.connection: Final = connection

    def execute(self, statement: str) -> None:
        self.connection.execute(statement)

    def vacuum_and_checkpoint(self) -> None:
        self.connection.execute("VACUUM ANALYZE")
        self.connection.execute("CHECKPOINT")

    def connect(self) -> Connection:
        return psycopg.connect(conninfo(self.url), autocommit=True)

    @contextmanager
    def hold_snapshot(self) -> Iterator[None]:
        """Keep a transaction open, as ``pg_dump`` does, so that no dead row can be removed."""
        with self.connect() as connection:
            connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            connection.execute("SELECT 1")
            yield

    def set(self, name: str, value: str) -> None:
        """Change a server setting for new connections."""
        database = sql.Identifier(self.connection.info.dbname)
        self.connection.execute(
            sql.SQL("ALTER DATABASE {} SET {} = {}").format(database, sql.Identifier(name), sql.Literal(value))
        )

    def has_rows(self, statement: str) -> bool:
        return self.connection.execute(statement).fetchone() is not None

    def wal_bytes(self) -> int:
        return self._scalar("SELECT pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0')")

    def session_count(self) -> int:
        return self._scalar(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
            " AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )

    def enable_statement_count(self) -> None:
        """Track the statements of new connections, if the server has ``pg_stat_statements``."""
        with suppress(psycopg.Error):
            self.connection.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
            self.set("compute_query_id", "on")
            self.set("pg_stat_statements.track", "top")

    def statement_count(self, pattern: re.Pattern[str]) -> float:
        """Return the number of matching statements sent by other clients, or NaN if the server cannot count them."""
        try:
            return sum(int(calls) for query, calls, _ in self.connection.execute(_STATEMENTS) if pattern.search(query))
        except psycopg.Error:
            return math.nan

    def buffer_count(self) -> float:
        """Return the number of buffers that those statements have read, or NaN if the server cannot count them."""
        try:
            return sum(int(buffers) for _, _, buffers in self.connection.execute(_STATEMENTS))
        except psycopg.Error:
            return math.nan

    def _scalar(self, statement: str) -> int:
        (number,) = self.connection.execute(statement).fetchone() or (0,)
        return int(number)


class Server:
    """Connects to the superuser *url*, or starts an embedded server. Drops its databases on exit."""

    def __init__(self, url: str | None) -> None:
        self._external_url = url
        self._stack = ExitStack()
        self._templates: dict[str, str] = {}
        self._prefix = f"brooq_bench_{token_hex(3)}"

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            if self._external_url is None:
                self._url = stack.enter_context(EmbeddedPostgres(settings=SERVER_SETTINGS)).url()
            else:
                self._url = make_url(self._external_url).set(drivername="postgresql+psycopg")
            self._admin = stack.enter_context(psycopg.connect(conninfo(self._url), autocommit=True))
            stack.callback(self._drop_all)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def settings(self) -> Mapping[str, str]:
        rows = {name: self._admin.execute(f"SHOW {name}").fetchone() for name in REPORTED_SETTINGS}
        return {name: str(row[0]) for name, row in rows.items() if row}

    @contextmanager
    def database(self, contestant: Contestant, jobs: Mapping[JobKind, int] | None = None) -> Iterator[Database]:
        """Create a database with the contestant's tables and *jobs*, from a template that is built once per run."""
        name = f"{self._prefix}_{token_hex(3)}"
        self._create(name, self._template(contestant, jobs or {}))
        url = self._url.set(database=name)
        try:
            with psycopg.connect(conninfo(url), autocommit=True) as connection:
                yield Database(url, connection)
        finally:
            self._drop(name)

    def _template(self, contestant: Contestant, jobs: Mapping[JobKind, int]) -> str:
        key = f"{contestant.tables} {sorted(jobs.items())}"
        if key not in self._templates:
            name = f"{self._prefix}_template_{len(self._templates)}"
            self._create(name, "template0")
            try:
                self._fill(self._url.set(database=name), contestant, jobs)
            except Exception:
                self._drop(name)
                raise
            self._templates[key] = name
        return self._templates[key]

    @staticmethod
    def _fill(url: URL, contestant: Contestant, jobs: Mapping[JobKind, int]) -> None:
        url_string = url.render_as_string(hide_password=False)
        contestant.set_up(url_string)
        if "ready" in jobs:
            contestant.fill(url_string, jobs["ready"])
        with psycopg.connect(conninfo(url), autocommit=True) as connection:
            connection.execute("VACUUM ANALYZE")

    def _create(self, name: str, template: str) -> None:
        self._admin.execute(
            sql.SQL("CREATE DATABASE {} TEMPLATE {}").format(sql.Identifier(name), sql.Identifier(template))
        )

    def _drop(self, name: str) -> None:
        self._admin.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))

    def _drop_all(self) -> None:
        for name in self._templates.values():
            self._drop(name)
