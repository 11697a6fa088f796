"""Errors that end a command: their messages, one line for each problem, and their exit codes.

Passwords are masked in everything that is printed here.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from typing import IO, Any, ClassVar, Final

import click
from sqlalchemy.exc import SQLAlchemyError

from sqlalchemy_brooq.db.errors import server_message
from sqlalchemy_brooq.errors import BrooqError, ConfigError

EXIT_FAILURE: Final = 1
EXIT_USAGE: Final = 2

#: A password before the host of an address, also of a misspelt one without "//" or with "@" in the password.
_USERINFO: Final = re.compile(r":(//[^\s:@]*:)?\S*@")
_SHORTEST: Final = 6
"""Only secrets of at least this length are masked: replacing shorter ones would garble other words."""
_PARAMETER: Final = re.compile(r"\b((?:ssl)?password|passwd)=('[^']*'|[^\s&]+)", re.IGNORECASE)


class CommandError(click.ClickException):
    """The command failed.

    Args:
        problems: The messages, each of which is printed on a line of its own.
    """

    exit_code: ClassVar[int] = EXIT_FAILURE

    def __init__(self, *problems: str) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the problems to stderr."""
        for problem in self.problems:
            click.echo(f"Error: {mask_secrets(_in_one_line(problem))}", file=file, err=file is None)


class UsageError(CommandError):
    """The arguments or settings are wrong."""

    exit_code: ClassVar[int] = EXIT_USAGE


@contextlib.contextmanager
def translate_errors() -> Iterator[None]:
    """Convert the exceptions of the library and the database to `CommandError` and `UsageError`."""
    try:
        yield
    except ConfigError as error:
        raise UsageError(*error.problems) from None
    except BrooqError as error:
        raise CommandError(str(error)) from None
    except SQLAlchemyError as error:
        raise CommandError(f"database error: {said_by_database(error)}") from None
    except UnicodeError as error:  # psycopg looks for the host itself, and doesn't make this an error of its own
        # Before Python 3.13 the codec for host names doesn't say that it is the one.
        is_host = getattr(error, "encoding", "idna") == "idna"
        what = "the host in the database URL is not a valid name" if is_host else "a text can't be encoded"
        raise CommandError(f"{what}: {error}") from None
    except ImportError as error:
        # psycopg's own text tells that its libpq is missing, but not what to do about it in one line.
        raise CommandError(f"the driver can't be imported ({first_line(error)}): install 'psycopg[binary]'") from None


def said_by_database(error: SQLAlchemyError) -> str:
    """Return the message of the server or the driver, without the statement and the parameters that SQLAlchemy adds."""
    return server_message(error) or str(getattr(error, "orig", None) or error)


def first_line(error: BaseException) -> str:
    """Return the first line of the message of *error*, or the name of its class if it has no message."""
    lines = str(error).strip().splitlines()
    return lines[0] if lines else type(error).__name__


def mask_secrets(text: str) -> str:
    """Return *text* with all secrets replaced: passwords in URLs, and the values of ``DATABASE_URL`` and
    ``QUEUE_API_TOKEN``.
    """
    for name in ("DATABASE_URL", "QUEUE_API_TOKEN"):
        secret = os.environ.get(name, "").strip()
        if len(secret) >= _SHORTEST:
            text = text.replace(secret, f"<{name}>")
    return _PARAMETER.sub(r"\1=***", _USERINFO.sub(r":\1***@", text))


def _in_one_line(text: str) -> str:
    return " ".join(text.split())
