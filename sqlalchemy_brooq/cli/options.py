"""The database options of the commands that read and change jobs, and the connections for them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any, Final, TypeVar
from uuid import UUID

import click
from sqlalchemy import URL, Engine, create_engine, event

from sqlalchemy_brooq import config as environment
from sqlalchemy_brooq.cli.errors import UsageError, translate_errors
from sqlalchemy_brooq.config import SETTINGS, Config
from sqlalchemy_brooq.db.connection import CONNECT_TIMEOUT, Transactions, configure_session, short_transaction
from sqlalchemy_brooq.db.schema import check_schema
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import parse_duration

# Reads the settings of the commands from options, the environment and a ``.env`` file, in this order of precedence.
#
# This includes the database URL. The meaning and the limits of each setting are in `config`.


Function = TypeVar("Function", bound=Callable[..., Any])

URL_VARIABLE: Final = "DATABASE_URL"
URL_FILE: Final = "DATABASE_URL_FILE"
DRIVER: Final = "postgresql+psycopg"
NO_TEXT: Final = frozenset({"autocommit", "context", "cursor_factory", "row_factory"})
"""Arguments of ``psycopg.connect()`` that are no options of a URL: psycopg would take the text as it is."""

_URL_OPTION: Final = "--database-url"
_LONGEST_FILE: Final = 1 << 16
"""The maximum size in bytes of a file with settings. The path may be that of an endless device."""


def load_dotenv(directory: Path) -> dict[str, Path]:
    """Set the variables of the first ``.env`` file in *folder* or above it, as Flask does.

    Variables that are already set stay as they are, except that this library's variables count as unset if they are
    empty. A secret that the environment has in a file is set as well.

    Returns:
        The names of the variables that were set, each with the path of the file.
    """
    path = next((file for at in _upwards(directory) if (file := at / ".env") and os.path.isfile(file)), None)  # noqa: PTH113 - pathlib's raises where a folder can't be entered
    if path is None:
        return {}
    try:
        values = _dotenv_values(path)
    except ImportError:
        click.echo(f"Note: {path} is not read: python-dotenv is not installed", err=True)
        return {}
    missing = {name: value for name, value in values.items() if value is not None and not _is_set(name)}
    for name, value in missing.items():
        try:
            os.environ[name] = value
        except (ValueError, OSError):
            raise UsageError(f"{path}: {name!r} can't be set, a variable can't hold that name or value") from None
    return dict.fromkeys(missing, path)


def database_url(option: str | None) -> URL:
    """Return the database URL for psycopg.

    Args:
        option: The value of ``--database-url``. If it is given, the environment isn't read.

    Raises:
        Refused: There is no URL, there are two, or it isn't PostgreSQL's.
    """
    from sqlalchemy_brooq import migrations  # here, since no worker needs it

    source, text = database_address(option)
    try:
        url = migrations.database_url(text)
    except ConfigError as error:
        raise UsageError(*(f"{source}: {problem}" for problem in error.problems)) from None
    if url.drivername != DRIVER:
        raise UsageError(
            f"{source}: the database URL names the driver {url.get_driver_name()!r}: "
            f"this command connects with psycopg, so write postgresql:// or {DRIVER}://"
        )
    if wrong := sorted(NO_TEXT & url.query.keys()):
        raise UsageError(f"{source}: the database URL has the option {wrong[0]!r}, which can't be text: remove it")
    if "@" in (url.host or ""):
        raise UsageError(f"{source}: the user or the password in the database URL has an '@': write it as %40")
    return url


def setting_option(flag: str, name: str, metavar: str) -> Callable[[Function], Function]:
    """Decorate a command with an option for a setting.

    The command receives the text as given. `settings_over` parses it, together with all other settings.
    """
    row = SETTINGS[name]
    described = f"{row.help} [{row.variable}; default: {row.default_text}]"
    return click.option(flag, name, metavar=metavar, default=None, help=described)


def settings_over(config: Config, options: Mapping[str, str | None], flags: Mapping[str, str]) -> dict[str, Any]:
    """Return the settings that override those of *config*: the options, and the variables of the environment.

    Args:
        config: The settings that the program gave its queue.
        options: Name of a setting -> the text of its option.
        flags: Name of a setting -> the name of its option, for messages.

    Raises:
        Refused: Some settings are invalid. The messages name all of them by their options or variables.
    """
    texts = {name: text for name, text in options.items() if text is not None and text.strip()}
    environ = {**os.environ, **{SETTINGS[name].variable: text for name, text in texts.items()}}
    given = environment.origins(environ)
    # A derived value is derived anew by `reconfigure`; any other is needed here, as the rules compare settings.
    kept = {
        name: value
        for name, row in SETTINGS.items()
        if name not in given and row.derived is None and (value := getattr(config, name)) != row.accept(row.default)
    }
    try:
        read = Config.from_env(environ, **kept)
    except ConfigError as error:
        labels = {SETTINGS[name].variable: flags[name] for name in texts}
        raise UsageError(*(_relabelled(problem, labels) for problem in error.problems)) from None
    return {name: getattr(read, name) for name in given}


def _upwards(directory: Path) -> tuple[Path, ...]:
    try:
        start = directory.absolute()
    except FileNotFoundError:  # the current folder was removed
        return ()
    return (start, *start.parents)


def _dotenv_values(path: Path) -> Mapping[str, str | None]:
    """Return the variables in the file *path*. Invalid lines are skipped with a warning."""
    import dotenv
    from dotenv.parser import parse_stream

    bindings = list(parse_stream(StringIO(text_of(path, str(path)))))
    for wrong in (binding for binding in bindings if binding.error):
        line = wrong.original.line
        click.echo(f"Warning: {path}, line {line}: not understood and left out, write NAME=value", err=True)
    understood = "".join(binding.original.string for binding in bindings if not binding.error)
    return dotenv.dotenv_values(stream=StringIO(understood))


def _is_set(name: str) -> bool:
    secret = name.removesuffix("_FILE")
    if secret in {URL_VARIABLE, environment.TOKEN}:
        return bool(os.environ.get(secret, "").strip()) or environment.secret_file(os.environ, secret) is not None
    return bool(os.environ.get(name, "").strip()) if name.startswith("QUEUE_") else name in os.environ


def database_address(option: str | None) -> tuple[str, str]:
    """Return the database URL, after the name of the option or variable that it comes from.

    Raises:
        Refused: There is no URL, there are two, or the file can't be read.
    """
    if option is not None and option.strip():
        return _URL_OPTION, option.strip()
    text, file = (os.environ.get(name, "").strip() for name in (URL_VARIABLE, URL_FILE))
    if text and file:
        raise UsageError(f"{URL_FILE}: {URL_VARIABLE} is set as well: keep one of the two")
    if text:
        return URL_VARIABLE, text
    credential = environment.secret_file(os.environ, URL_VARIABLE)
    if credential is None:
        raise UsageError(f"there is no database to work on: give {_URL_OPTION}, or set {URL_VARIABLE} or {URL_FILE}")
    source = URL_FILE if file else URL_VARIABLE
    label = f"{source}: {credential.name!r}"
    text = text_of(Path(credential.name), label).strip()
    if not text:
        raise UsageError(f"{label} is empty: put the address of the database into it")
    return source, text


def text_of(path: Path, label: str) -> str:
    """Return the content of a short text file.

    Raises:
        Refused: The file can't be read. The message calls it *label*.
    """
    try:
        with path.open("rb") as file:
            content = file.read(_LONGEST_FILE + 1)
        if len(content) > _LONGEST_FILE:
            raise UsageError(f"{label} is longer than {_LONGEST_FILE} bytes: that is not what belongs there")
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise UsageError(f"{label} can't be read: it is not UTF-8 text") from None
    except (OSError, ValueError) as error:  # ValueError: a NUL in the path
        reason = error.strerror if isinstance(error, OSError) else error
        raise UsageError(f"{label} can't be read: {reason}") from None


def _relabelled(problem: str, labels: Mapping[str, str]) -> str:
    label, colon, rest = problem.partition(":")
    return labels.get(label, label) + colon + rest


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
    with translate_errors(), database_engine(url, schema) as engine:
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
    event.listen(engine, "connect", configure_session, insert=True)  # before SQLAlchemy reads the version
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
