"""Retention: deletes old terminal jobs in batches, the oldest first.

Jobs that a foreign key or a trigger of the consumer's protects are skipped, and a warning is logged once.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, Protocol
from uuid import UUID

from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.db.connection import Transactions
from sqlalchemy_brooq.db.errors import LOCK_NOT_AVAILABLE, format_error, is_from_function, is_row_rejected, sqlstate
from sqlalchemy_brooq.db.sql import retention
from sqlalchemy_brooq.db.sql.common import set_lock_timeout
from sqlalchemy_brooq.states import TERMINAL, JobState, LogEvent
from sqlalchemy_brooq.util.log import log

BATCHES: Final = 100
"""The most batches in one round. If there is more to delete, the next round continues."""
PROGRESS: Final = 30.0
"""Seconds between log messages about the progress of a long round."""
LOCK_WAIT: Final = "100ms"
"""How long a deletion waits for a lock, for example on a row that references the job."""
WAITS: Final = 5
"""The number of such waits after which a batch ends, and the next one begins."""

Cursor = Mapping[str, object]
"""The row after which a batch begins: parameters of `statements.retention`."""


class Held(Exception):  # noqa: N818 - names what was found
    """One of the rows is protected by a foreign key or a trigger, or locked. No row of the batch was deleted."""

    def __init__(self, error: DBAPIError) -> None:
        super().__init__(format_error(error))
        diagnosis: Any = getattr(error.orig, "diag", None)
        self.constraint: str | None = getattr(diagnosis, "constraint_name", None)
        # The message of a trigger may be another one for each row.
        self.cause = self.constraint or (diagnosis.context if is_from_function(error) else str(self))
        """What protects the row, to tell it from other causes."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The result of deleting a batch."""

    topics: Sequence[str]
    """The topic of each deleted row."""
    cursor: Cursor | None
    """Where the next batch begins; ``None`` if there are no more rows."""
    held: Sequence[UUID] = ()
    """The rows that could not be deleted."""


class RetentionPort(Protocol):
    """The database operations of retention."""

    def purge(self, after: Cursor) -> Batch:
        """Delete a batch of old rows after *after*.

        Raises:
            Held: One of them can't be deleted.
        """

    def purge_one_by_one(self, after: Cursor) -> Batch:
        """Delete the rows of a batch that can be deleted."""


class RetentionStore:
    """The operations for the terminal states that are kept for the same time."""

    def __init__(self, transactions: Transactions, states: Collection[JobState], ttl: timedelta, batch: int) -> None:
        self._transactions = transactions
        self._due = {"ttl": ttl, "batch": batch}
        self._purge = retention.purge(states)
        self._candidates = retention.candidates(states)
        self._purge_one = retention.purge_one(states)

    def purge(self, after: Cursor) -> Batch:
        """Delete a batch of old rows."""
        try:
            with self._transactions() as connection:
                connection.execute(set_lock_timeout(), {"limit": LOCK_WAIT})
                rows = connection.execute(self._purge, {**self._due, **after}).all()
        except DBAPIError as error:
            if not _is_held(error):
                raise
            raise Held(error) from error
        last = max(((row.updated_at, row.id) for row in rows), default=None)
        return Batch([row.topic for row in rows], last and _behind(*last))

    def purge_one_by_one(self, after: Cursor) -> Batch:
        """Delete the rows of a batch that can be deleted."""
        topics: list[str] = []
        held: list[UUID] = []
        waits = 0
        cursor: Cursor | None = None
        with self._transactions() as connection:
            connection.execute(set_lock_timeout(), {"limit": LOCK_WAIT})
            for job_id, updated_at in connection.execute(self._candidates, {**self._due, **after}).all():
                cursor = _behind(updated_at, job_id)
                try:
                    with connection.begin_nested():
                        topics += connection.execute(self._purge_one, {**self._due, "id": job_id}).scalars()
                except DBAPIError as error:
                    if not _is_held(error):
                        raise
                    held.append(job_id)
                    waits += sqlstate(error) == LOCK_NOT_AVAILABLE
                if waits >= WAITS:
                    break
        return Batch(topics, cursor, held)


def _behind(updated_at: datetime, job_id: UUID) -> Cursor:
    return {"after_at": updated_at, "after_id": job_id}


def _is_held(error: DBAPIError) -> bool:
    return is_row_rejected(error) or sqlstate(error) == LOCK_NOT_AVAILABLE


class Retention:
    """Deletes old terminal jobs, at most `BATCHES` batches in each round.

    Args:
        ports: One for each time to live.
        deleted: Called with the topic and the number of deleted rows.
        period: Seconds between two rounds.
        clock: Returns the time in seconds; a monotonic clock.
    """

    def __init__(
        self,
        ports: Sequence[RetentionPort],
        deleted: Callable[[str, int], None],
        period: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._ports = ports
        self._deleted = deleted
        self._period = period
        self._clock = clock
        self._said_at = 0.0
        self._told: set[str] = set()

    def run_once(self) -> float:
        """Delete old jobs, and return the seconds until the next round."""
        counts: Counter[str] = Counter()
        self._said_at = self._clock()
        for port in self._ports:
            self._empty(port, counts)
        if counts:
            by_topic = ", ".join(f"{topic} {count}" for topic, count in sorted(counts.items()))
            extra = {"event": LogEvent.JOBS_DELETED.value, "count": counts.total()}
            log.info("retention: deleted %d: %s", counts.total(), by_topic, extra=extra)
        return self._period

    def _empty(self, port: RetentionPort, counts: Counter[str]) -> None:
        after: Cursor = retention.START_CURSOR
        for _ in range(BATCHES):
            try:
                batch = port.purge(after)
            except Held as reason:
                batch = port.purge_one_by_one(after)
                self._tell(reason, batch.held)
            self._count(batch.topics, counts)
            self._tell_progress(counts.total())
            if batch.cursor is None:
                return
            after = batch.cursor
        text = "retention: more than %d batches are due; the rest goes on in %g s: QUEUE_RETENTION_BATCH makes it more"
        log.warning(text, BATCHES, self._period)

    def _tell(self, reason: Held, held: Sequence[UUID]) -> None:
        """Log that rows can't be deleted, once for each cause."""
        if held and reason.cause not in self._told:
            self._told.add(reason.cause)
            extra = {"event": LogEvent.ROWS_HELD.value, "constraint": reason.constraint}
            text = "retention: rows stay that are held by others, such as %s, %d in this batch (%s); this is said once"
            log.warning(text, held[0], len(held), reason, extra=extra)

    def _tell_progress(self, total: int) -> None:
        """Log the progress of a long round every `PROGRESS` seconds."""
        if self._clock() - self._said_at >= PROGRESS:
            self._said_at = self._clock()
            extra = {"event": LogEvent.JOBS_DELETED.value, "count": total}
            log.info("retention: deleted %d so far, and goes on", total, extra=extra)

    def _count(self, topics: Sequence[str], counts: Counter[str]) -> None:
        found = Counter(topics)
        counts.update(found)
        for topic, count in found.items():
            self._deleted(topic, count)


def lifetimes(config: Config) -> dict[timedelta, frozenset[JobState]]:
    """Return the terminal states by the time after which their jobs are deleted. States that are kept forever are
    missing.
    """
    found: dict[timedelta, frozenset[JobState]] = {}
    for state in TERMINAL:
        ttl = getattr(config, f"retention_ttl_{state}")
        if ttl:
            found[ttl] = found.get(ttl, frozenset()) | {state}
    return found
