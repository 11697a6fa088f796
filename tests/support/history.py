"""A database with a million finished jobs, for query plan tests. It is built once per run and cloned for each test."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import psycopg
import pytest
from psycopg import sql
from pytest_postgresql.executors import NoopExecutor
from sqlalchemy import URL, Engine

from tests.support.databases import Admin, clone, fresh_database
from tests.support.engines import make_engine
from tests.support.postgres import conninfo, shared_database_name

HISTORY_SIZE: Final = 1_000_000
"""97% ``done``, 2% ``dead`` and 1% ``canceled``, spread evenly over the topics and days, oldest first."""
HISTORY_TOPICS: Final = tuple(f"history-{n}" for n in range(20))
HISTORY_DAYS: Final = 20

# A UUIDv7 for the job's timestamp. The column default would double the build time.
_ID: Final = (
    "(lpad(to_hex((EXTRACT(epoch FROM at) * 1000)::bigint), 12, '0')"
    " || '7' || substr(digits, 1, 3) || '8' || substr(digits, 4, 15))::uuid"
)
_INSERT_JOBS: Final = f"""
INSERT INTO job (
    id, topic, priority, payload, state, attempts, available_at, claimed_at, locked_by, locked_until,
    last_error, idempotency_key, created_at, updated_at
)
SELECT
    {_ID}, 'history-' || n % {len(HISTORY_TOPICS)}, n % 5 - 2, jsonb_build_object('n', n),
    CASE WHEN n % 50 = 0 THEN 'dead' WHEN n % 100 = 1 THEN 'canceled' ELSE 'done' END,
    1, at, at + interval '1 s', 'host:' || n % 7, at + interval '61 s',
    CASE WHEN n % 50 = 0 THEN 'ValueError: no such customer' END,
    CASE WHEN n % 10 = 3 THEN 'key-' || n END,
    at, at + interval '2 s'
FROM
    generate_series(1, {HISTORY_SIZE}) AS n,
    LATERAL (SELECT md5(n::text) AS digits) AS random,
    LATERAL (SELECT now() - interval '2 s' - interval '{HISTORY_DAYS} days'
        * ({HISTORY_SIZE} - n) / {HISTORY_SIZE} AS at) AS timestamps
"""


@pytest.fixture(scope="session")
def history_template(request: pytest.FixtureRequest, admin: Admin, server_url: URL, migrated: NoopExecutor) -> str:
    """The name of the database to clone."""
    name = shared_database_name(request.config, "history")
    with _advisory_lock(admin, name):
        if not admin.execute("SELECT FROM pg_database WHERE datname = %s", [name]).fetchall():
            unfinished = f"{name}_unfinished"
            clone(admin, migrated.template_dbname, unfinished)
            _fill(server_url.set(database=unfinished))
            names = sql.Identifier(unfinished), sql.Identifier(name)
            admin.execute(sql.SQL("ALTER DATABASE {} RENAME TO {}").format(*names))
    return name


@contextmanager
def _advisory_lock(admin: Admin, name: str) -> Iterator[None]:
    admin.execute("SELECT pg_advisory_lock(hashtext(%s))", [name])
    try:
        yield
    finally:
        admin.execute("SELECT pg_advisory_unlock(hashtext(%s))", [name])


def _fill(url: URL) -> None:
    with psycopg.connect(conninfo(url), autocommit=True) as connection:
        connection.execute(_INSERT_JOBS)
        connection.execute("VACUUM (FREEZE, ANALYZE) job")


@pytest.fixture(scope="module")
def history_of_module(admin: Admin, server_url: URL, history_template: str) -> Iterator[Engine]:
    """A clone shared by the read-only tests of a module."""
    with fresh_database(admin, server_url, template=history_template) as url:
        engine = make_engine(url)
        yield engine
        engine.dispose()


@pytest.fixture
def history_url(admin: Admin, server_url: URL, history_template: str) -> Iterator[URL]:
    """The URL of a clone for one test."""
    with fresh_database(admin, server_url, template=history_template) as url:
        yield url


@pytest.fixture
def history_engine(history_url: URL) -> Iterator[Engine]:
    """An engine on a clone for one test."""
    engine = make_engine(history_url)
    yield engine
    engine.dispose()
