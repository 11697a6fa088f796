"""Error reporting for the commands: one line per problem, with secrets masked and no traceback."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Any, ClassVar, Final

import click
from sqlalchemy.exc import SQLAlchemyError

from sqlalchemy_brooq.cli.logs import discard_stdout
from sqlalchemy_brooq.db.errors import server_message
from sqlalchemy_brooq.errors import BrooqError, ConfigError
from sqlalchemy_brooq.util.credentials import mask_secrets
from sqlalchemy_brooq.util.log import escape_line
from sqlalchemy_brooq.util.version import install_command

EXIT_FAILURE: Final = 1
EXIT_USAGE: Final = 2


class CommandError(click.ClickException):
    """The command failed. Each of *problems* is printed on its own line, followed by *example* as it is."""

    exit_code: ClassVar[int] = EXIT_FAILURE

    def __init__(self, *problems: str, example: str | None = None) -> None:
        super().__init__("; ".join(problems))
        self.problems = tuple(map(adapt_commands, problems))
        self.example = example

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the problems to stderr."""
        for problem in self.problems:
            line = escape_line(mask_secrets(" ".join(problem.split())))
            click.echo(f"Error: {line}", file=file, err=file is None)
        if self.example:
            click.echo(f"\n{self.example}", file=file, err=file is None)


class UsageError(CommandError):
    """The arguments or settings are invalid."""

    exit_code: ClassVar[int] = EXIT_USAGE


class ApplicationError(UsageError):
    """The application raised an exception while it was loading."""


@contextmanager
def translate_errors() -> Iterator[None]:
    """Convert library and database exceptions to `CommandError` or `UsageError`."""
    try:
        yield
    except ConfigError as error:
        raise UsageError(*error.problems) from None
    except BrooqError as error:
        raise CommandError(str(error)) from None
    except SQLAlchemyError as error:
        # SQLAlchemy's own message includes the statement and its parameters.
        message = server_message(error) or getattr(error, "orig", None) or error
        raise CommandError(f"database error: {message}") from None
    except UnicodeError as error:
        # psycopg does not wrap errors from encoding the host name. Before Python 3.13, they don't name their codec.
        is_host = getattr(error, "encoding", "idna") == "idna"
        problem = "invalid host name in the database URL" if is_host else "encoding error"
        raise CommandError(f"{problem}: {error}") from None
    except ImportError as error:
        raise CommandError(f"cannot import the driver ({first_line(error)}): pip install 'psycopg[binary]'") from None
    except OSError as error:
        if error.errno != errno.ENOSPC:  # click handles a broken pipe
            raise
        discard_stdout()
        raise CommandError(os.strerror(errno.ENOSPC)) from None


@contextmanager
def requires_extra(name: str) -> Iterator[None]:
    """Convert an ``ImportError`` to a `CommandError` that says how to install the extra *name*."""
    try:
        yield
    except ImportError as error:
        reason = first_line(error.__cause__ or error)
        raise CommandError(f"missing dependency of the {name} extra ({reason}): {install_command(name)}") from None


def is_under_flask() -> bool:
    """Return whether the current command was started as ``flask brooq``."""
    context = click.get_current_context(silent=True)
    return context is not None and context.find_root().info_name == "flask brooq"


def adapt_commands(advice: str) -> str:
    """Under ``flask brooq``, replace the commands that *advice* suggests with their Flask equivalents.

    For example, ``alembic upgrade head`` becomes ``flask db upgrade``.
    """
    if not is_under_flask():
        return advice
    return advice.replace("`brooq-worker ", "`flask brooq ").replace("`alembic upgrade head`", "`flask db upgrade`")


def first_line(error: BaseException) -> str:
    """Return the first line of the message of *error*."""
    return str(error).strip().partition("\n")[0]
