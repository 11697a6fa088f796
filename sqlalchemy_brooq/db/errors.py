"""Classification and formatting of database errors, and isolation of rejected rows.

Errors are classified by SQLSTATE, because messages vary with the server's language and version.

An application's ``handle_error`` listener may replace SQLAlchemy's exceptions with the driver's or with its own. The
functions here still find the driver's error behind such an exception. Around the library's own transactions,
`standard_errors` converts it back to a ``DBAPIError``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar

from sqlalchemy import Dialect
from sqlalchemy.exc import DBAPIError, OperationalError

from sqlalchemy_brooq.errors import BrooqError
from sqlalchemy_brooq.states import MAX_ERROR_LENGTH
from sqlalchemy_brooq.util.compat import wrap_error

_T = TypeVar("_T")

DATA_EXCEPTION: Final = "22"
READ_ONLY_TRANSACTION: Final = "25006"
IN_FAILED_TRANSACTION: Final = "25P02"
DEADLOCK_DETECTED: Final = "40P01"
INSUFFICIENT_PRIVILEGE: Final = "42501"
UNDEFINED_COLUMN: Final = "42703"
UNDEFINED_TABLE: Final = "42P01"
LOCK_NOT_AVAILABLE: Final = "55P03"
"""Also raised by ``lock_timeout``."""
QUERY_CANCELED: Final = "57014"
"""Also raised by ``statement_timeout``."""
INTERNAL_ERROR: Final = "XX000"
"""Also sent by some poolers, such as Supavisor, when they have no connection to spare."""

OUTAGE_CLASSES: Final = ("08", "53", "55", "57", "58")
"""Connection exception, insufficient resources, object state, operator intervention and system error."""

_REJECTION_CLASSES: Final = ("22", "23")
"""Data exception and integrity constraint violation."""

_TRANSIENT_CLASSES: Final = (*OUTAGE_CLASSES, "25", "40")
"""Outages, invalid transaction state (such as read-only during a failover) and transaction rollback."""

LOCK_ERRORS: Final = frozenset({LOCK_NOT_AVAILABLE, DEADLOCK_DETECTED})
"""Conflicts with another transaction, after which a retry may succeed."""

_LOGIN_CLASSES: Final = ("28", "3D")
"""Invalid authorization and unknown database."""

_REFUSAL: Final = re.compile(r"\b(?:FATAL|ERROR)\w* ?: (.*)")
"""Matches the reason for which a server or a pooler has refused a connection."""
_PERMANENT_REFUSAL: Final = re.compile(
    r"authentication failed|passwor[dt]|mot de passe|senha|lösenord|パスワード"  # a server may translate its messages
    r"|does not exist|no such (user|database)|user not found"
    r"|not permitted to log in|permission denied for|pg_hba\.conf|login rejected|certificate|SSL.* required"
    r"|(configuration|startup) parameter|value for parameter|command-line argument",
    re.IGNORECASE,
)
"""Matches the reasons for a refused connection that waiting cannot fix, such as a wrong password.

Every other reason counts as temporary. Those cannot be listed, because each pooler words them differently.
"""
_CLIENT_COMPLAINT: Final = re.compile(
    "fe_sendauth|authentication method|channel binding|(SSL was|encryption) required|sslmode|certificate"
    "|private key|unknown ca|invalid (?!socket|response)|bad value|definition of service|service file|could not match"
    "|requirepeer|require_auth|is too long|must be an integer"
)
"""Matches libpq's own errors about its credentials, TLS and options."""

_CITUS_CONTEXT: Final = "while executing command on "
"""Citus appends this line, untranslated, to the context of every error from a node."""

_QUOTED_VALUES: Final = re.compile(r"\n(?:DETAIL:  |CONTEXT:  |LINE \d+: |\[SQL: |\[parameters: ).*", re.DOTALL)
"""Matches the tail of a database error's text that can quote application data, from ``DETAIL:`` or ``[SQL:`` on."""
_QUOTATION: Final = re.compile(r'["«»].*["«»]', re.DOTALL)
"""Matches the value in the message of a data exception. PostgreSQL does not escape the quotation marks inside it."""
_INVALID_INPUT: Final = re.compile(r'(invalid input (?:syntax|value) for [^"\n]{0,200}+)".*', re.DOTALL)
"""Matches "invalid input syntax for ..." and the value that it quotes, for error text without a SQLSTATE.

The name of the type is bounded, because otherwise a message that repeats the prefix would take quadratic time.
"""

ASYNCPG_ARGUMENT: Final = re.compile(r"(invalid input for query argument \$\d+).*", re.DOTALL)
"""Matches asyncpg's error for a value that it cannot encode. Both the message and its cause quote the value."""


class ConnectionClosedError(RuntimeError):
    """A stopping worker has closed its private connection before or during the call."""


@contextmanager
def standard_errors(dialect: Dialect) -> Iterator[None]:
    """Re-raise the block's database errors as ``DBAPIError``, even if a ``handle_error`` listener has replaced them."""
    try:
        yield
    except (DBAPIError, BrooqError):
        raise
    except Exception as error:
        # SQLAlchemy raises a listener's exception from the original one.
        for original in (error.__cause__, error):
            if isinstance(original, dialect.loaded_dbapi.Error):
                raise wrap_error(original, dialect) from original
        raise


def driver_error(error: BaseException) -> Any:
    """Return the driver's exception behind *error*, or else *error* itself."""
    cause = error.__cause__
    return getattr(error, "orig", None) or (cause if _driver_sqlstate(cause) else error)


def sqlstate(error: BaseException) -> str | None:
    """Return the SQLSTATE of an exception, or ``None`` if it did not come from the server."""
    return _driver_sqlstate(driver_error(error))


def is_transient(error: DBAPIError) -> bool:
    """Return whether a statement failed because of an outage or a conflict, so that a retry may succeed."""
    state = sqlstate(error)
    return isinstance(error, OperationalError) if state is None else state.startswith(_TRANSIENT_CLASSES)


def may_connect_later(error: BaseException) -> bool:
    """Return whether a failed connection attempt is worth retrying: true unless the error is known to be permanent.

    For a refused connection, libpq has no SQLSTATE, only a message.
    """
    state = sqlstate(error)
    if not isinstance(error, OperationalError):
        return state == INTERNAL_ERROR
    if state is not None:
        return not state.startswith(_LOGIN_CLASSES)
    text = re.sub(r"\"[^\"\n]*\"|'[^'\n]*'", "", str(error.orig))  # names of hosts and roles must not match
    # There is one refusal for each host, and for each try with and without TLS.
    if refusals := _REFUSAL.findall(text):
        return not all(map(_is_permanent_refusal, refusals))
    return not _CLIENT_COMPLAINT.search(text)


def _is_permanent_refusal(reason: str) -> bool:
    # After "cached error", PgBouncer quotes an earlier failure of its own login to the server. Ignore that part.
    return bool(_PERMANENT_REFUSAL.search(reason.partition("cached error")[0]))


def is_from_function(error: BaseException) -> bool:
    """Return whether *error* is a non-transient error from a database function, such as an application's trigger."""
    context = getattr(getattr(driver_error(error), "diag", None), "context", None)
    if not context or context.startswith(_CITUS_CONTEXT):
        return False
    return not (sqlstate(error) or "").startswith(_TRANSIENT_CLASSES)


def is_row_rejected(error: BaseException) -> bool:
    """Return whether a statement failed because an encoding, data type, constraint or trigger rejected a row."""
    if isinstance(error, UnicodeEncodeError):  # the driver could not encode a value for the server
        return True
    return (sqlstate(error) or "").startswith(_REJECTION_CLASSES) or is_from_function(error)


def isolate_rejected_rows(
    chunks: Iterable[list[_T]],
    write: Callable[[list[_T]], object],
    is_rejected: Callable[[Exception], bool] = is_row_rejected,
) -> Iterator[tuple[_T, Exception]]:
    """Write all rows that the database accepts, and yield each of the others with its error.

    One rejected row fails a whole statement, so a rejected chunk is bisected until that row is alone. Rows are written
    while the caller iterates.

    Args:
        chunks: The rows to write. For a single-row statement, pass chunks of one.
        write: Writes a chunk atomically, in a transaction or savepoint.
        is_rejected: Returns whether an error was caused by a row. Other errors propagate.
    """
    for chunk in chunks:
        try:
            write(chunk)
        except Exception as error:
            if not is_rejected(error):
                raise
            if middle := len(chunk) // 2:
                yield from isolate_rejected_rows([chunk[:middle], chunk[middle:]], write, is_rejected)
            else:
                yield chunk[0], error


def server_message(error: BaseException) -> str | None:
    """Return the server's primary message, if any. Unlike ``str(error)``, it does not quote the row."""
    original = getattr(error, "orig", None) or error
    primary = getattr(getattr(original, "diag", None), "message_primary", None)
    return str(primary) if primary else None


def format_error(error: BaseException) -> str:
    """Return the type and message of *error*, as stored in ``last_error``. Never raises.

    For a database error only the primary message is used, because SQLAlchemy's text and PostgreSQL's ``DETAIL`` quote
    values from the row.
    """
    name = type(error).__name__
    try:
        message = ASYNCPG_ARGUMENT.sub(r"\1", _message(error))
    except BaseException as str_error:  # noqa: BLE001 - __str__ is the handler's code, and may do anything
        message = f"(its __str__ raised {type(str_error).__name__})"
    return sanitize_text(f"{name}: {message}" if message else name)


def sanitize_text(text: str) -> str:
    """Truncate *text* to `MAX_ERROR_LENGTH`, and replace the NULs and lone surrogates that PostgreSQL cannot store."""
    clean = text[:MAX_ERROR_LENGTH].replace("\x00", "\N{REPLACEMENT CHARACTER}")
    return clean.encode("utf-8", "replace").decode()


def redact(text: str) -> str:
    """Remove the row values that a database error quotes from *text*, such as the result of ``f"failed: {error}"``.

    The text is cut off where the details, the SQL statement or the invalid value begin.
    """
    # SQLAlchemy's PendingRollbackError repeats the whole text of the database error before it.
    text = _QUOTED_VALUES.sub("", text.partition(" Original exception was: ")[0])
    return _INVALID_INPUT.sub(r'\1"..."', text)


def _message(error: BaseException) -> str:
    """Return the message of *error*, without the values that a database error quotes."""
    if primary := server_message(error):
        return _mask_value(error, primary)
    original = getattr(error, "orig", None)
    if isinstance(original, BaseException):
        kind = type(original).__name__  # usually the same as that of SQLAlchemy's wrapper
        text = str(original) if kind == type(error).__name__ else f"{kind}: {original}"
        return next(iter(_mask_value(error, text).splitlines()), "")
    return _mask_value(error, redact(str(error)))


def _mask_value(error: BaseException, message: str) -> str:
    """Replace the quoted value in the *message* of a data exception (SQLSTATE class 22) with "...".

    Other messages stay as they are, because they quote only names, such as that of a constraint.
    """
    return _QUOTATION.sub('"..."', message) if str(sqlstate(error)).startswith(DATA_EXCEPTION) else message


def _driver_sqlstate(error: object) -> str | None:
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)  # the latter in psycopg2
