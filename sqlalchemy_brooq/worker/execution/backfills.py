"""Backfills: jobs that work through a query in batches, with `Claim.next_batch`.

An attempt reads the job's cursor and one batch in its own transaction. The new cursor is written after the outcome has
passed the fence, so it commits with the handler's writes or not at all.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from sqlalchemy_brooq.claim import Claim, claim_state
from sqlalchemy_brooq.config.fields import MAX_INTEGER
from sqlalchemy_brooq.db.errors import LOCK_ERRORS, sqlstate
from sqlalchemy_brooq.db.sql.backfills import load_cursor, save_cursor
from sqlalchemy_brooq.db.sql.common import AnySelect, set_lock_timeout
from sqlalchemy_brooq.db.sql.keyset import Key, Keyset, set_merge_joins
from sqlalchemy_brooq.errors import LifecycleError, PreserveAttempt, mark_misuse
from sqlalchemy_brooq.models import require_postgresql
from sqlalchemy_brooq.models.outcomes import NEXT_BATCH, Outcome
from sqlalchemy_brooq.producer import api
from sqlalchemy_brooq.producer.notify import JobChanges
from sqlalchemy_brooq.producer.orm.session import get_state
from sqlalchemy_brooq.states import Progress
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.worker.execution.misuse import explain_changed_settings

LOAD_CURSOR: Final = load_cursor()
SAVE_CURSOR: Final = save_cursor()
SET_MERGE_JOINS: Final = set_merge_joins()
_MAX_KEY_CHECKS: Final = 10
"""How often a locking query may read the keys of a batch again, until two reads in a row return the same keys.

A limit is needed because with a condition such as ``random() < 0.1``, two reads never agree.
"""
_LOCK_TIMEOUT: Final = "500ms"
"""How long the query of a batch waits for a lock.

If another transaction already waits for the same row, PostgreSQL takes two locks, so the wait may be twice as long.
"""


class BatchCursor(NamedTuple):
    """The position of a job in its query, after the batches so far. It is stored as a JSON object."""

    key: str
    """The names of the primary key's columns, by which a later batch notices that the query has changed."""
    after: Key | None = None
    """The primary key of the last row that was read, or ``None`` before the first row."""
    rows: int = 0
    batches: int = 0
    reports_progress: bool = False
    """Whether the handler has called `Claim.progress` in any batch."""


class AttemptBatch:
    """The batch of one attempt of a transactional handler. It does nothing unless the handler asks for one.

    Args:
        claim: The attempt's claim.
        session: The handler's session.
        connection: The session's connection to the database that has the job.
    """

    def __init__(self, claim: Claim, session: Session, connection: Connection) -> None:
        self._claim = claim
        self._session = session
        self._connection = connection
        self._is_requested = False
        self._has_more = False
        self._cursor: BatchCursor | None = None

    def fetch(self, session: Any, statement: AnySelect, size: int) -> list[Any]:
        """Return up to *size* rows of *statement* after the job's cursor, for `Claim.next_batch`."""
        if self._is_requested:
            message = "next_batch() was called twice in one attempt; return instead, and the handler is called again"
            # If the first call has failed, the handler may be retrying it, and the next attempt could succeed.
            raise mark_misuse(LifecycleError(message), repeats=self._cursor is not None)
        self._is_requested = True
        if api.resolve_session("next_batch", session) is not self._session:
            raise LifecycleError(
                "next_batch() needs the session that was passed to the handler, which commits the batch"
            )
        if isinstance(size, bool) or not isinstance(size, int) or not 0 < size < MAX_INTEGER:
            message = f"size must be an integer between 1 and {MAX_INTEGER - 1}, got {short_repr(size)}"
            raise mark_misuse(ValueError(message))
        keyset = Keyset(statement)
        cursor = self._load_cursor(keyset.name)

        # One extra key shows whether another batch follows. A query with FOR UPDATE omits it, to leave its row free.
        limit = size if keyset.locks_rows else size + 1
        keys, rows = self._read(keyset, statement, cursor.after, size, limit)
        batch = keys[:size]
        # A row is missing if its primary key has changed since the keys were read. It may now belong to a later batch.
        self._has_more = len(keys) == limit or len(rows) < len(batch)
        after = batch[-1] if batch else cursor.after
        self._cursor = cursor._replace(after=after, rows=cursor.rows + len(rows), batches=cursor.batches + 1)
        return rows

    async def afetch(self, session: Any, statement: AnySelect, size: int) -> list[Any]:
        """Call `fetch` with an ``AsyncSession``, for `Claim.anext_batch`."""
        return await api.run_sync("anext_batch", session, lambda target: self.fetch(target, statement, size))

    def finish(self, outcome: Outcome) -> Outcome:
        """Return the attempt's outcome after the handler has returned: `NEXT_BATCH` if rows remain, else *outcome*."""
        if self._cursor is None:
            return outcome
        state = claim_state(self._claim)
        if state.chained or state.callbacks:
            raise LifecycleError(
                "chain() and on_success() cannot be used with next_batch(); use session.add() in each batch,"
                " and a job with depends_on for the end"
            )
        if state.progress:
            self._cursor = self._cursor._replace(reports_progress=True)
        if self._has_more:
            outcome = NEXT_BATCH
        if self._cursor.reports_progress:
            return outcome
        return replace(outcome, progress=Progress(self._cursor.rows, None, None))

    def save(self) -> None:
        """Write the cursor, and have the commit wake a worker for the next batch. Call this after the fence."""
        if self._cursor is None:
            return
        self._connection.execute(SAVE_CURSOR, {"id": self._claim.id, "json": json.dumps(self._cursor._asdict())})
        if self._has_more:
            get_state(self._session).record(self._session, self._connection, JobChanges(topics={self._claim.topic}))

    def _read(
        self, keyset: Keyset, statement: AnySelect, after: Key | None, size: int, limit: int
    ) -> tuple[list[Key], list[Any]]:
        """Return up to *limit* keys, and the rows in the range that the first *size* keys span."""
        # One bind for all queries: a session might send a query without FOR UPDATE to a replica.
        bind = self._session.get_bind(mapper=keyset.mapper, clause=statement)
        require_postgresql(bind.dialect)
        execute = partial(self._session.execute, bind_arguments={"bind": bind})
        if self._session.autoflush:
            self._session.flush()  # before _LOCK_TIMEOUT is set, which must not apply to the handler's writes
        with _batch_settings(execute):
            keyset.check_bounds(execute)
            if after is None:  # only in the first batch, because this check may read all rows
                keyset.check_no_null_keys(execute)
            types = execute(keyset.types()).one()
            keys = _find_keys(execute, keyset, after, types, limit)
            # If a row's key changes while FOR UPDATE waits for it, PostgreSQL returns the new key at the old position,
            # out of order. If a second read returns the same keys, the first had locked them all, so they are in order.
            if keyset.locks_rows:
                for _ in range(_MAX_KEY_CHECKS):
                    previous, keys = keys, _find_keys(execute, keyset, after, types, limit)
                    if keys == previous:
                        break
            rows: list[Any] = []
            if batch := keys[:size]:
                query = keyset.between(batch[0], batch[-1], types)
                rows = keyset.read_rows(execute(query))
        return keys, rows

    def _load_cursor(self, key: str) -> BatchCursor:
        with explain_changed_settings(self._claim, self._connection):
            stored = self._connection.scalar(LOAD_CURSOR, {"job_id": self._claim.id})
        cursor = BatchCursor(key) if stored is None else BatchCursor(**json.loads(stored))
        if cursor.key != key:
            raise LifecycleError(
                f"the job's earlier batches were over {cursor.key}, but the statement of next_batch() is over {key};"
                " restore the statement and replay the job, or enqueue a new job to start over"
            )
        return cursor


@contextmanager
def _batch_settings(execute: Callable[..., Any]) -> Iterator[None]:
    """Turn off merge joins and limit lock waits in the block, which reads a batch. A lock timeout retries the batch.

    The previous settings are restored at the end of the block or, after an error, by the attempt's rollback.
    """
    merge_joins = execute(SET_MERGE_JOINS, {"enabled": "off"}).scalar()
    lock_timeout = execute(set_lock_timeout(), {"limit": _LOCK_TIMEOUT}).scalar()
    try:
        yield
    except Exception as error:
        if sqlstate(error) not in LOCK_ERRORS:
            raise
        # If the batch kept waiting, the application would have to wait for the rows that the batch has already locked.
        raise PreserveAttempt("the batch needs a row or table that another transaction has locked") from error
    execute(set_lock_timeout(), {"limit": lock_timeout})
    execute(SET_MERGE_JOINS, {"enabled": merge_joins})


def _find_keys(
    execute: Callable[..., Any], keyset: Keyset, after: Key | None, types: Sequence[str], limit: int
) -> list[Key]:
    keys: list[Key] = []
    for query in keyset.keys_after(after, types):
        keys += keyset.read_keys(execute(query.limit(limit - len(keys))))
        if len(keys) == limit:
            break
    return keys
