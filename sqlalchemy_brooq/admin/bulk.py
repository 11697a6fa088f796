"""Cancels and replays many jobs, in short transactions of `BATCH_SIZE` jobs each, while workers go on working.

A transaction never waits for a row that another one has locked. Such jobs are tried again later, a few times. If a
constraint or a trigger of the consumer's refuses a job, the error is raised after all others are done. Workers are
notified of each commit in the same way as by a producer.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias
from uuid import UUID

from sqlalchemy import Connection

from sqlalchemy_brooq.admin.jobs import JobQuery
from sqlalchemy_brooq.db.connection import Transactions
from sqlalchemy_brooq.db.errors import LOCK_ERRORS, is_row_rejected, isolate_rejected_rows, sqlstate
from sqlalchemy_brooq.db.sql import jobs as jobs_sql
from sqlalchemy_brooq.db.sql.common import set_lock_timeout
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.producer.notify import PendingChanges
from sqlalchemy_brooq.states import TERMINAL, TRANSITIONS, Enqueued, Event, JobState
from sqlalchemy_brooq.util.uuid7 import new_id

CANCELABLE: Final = TRANSITIONS[Event.CANCELED][0]
BATCH_SIZE: Final = 500
"""The number of jobs in one transaction."""
READ: Final = 10_000
"""The number of rows fetched from the server at a time."""
RETRY_DELAYS: Final = (0.1, 0.2, 0.4, 0.8, 1.6)
"""Seconds to wait before each new try of the jobs that others had locked."""
LOCK_LIMIT: Final = "200ms"
"""How long a replay waits for another transaction that replays the same job."""


class IdList:
    """A list of job IDs that needs only 16 bytes for each."""

    def __init__(self, ids: Iterable[UUID] = ()) -> None:
        self._bytes = bytearray()
        for one in ids:
            self.append(one)

    def __len__(self) -> int:
        return len(self._bytes) // 16

    def append(self, job_id: UUID) -> None:
        """Add an ID."""
        self._bytes += job_id.bytes

    def slices(self) -> Iterator[list[UUID]]:
        """Yield the IDs in their order, in lists of at most `BATCH_SIZE`."""
        for begin in range(0, len(self._bytes), BATCH_SIZE * 16):
            part = self._bytes[begin : begin + BATCH_SIZE * 16]
            yield [UUID(bytes=bytes(part[at : at + 16])) for at in range(0, len(part), 16)]


@dataclass(slots=True)
class Selection:
    """The jobs that matched a filter at one moment."""

    ids: IdList = field(default_factory=IdList)
    counts: dict[str, int] = field(default_factory=dict)
    """state -> number of jobs."""
    replayed: int = 0
    """How many more jobs matched, which can't be replayed because they were before."""


@dataclass(slots=True)
class BulkResult:
    """What happened to the jobs so far. The numbers are also right after an interruption."""

    changed: int = 0
    """Jobs that this call has canceled or replayed."""
    already: int = 0
    """Jobs that had ended before they could be canceled, or that had been replayed before."""
    unfit: int = 0
    """Jobs in a state in which they can't be, or were not to be, canceled or replayed."""
    held: int = 0
    """Jobs left unchanged because other transactions had them locked each time."""
    missing: list[UUID] = field(default_factory=list)
    """IDs without a job: it never existed, or was deleted."""

    @property
    def total(self) -> int:
        """The number of jobs that are finished with."""
        return self.changed + self.already + self.unfit + self.held + len(self.missing)


def select_jobs(transactions: Transactions, wanted: JobQuery, *, for_replay: bool = False) -> Selection:
    """Return the IDs of the jobs that match *wanted* now.

    Jobs that match only later are not included, so a user who confirms the number confirms exactly these jobs.

    Args:
        transactions: Returns a context manager with a connection in a transaction.
        wanted: Which jobs.
        for_replay: Leave out the jobs that were replayed before, and only count them.
    """
    found = Selection()
    statement = jobs_sql.matching(wanted.conditions(), for_replay=for_replay)
    with transactions() as connection:
        rows = connection.execution_options(yield_per=READ).execute(statement)
        for job_id, state, *is_replayed in rows:
            if any(is_replayed):
                found.replayed += 1
                continue
            found.ids.append(job_id)
            found.counts[state] = found.counts.get(state, 0) + 1
    return found


def cancel_jobs(
    transactions: Transactions,
    ids: IdList,
    *,
    counts: BulkResult,
    states: Collection[JobState] = CANCELABLE,
    progress: Callable[[], object] = lambda: None,
) -> None:
    """Cancel the given jobs, except those that are no longer in one of *states* at that moment.

    Args:
        transactions: Returns a context manager with a connection in a READ COMMITTED transaction.
        ids: The jobs, ordered by ID.
        counts: Is updated after each transaction.
        states: Only jobs in these states are canceled. A job may have been claimed or may have ended since it was
            chosen.
        progress: Called after each transaction.
    """
    statement = jobs_sql.cancel_batch(states)

    def cancel(connection: Connection, ids: list[UUID]) -> tuple[set[UUID], PendingChanges]:
        rows = connection.execute(statement, {"job_id": ids}).all()
        return {row.id for row in rows}, PendingChanges(holders={row.locked_by for row in rows if row.locked_by})

    def judge(row: Any) -> str | None:
        if row.state in TERMINAL:
            return "already"
        return None if row.state in states else "unfit"

    _Work(transactions, cancel, judge, counts, progress).run(ids)


def replay_jobs(
    transactions: Transactions,
    ids: IdList,
    *,
    counts: BulkResult,
    replays: dict[UUID, Enqueued] | None = None,
    progress: Callable[[], object] = lambda: None,
) -> None:
    """Enqueue a new job for each given job that has ended and has no replay yet, as `producer.replay` does for one.

    Args:
        transactions: As for `cancel_jobs`, like *ids*, *counts* and *progress*.
        ids: The jobs.
        counts: Is updated after each transaction.
        replays: Receives what `producer.replay` would return, by the ID of the original job.
        progress: Called after each transaction.
    """

    def replay(connection: Connection, ids: list[UUID]) -> tuple[set[UUID], PendingChanges]:
        connection.execute(set_lock_timeout(), {"limit": LOCK_LIMIT})
        originals = {new_id(): one for one in ids}
        rows = connection.execute(jobs_sql.replay_batch(), {"copy_job_id": ids, "copy_id": list(originals)}).all()
        tally = PendingChanges()
        for row in rows:
            tally.counts[row.topic, True] += 1
        made = {originals[row.id]: Enqueued(row.id, created=True) for row in rows}
        if replays is not None:
            replays.update(made)
        return set(made), tally

    def judge(row: Any) -> str | None:
        if row.state not in TERMINAL:
            return "unfit"
        if row.replay_id is None:
            return None
        if replays is not None:
            replays[row.id] = Enqueued(row.replay_id, created=False)
        return "already"

    _Work(transactions, replay, judge, counts, progress).run(ids)


Act: TypeAlias = Callable[[Connection, list[UUID]], tuple[set[UUID], PendingChanges]]
"""Changes as many of the given jobs as it can without waiting. Returns their IDs, and what to notify of."""
Judge: TypeAlias = Callable[[Any], str | None]
"""Returns the field of `BulkResult` for a job that was not changed; ``None`` if another transaction has it locked."""


@dataclass(frozen=True, slots=True)
class _Work:
    """One operation on many jobs."""

    transactions: Transactions
    act: Act
    judge: Judge
    counts: BulkResult
    progress: Callable[[], object]
    refusals: list[Exception] = field(default_factory=list)
    """The errors of the jobs that the database refuses to change."""

    def run(self, ids: IdList) -> None:
        """Process all jobs in slices. Those that are locked come last, and are tried several times.

        Raises:
            sqlalchemy.exc.DBAPIError: The database has refused one of them. The others are done.
        """
        self._all(ids)
        if self.refusals:
            raise self.refusals[0]

    def _all(self, ids: IdList) -> None:
        for pause in (0.0, *RETRY_DELAYS):
            time.sleep(pause)
            held = IdList()
            for part in ids.slices():
                for job_id in self._slice(part):
                    held.append(job_id)
                self.progress()
            ids = held
            if not ids:
                return
        self.counts.held += len(ids)
        self.progress()

    def _slice(self, ids: list[UUID]) -> list[UUID]:
        """Process a batch, skipping jobs that block or are rejected, and return the locked ones."""
        locked: list[UUID] = []
        for job_id, error in isolate_rejected_rows(
            [ids],
            lambda batch: locked.extend(self._write(batch)),
            lambda error: is_row_rejected(error) or sqlstate(error) in LOCK_ERRORS,
        ):
            if is_row_rejected(error):
                self.refusals.append(error)
            else:
                locked.append(job_id)
        return locked

    def _write(self, ids: list[UUID]) -> list[UUID]:
        """Process jobs in one transaction, and return the locked ones."""
        with self.transactions() as connection:
            done, tally = self.act(connection, ids)
            rest = [one for one in ids if one not in done]
            found = {row.id: row for row in self._fates(connection, rest)}
            notify.send(connection, tally)
        self.counts.changed += len(done)  # first: a Ctrl-C may come any time
        notify.publish(tally)
        return [one for one in rest if not self._is_settled(one, found.get(one))]

    def _fates(self, connection: Connection, ids: list[UUID]) -> Sequence[Any]:
        return connection.execute(jobs_sql.job_statuses(), {"job_id": ids}).all() if ids else ()

    def _is_settled(self, job_id: UUID, row: Any) -> bool:
        """Count a job that was not changed, and return ``True``; return ``False`` if another transaction has it
        locked.
        """
        if row is None:
            self.counts.missing.append(job_id)
            return True
        verdict = self.judge(row)
        if verdict is not None:
            setattr(self.counts, verdict, getattr(self.counts, verdict) + 1)
        return verdict is not None
