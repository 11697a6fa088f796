"""Create and drop test databases, and inspect their locks."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from secrets import token_hex
from typing import Any

import psycopg
import pytest
from psycopg import sql
from sqlalchemy import URL, Engine, text

IN_CURRENT_DATABASE = "pid IN (SELECT pid FROM pg_stat_activity WHERE datname = current_database())"
"""Restricts a server-wide view such as ``pg_locks`` to the test's database."""

Admin = psycopg.Connection[dict[str, Any]]


def has_lock_waiter(engine: Engine) -> bool:
    """Return whether a transaction is waiting for a lock in the database of *engine*."""
    with engine.connect() as connection:
        return bool(
            connection.scalar(text(f"SELECT count(*) FROM pg_locks WHERE NOT granted AND {IN_CURRENT_DATABASE}"))
        )


@contextmanager
def fresh_database(admin: Admin, server_url: URL, template: str) -> Iterator[URL]:
    """Clone *template* and drop the clone afterwards; fail if a connection to it is left open."""
    name = f"brooq_test_{token_hex(6)}"
    clone(admin, template, name)
    try:
        yield server_url.set(database=name)
        _await_no_connection(admin, name)
    finally:
        admin.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


def clone(admin: Admin, template: str, name: str) -> None:
    """Create the database *name* from *template* by copying files, which is twice as fast as going through the WAL."""
    has_strategy = admin.info.server_version >= 15_00_00  # older servers always copy files
    strategy = sql.SQL("STRATEGY file_copy" if has_strategy else "")
    names = sql.Identifier(name), sql.Identifier(template)
    admin.execute(sql.SQL("CREATE DATABASE {} TEMPLATE {} {}").format(*names, strategy))


def _await_no_connection(admin: Admin, database: str) -> None:
    """Wait until the server has noticed that all clients have disconnected."""
    left = (
        "SELECT application_name, state, left(query, 200) AS query FROM pg_stat_activity"
        " WHERE datname = %s AND backend_type = 'client backend'"
    )
    deadline = time.monotonic() + 5.0
    while rows := admin.execute(left, [database]).fetchall():
        if time.monotonic() > deadline:
            pytest.fail(f"the test left {len(rows)} connections to its database open: {rows}", pytrace=False)
        time.sleep(0.01)
