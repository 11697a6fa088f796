"""The database options of the commands that read and change jobs, and the connections for them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar
from uuid import UUID

import click
from sqlalchemy import Engine, create_engine, event

from sqlalchemy_brooq.admin.jobs import Transactions
from sqlalchemy_brooq.cli.errors import explained
from sqlalchemy_brooq.cli.settings import database_url, load_dotenv
from sqlalchemy_brooq.db.connection import CONNECT_TIMEOUT, make_readable, short_transaction
from sqlalchemy_brooq.db.schema import check_schema
from sqlalchemy_brooq.util.durations import parse_duration, short_repr

Function = TypeVar("Function", bound=Callable[..., Any])

APPLICATION: Final = "brooq-worker"
"""The ``application_name`` of these connections."""


def database_options(function: Function) -> Function:
    """Decorate a command with ``--database-url`` and ``--schema``."""
    for option in (_SCHEMA, _URL):
        function = option(function)
    return function


_URL: Final = click.option(
    "--database-url",
    metavar="URL",
    help="The database, such as postgresql://user@host:5432/name. Other users of this machine can read options, so put"
    " a password into the environment instead. [DATABASE_URL, or a file: DATABASE_URL_FILE]",
)
_SCHEMA: Final = click.option(
    "--schema",
    metavar="NAME",
    help="The schema of the table; by default the search_path decides.",
)


@contextlib.contextmanager
def jobs_database(url: str | None, schema: str | None) -> Iterator[Transactions]:
    """Check that the table exists, and yield a function that begins short transactions.

    Errors of the library and the database within the ``with`` block end the command with a message.

    Args:
        url: The value of ``--database-url``.
        schema: The value of ``--schema``.
    """
    with explained(), database_engine(url, schema) as engine:
        transactions = partial(short_transaction, engine)
        with transactions() as connection:
            check_schema(connection)
        yield transactions


@contextlib.contextmanager
def database_engine(url: str | None, schema: str | None, *, connections: int = 2) -> Iterator[Engine]:
    """Yield an engine for the database that the options or the environment name.

    Args:
        url: The value of ``--database-url``.
        schema: The value of ``--schema``.
        connections: The engine opens no more connections than this.
    """
    load_dotenv(Path())
    address = database_url(url)
    defaults = {"connect_timeout": str(CONNECT_TIMEOUT), "application_name": APPLICATION}
    given = {name: value for name, value in defaults.items() if name not in address.query}
    # Nothing of the session's state is used, so that a pooler in transaction mode may stand in between.
    arguments = {**given, "prepare_threshold": None}
    engine = create_engine(address, connect_args=arguments, pool_size=connections, max_overflow=0)
    event.listen(engine, "connect", make_readable, insert=True)  # before SQLAlchemy reads the version
    try:
        yield engine.execution_options(schema_translate_map={None: schema}) if schema else engine
    finally:
        engine.dispose()


def duration(text: str) -> timedelta:
    """Convert the value of an option to a duration."""
    try:
        return parse_duration(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def parsed_id(text: str) -> UUID:
    """Convert an argument to the ID of a job. It may have spaces around it, as in the output of psql."""
    try:
        return UUID(text.strip())
    except ValueError:
        raise click.BadParameter(f"{short_repr(text)} is not the ID of a job, which is a UUID") from None


def plain_text(text: str) -> str:
    """Return the value of an option, and refuse it if it is not valid UTF-8, which the database couldn't store."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise click.BadParameter(f"{short_repr(text)} is not UTF-8 text") from None
    return text
