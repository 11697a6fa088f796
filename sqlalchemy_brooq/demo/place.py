"""The demo's database: a local PostgreSQL, or a new schema on the user's server. Either is removed at the end."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Final

from sqlalchemy import URL, NullPool, create_engine, text
from sqlalchemy.exc import SQLAlchemyError

from sqlalchemy_brooq.db.embedded import EmbeddedPostgres
from sqlalchemy_brooq.demo import programs
from sqlalchemy_brooq.demo.interrupts import Interrupts
from sqlalchemy_brooq.demo.schema_keeper import described, drop_schema
from sqlalchemy_brooq.errors import BrooqError, ConfigError
from sqlalchemy_brooq.migrations import database_url

DRIVER: Final = "postgresql+psycopg"
CONNECT_TIMEOUT: Final = "10"
"""Seconds to wait for a server that doesn't answer. By default, libpq waits for minutes."""

LAST_WORDS: Final = 5.0
"""Seconds to wait for the end of the schema's keeper. If it takes longer, it continues alone."""


class DemoUnavailable(BrooqError, RuntimeError):  # noqa: N818 - names the caller's situation
    """The database can't be used for the demo. The message says why, in one line and without a password."""


@dataclass(frozen=True, slots=True)
class Place:
    """A database for the demo."""

    url: URL
    """A connection to this URL finds the tables without a schema name."""
    version: str
    """The version of the server."""
    schema: str | None
    """The new schema on the user's server; ``None`` for a local server."""


@contextmanager
def embedded(interrupts: Interrupts) -> Iterator[Place]:
    """Start a local PostgreSQL, and remove it at the end.

    Raises:
        PostgresUnavailable: PostgreSQL isn't installed or doesn't start.
    """
    with _libpq_left_alone(), ExitStack() as stack:
        with interrupts.deferred():
            server = stack.enter_context(EmbeddedPostgres())
        engine = create_engine(server.url(), poolclass=NullPool)
        with engine.connect() as connection:
            version = connection.scalar(text("SELECT current_setting('server_version')"))
        yield Place(server.url(), str(version), None)


@contextmanager
def own_schema(url: URL, interrupts: Interrupts) -> Iterator[Place]:
    """Create a new schema in the database of *url*, and drop it at the end.

    A separate process does both, so the schema is dropped even if this process is killed.

    Raises:
        DemoUnavailable: The database can't be reached, or the schema can't be created or dropped.
    """
    schema = f"brooq_demo_{secrets.token_hex(4)}"
    url = _with_defaults(url)
    orders = {"url": url.render_as_string(hide_password=False), "schema": schema}
    with ExitStack() as stack:
        with interrupts.deferred():
            keeper = programs.start("schema_keeper", orders)
            stack.callback(_leave, keeper)
        answer = _answer(keeper)
        if "version" not in answer:
            raise DemoUnavailable(answer.get("problem", "no schema could be made: the process for it ended"))
        stack.callback(_see_to_it, keeper, url, schema)
        yield Place(_in_schema(url, schema), answer["version"], schema)


def checked_url(value: str | URL) -> URL:
    """Return *value* as a URL for psycopg.

    Raises:
        ConfigError: It isn't one.
    """
    url = database_url(value)
    if url.drivername != DRIVER:
        problem = (
            f"the database URL names the driver {url.get_driver_name()!r}: the demo connects with psycopg, "
            f"so write postgresql:// or {DRIVER}://"
        )
        raise ConfigError([problem])
    return url


def _see_to_it(keeper: subprocess.Popen[bytes], url: URL, schema: str) -> None:
    """Let *keeper* drop the schema. If it can't, because it was killed, drop the schema here."""
    programs.let_go(keeper)
    answer = _answer(keeper)
    if answer == {}:
        return
    problem = answer.get("problem")
    if problem is None:  # the keeper was killed: it is ours to do
        try:
            drop_schema(url, schema)
        except SQLAlchemyError as error:
            problem = described(error, url)
        else:
            return
    raise DemoUnavailable(f"the schema {schema} could not be dropped ({problem}): DROP SCHEMA {schema} CASCADE")


def _answer(keeper: subprocess.Popen[bytes]) -> dict[str, str]:
    """Return the next answer of *keeper*; if it has ended without one, its last output."""
    last = b""
    for line in keeper.stdout or ():
        last = line
        if line.startswith(b"{"):
            answer: dict[str, str] = json.loads(line)
            return answer
    return {"ended": last.decode(errors="replace").strip()}


def _leave(keeper: subprocess.Popen[bytes]) -> None:
    """Let *keeper* end. It must not be killed, because it may be creating or dropping the schema."""
    programs.let_go(keeper)
    with suppress(subprocess.TimeoutExpired):
        keeper.wait(LAST_WORDS)
    if keeper.stdout is not None:
        keeper.stdout.close()


def _with_defaults(url: URL) -> URL:
    defaults = {"connect_timeout": CONNECT_TIMEOUT, "application_name": "brooq-demo"}
    return url.update_query_dict({name: value for name, value in defaults.items() if name not in url.query})


def _in_schema(url: URL, schema: str) -> URL:
    """Return *url* with the schema as the ``search_path`` of each connection.

    This has to be in the URL: other processes, and engines derived from an ``AsyncEngine``, use nothing else.
    """
    given = url.query.get("options", "")
    options = given if isinstance(given, str) else " ".join(given)
    return url.update_query_dict({"options": f"{options} -c search_path={schema}".strip()})


@contextmanager
def _libpq_left_alone() -> Iterator[None]:
    """Remove libpq's variables from the environment meanwhile. ``PGHOSTADDR``, for example, would lead to another
    server.
    """
    ours = {name: value for name, value in os.environ.items() if name.startswith("PG")}
    for name in ours:
        del os.environ[name]
    try:
        yield
    finally:
        os.environ.update(ours)
