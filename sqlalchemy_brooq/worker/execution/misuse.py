"""The error for a handler whose transaction settings keep the worker from using the queue's tables."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from sqlalchemy import Connection

from sqlalchemy_brooq.claim import Claim, claim_state
from sqlalchemy_brooq.db.errors import (
    INSUFFICIENT_PRIVILEGE,
    READ_ONLY_TRANSACTION,
    UNDEFINED_TABLE,
    is_from_function,
    sqlstate,
)
from sqlalchemy_brooq.db.settings import is_known_as_direct
from sqlalchemy_brooq.errors import TransactionMisused, mark_misuse, related_exceptions

_ADVICE: Final = {
    INSUFFICIENT_PRIVILEGE: (
        "if the task changes its role, add session.flush() and session.execute(text('SET LOCAL ROLE NONE')) at its end,"
        " or SET LOCAL SESSION AUTHORIZATION DEFAULT if it changes that; otherwise grant the missing privilege"
    ),
    UNDEFINED_TABLE: (
        "if the task changes its search_path, add session.flush() and"
        " session.execute(text('SET LOCAL search_path TO DEFAULT')) at its end, or use brooq.set_schema()"
    ),
    READ_ONLY_TRANSACTION: "the task must not make it read-only; use a separate session for that",
}
"""The fix to suggest for each SQLSTATE that a handler's settings can cause in the worker's statements."""


@contextlib.contextmanager
def explain_changed_settings(claim: Claim, connection: Connection) -> Iterator[None]:
    """Raise `TransactionMisused` if the worker's statements in the block fail because of a setting such as the role.

    Every attempt would fail in the same way. Resetting the settings instead would cost each job a round trip, and
    deferred triggers would no longer run with the handler's role.

    A read-only transaction is the handler's doing only if the server is not read-only. A pooler may not report that,
    so behind one this error propagates, and the job is retried.
    """
    is_direct = is_known_as_direct(connection)
    try:
        yield
    except Exception as error:
        for cause in related_exceptions(error):
            code = sqlstate(cause) or ""
            if code == READ_ONLY_TRANSACTION and (claim_state(claim).met_read_only_server or not is_direct):
                raise
            if code in _ADVICE and not is_from_function(cause):
                message = f"the worker cannot use the queue's tables in the task's transaction: {_ADVICE[code]}"
                raise mark_misuse(TransactionMisused(message)) from error
        raise
