"""The PostgreSQL server shared by a test run.

It is the server in ``BROOQ_TEST_DATABASE_URL`` (the role needs CREATEDB), or else an embedded one. Without a server,
tests fail instead of being skipped. Under pytest-xdist, the controller starts it and passes the URL to its workers.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from secrets import token_hex
from types import SimpleNamespace
from typing import Any, Final

import psycopg
import pytest
from psycopg import sql
from psycopg.rows import dict_row
from pytest_postgresql import factories
from sqlalchemy import URL, make_url
from sqlalchemy.exc import ArgumentError

from sqlalchemy_brooq.db.embedded import PostgresUnavailable
from tests.support.databases import Admin
from tests.support.local_postgres import LocalPostgres

SERVER_VARIABLE: Final = "BROOQ_TEST_DATABASE_URL"

_SERVER: Final = pytest.StashKey[LocalPostgres]()
_RUN: Final = pytest.StashKey[str]()
_SERVER_KEY: Final = "brooq_server"
_RUN_KEY: Final = "brooq_run"


def get_server_url(config: pytest.Config) -> URL:
    """Return the URL of the shared server, starting it if necessary."""
    if given := os.environ.get(SERVER_VARIABLE):
        return _validate_url(given)
    if inherited := _worker_input(config).get(_SERVER_KEY):
        return make_url(inherited)
    try:
        return _start_server(config).url()
    except PostgresUnavailable as error:
        raise _failure(f"the tests need a PostgreSQL, or its URL in {SERVER_VARIABLE}: {error}") from None


def shared_database_name(config: pytest.Config, suffix: str) -> str:
    """Return a database name that is the same in all processes of this run, and different in other runs."""
    run = _worker_input(config).get(_RUN_KEY) or config.stash.setdefault(_RUN, token_hex(3))
    return f"brooq_test_{run}_{suffix}"


def conninfo(url: URL) -> str:
    """Return *url* as a psycopg connection string."""
    return url.set(drivername="postgresql").render_as_string(hide_password=False)


def _worker_input(config: pytest.Config) -> dict[str, Any]:
    inherited: dict[str, Any] = getattr(config, "workerinput", {})
    return inherited


def _start_server(config: pytest.Config) -> LocalPostgres:
    if _SERVER not in config.stash:
        config.stash[_SERVER] = LocalPostgres(durable=False, settings={"max_connections": "200"}).start()
    return config.stash[_SERVER]


def _validate_url(given: str) -> URL:
    try:
        url = make_url(given).set(drivername="postgresql+psycopg")
        psycopg.connect(conninfo(url)).close()
    except (ArgumentError, psycopg.Error) as error:
        raise _failure(f"{SERVER_VARIABLE} is set, but names no PostgreSQL that can be reached: {error}") from None
    return url


def _failure(text: str) -> BaseException:
    return pytest.fail.Exception(text, pytrace=False)


def load_schema(host: str, port: int, user: str, dbname: str, password: str | None, **_: object) -> None:
    """Migrate the template from which the test databases are cloned."""
    from sqlalchemy_brooq.migrations import migrate

    url = URL.create("postgresql+psycopg", user, password, database=dbname, query={"host": host, "port": str(port)})
    migrate(url)


@pytest.fixture(scope="session")
def server_url(request: pytest.FixtureRequest) -> URL:
    """The shared server. Tests must not stop or reconfigure it."""
    return get_server_url(request.config)


@pytest.fixture(scope="session")
def server_address(server_url: URL) -> SimpleNamespace:
    """The shared server, in the form that pytest-postgresql expects."""
    with psycopg.connect(conninfo(server_url)) as connection:
        info = connection.info
        return SimpleNamespace(
            host=info.host,
            port=info.port,
            user=info.user,
            password=info.password or None,
            options="",
            maintenance_dbname=info.dbname,
            template_dbname=None,
        )


# The name is random because two runs may share a server.
migrated = factories.postgresql_noproc(
    depends_on="server_address", dbname=f"brooq_test_{token_hex(3)}_", load=[load_schema]
)


@pytest.fixture(scope="session")
def admin(server_url: URL) -> Iterator[Admin]:
    """A connection for creating and dropping databases."""
    with psycopg.connect(conninfo(server_url), autocommit=True, row_factory=dict_row) as connection:
        yield connection


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Pass the run's id and the server's URL to a pytest-xdist worker."""
    node.workerinput[_RUN_KEY] = node.config.stash.setdefault(_RUN, token_hex(3))
    if not os.environ.get(SERVER_VARIABLE):
        with suppress(PostgresUnavailable):  # then each worker tries, and its tests say why they fail
            node.workerinput[_SERVER_KEY] = _start_server(node.config).url().render_as_string(hide_password=False)


def pytest_unconfigure(config: pytest.Config) -> None:
    """Stop the embedded server, or drop this run's databases from an external one."""
    if server := config.stash.get(_SERVER, None):
        server.close()
    elif _RUN in config.stash and (given := os.environ.get(SERVER_VARIABLE)):
        with (
            suppress(pytest.fail.Exception),
            psycopg.connect(conninfo(_validate_url(given)), autocommit=True) as connection,
        ):
            _drop_shared(connection, shared_database_name(config, ""))


def _drop_shared(connection: psycopg.Connection[Any], prefix: str) -> None:
    for (name,) in connection.execute("SELECT datname FROM pg_database WHERE starts_with(datname, %s)", [prefix]):
        connection.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))
