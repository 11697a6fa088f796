"""What PostgreSQL said about a statement that failed: its error code (SQLSTATE) and its message.

Errors are told apart by their codes, since the messages differ by language and version.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

from sqlalchemy_brooq.states import MAX_ERROR_LENGTH

_T = TypeVar("_T")

DATA_EXCEPTION: Final = "22"
"""The class of errors about a value that its type can't hold."""
INSUFFICIENT_PRIVILEGE: Final = "42501"
DEADLOCK_DETECTED: Final = "40P01"
LOCK_NOT_AVAILABLE: Final = "55P03"
"""A lock was not free within ``lock_timeout``."""
QUERY_CANCELED: Final = "57014"
"""Also the code of a statement that took longer than ``statement_timeout``."""

OUTAGES: Final = ("08", "53", "55", "57", "58")
"""Classes of errors that may be gone later: connection, resources, locks and states, an operator, the system."""

REFUSALS: Final = ("22", "23")
"""Classes of errors about a value: data exceptions, and constraints."""

TRANSIENT: Final = (*OUTAGES, "25", "40")
"""The same, and those about transactions: a server that is read-only during a failover, and conflicts with others."""

LOCK_ERRORS: Final = frozenset({LOCK_NOT_AVAILABLE, DEADLOCK_DETECTED})
"""Another transaction was in the way; the statement may succeed when it is tried again."""


def sqlstate(error: BaseException) -> str | None:
    """Return the SQLSTATE of *error*, an exception of SQLAlchemy; ``None`` if it did not come from the server."""
    original = getattr(error, "orig", None)
    # psycopg2 calls it by another name than everybody else.
    found: str | None = getattr(original, "sqlstate", None) or getattr(original, "pgcode", None)
    return found


def is_from_function(error: BaseException) -> bool:
    """Return whether *error*, an exception of SQLAlchemy, comes from a function in the database, such as a
    consumer's trigger, and is not `TRANSIENT`.
    """
    context = getattr(getattr(getattr(error, "orig", None), "diag", None), "context", None)
    return bool(context) and not (sqlstate(error) or "").startswith(TRANSIENT)


def is_row_rejected(error: BaseException) -> bool:
    """Return whether *error*, an exception of SQLAlchemy, says that the server refuses what a statement writes into
    a row: a constraint or a trigger of the consumer's. Nothing of the statement is written then.
    """
    return (sqlstate(error) or "").startswith(REFUSALS) or is_from_function(error)


def isolate_rejected_rows(
    batches: Iterable[list[_T]],
    write: Callable[[list[_T]], object],
    is_rejected: Callable[[Exception], bool] = is_row_rejected,
) -> Iterator[tuple[_T, Exception]]:
    """Write all rows that the database accepts, and yield each of the others with its error.

    One rejected row fails a whole statement, so a rejected batch is bisected until that row is alone. Rows are written
    while the caller iterates.

    Args:
        batches: The rows to write. For a single-row statement, pass batches of one.
        write: Writes a batch atomically, in a transaction or savepoint.
        is_rejected: Returns whether an error was caused by a row. Other errors propagate.
    """
    for batch in batches:
        try:
            write(batch)
        except Exception as error:
            if not is_rejected(error):
                raise
            if middle := len(batch) // 2:
                yield from isolate_rejected_rows([batch[:middle], batch[middle:]], write, is_rejected)
            else:
                yield batch[0], error


def server_message(error: BaseException) -> str | None:
    """Return the server's primary message of *error*, an exception of SQLAlchemy or of psycopg; ``None`` if it has
    none.

    It has no values of the row, unlike the whole text of the exception.
    """
    original = getattr(error, "orig", None) or error
    primary = getattr(getattr(original, "diag", None), "message_primary", None)
    return str(primary) if primary else None


def format_error(error: BaseException) -> str:
    """Return the type and message of *error*, as ``last_error`` stores them. Never raises.

    Of a database error only the server's primary message is used, since SQLAlchemy's text and PostgreSQL's ``DETAIL``
    quote values of the row.
    """
    name = type(error).__name__
    try:
        message = _message(error)
    except BaseException as broken:  # noqa: BLE001 - __str__ is the handler's code, and may do anything
        message = f"(its __str__ raised {type(broken).__name__})"
    return sanitize_text(f"{name}: {message}" if message else name)


def _message(error: BaseException) -> str:
    """Return the message of *error*, without the values that a database error quotes."""
    if primary := server_message(error):
        return primary
    original = getattr(error, "orig", None)
    source = original if isinstance(original, BaseException) else error
    if source is not error:
        kind = type(source).__name__  # SQLAlchemy's own has the same, as a rule
        text = str(source) if kind == type(error).__name__ else f"{kind}: {source}"
        return next(iter(text.splitlines()), "")
    # SQLAlchemy's PendingRollbackError repeats the whole text of the database error before it.
    return str(error).partition(" Original exception was: ")[0]


def sanitize_text(text: str) -> str:
    """Return *text* as PostgreSQL can store it: NUL bytes and lone surrogates replaced, and cut to `MAX_ERROR_LENGTH`
    characters.
    """
    clean = text[:MAX_ERROR_LENGTH].replace("\x00", "\N{REPLACEMENT CHARACTER}")
    return clean.encode("utf-8", "replace").decode()
