"""Cancels, replays and retries many jobs in short transactions, while workers keep running.

Locked jobs are skipped and retried a few times. If an application's constraint or trigger rejects a job, the error is
raised after all other jobs are processed. Each commit notifies the workers, as a producer's does.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from typing import Any, Final, Literal, TypeAlias
from uuid import UUID

from sqlalchemy import Connection, Executable

from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobQuery, QueryTimeout
from sqlalchemy_brooq.admin.limits import find_members
from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.db.errors import LOCK_ERRORS, is_row_rejected, isolate_rejected_rows, sqlstate
from sqlalchemy_brooq.db.sql import jobs as jobs_sql
from sqlalchemy_brooq.db.sql.common import set_lock_timeout, set_statement_timeout
from sqlalchemy_brooq.db.transactions import Transactions
from sqlalchemy_brooq.models import validate_topic
from sqlalchemy_brooq.models.attribution import ANONYMOUS, Attribution
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.producer.api import pause, resume
from sqlalchemy_brooq.producer.notify import JobChanges
from sqlalchemy_brooq.producer.replays import ReplayMode, find_latest_copy, replay_many
from sqlalchemy_brooq.states import CANCELABLE, CLAIMABLE, TERMINAL, Enqueued, JobState

Action: TypeAlias = Literal["cancel", "replay", "retry"]

LIMIT_LOOKUP_TIMEOUT: Final = timedelta(seconds=1)
"""How long a pause waits to learn whether its name is a Limit's. It must work even while other tables are locked."""
CHUNK_SIZE: Final = 500
"""Jobs changed per transaction."""
FETCH_SIZE: Final = 10_000
RETRY_DELAYS: Final = (0.1, 0.2, 0.4, 0.8, 1.6)
"""Seconds before each retry of the locked jobs."""
LOCK_TIMEOUT: Final = "200ms"
"""How long a replay waits for another transaction that is replaying the same job."""


class IdList:
    """A compact list of job IDs, 16 bytes each."""

    def __init__(self, ids: Iterable[UUID] = ()) -> None:
        self._bytes = bytearray().join(job_id.bytes for job_id in ids)

    def __len__(self) -> int:
        return len(self._bytes) // 16

    def append(self, job_id: UUID) -> None:
        """Add an ID."""
        self._bytes += job_id.bytes

    def chunks(self) -> Iterator[list[UUID]]:
        """Yield the IDs in order, in lists of at most `CHUNK_SIZE`."""
        for start in range(0, len(self._bytes), CHUNK_SIZE * 16):
            chunk = bytes(self._bytes[start : start + CHUNK_SIZE * 16])
            yield [UUID(bytes=chunk[offset : offset + 16]) for offset in range(0, len(chunk), 16)]


@dataclass(slots=True)
class Selection:
    """A snapshot of the jobs that matched a query."""

    ids: IdList = field(default_factory=IdList)
    counts: dict[str, int] = field(default_factory=dict)
    """The number of jobs by state."""
    replayed: int = 0
    """Matching jobs that were left out because they already have a replay."""
    hooks: int = 0
    """How many ``on_failure`` hooks canceling the jobs would start."""


@dataclass(slots=True)
class BulkResult:
    """The running totals of a bulk action. They remain accurate if it is interrupted."""

    changed: int = 0
    already: int = 0
    """Jobs that had already finished (cancel), been replayed (replay) or become ready (retry)."""
    ineligible: int = 0
    """Jobs skipped because of their state, or that of a parent."""
    cleared: int = 0
    """Jobs that cannot be replayed because their payload was cleared."""
    duplicate: int = 0
    """Jobs that cannot be replayed yet because an unfinished job has their unique key."""
    suspended: int = 0
    """Jobs that cannot be retried because they sleep, or wait for a message or for their parents."""
    locked: int = 0
    """Jobs skipped because another transaction kept them locked."""
    missing: list[UUID] = field(default_factory=list)
    """IDs of jobs that do not exist."""
    hooks: int = 0
    """How many of the canceled jobs start an ``on_failure`` hook."""

    @property
    def total(self) -> int:
        """The number of jobs processed so far."""
        skipped = self.already + self.ineligible + self.cleared + self.duplicate + self.suspended + self.locked
        return self.changed + skipped + len(self.missing)


def select_jobs(transactions: Transactions, query: JobQuery, *, for_replay: bool = False) -> Selection:
    """Return all jobs that match *query* now, so that a user who confirms their number confirms exactly these jobs.

    If *for_replay*, jobs that already have a replay are only counted.
    """
    selection = Selection()
    statement = jobs_sql.matching(query.conditions(), for_replay=for_replay)
    with transactions() as connection:
        rows = connection.execution_options(yield_per=FETCH_SIZE).execute(statement)
        for job_id, state, is_replayed, starts_hook in rows:
            if is_replayed:
                selection.replayed += 1
            else:
                selection.ids.append(job_id)
                selection.counts[state] = selection.counts.get(state, 0) + 1
                selection.hooks += starts_hook
    return selection


def cancel_jobs(
    transactions: Transactions,
    ids: IdList,
    *,
    counts: BulkResult,
    states: Collection[JobState] = CANCELABLE,
    attribution: Attribution = ANONYMOUS,
    progress: Callable[[], object] = lambda: None,
) -> None:
    """Cancel the given jobs. For a job that has been replayed, cancel and count its latest copy instead.

    Args:
        transactions: Opens a READ COMMITTED transaction.
        ids: The jobs, sorted by ID so that concurrent actions cannot deadlock.
        counts: Updated after each transaction.
        states: Skip jobs that are no longer in one of these states.
        attribution: Stored with each job that is changed.
        progress: Called after each chunk.

    Raises:
        sqlalchemy.exc.DBAPIError: The database rejected a job. All others have been processed.
    """
    statement = jobs_sql.cancel_chunk(states)
    copies: list[UUID] = []

    def write(connection: Connection, chunk: list[UUID], changes: JobChanges) -> Mapping[UUID, bool]:
        rows = connection.execute(statement, {"job_id": chunk, **asdict(attribution)}).all()
        changes.owners.update(row.locked_by for row in rows if row.locked_by)
        return {row.id: row.starts_hook for row in rows}

    def skip(job: Any) -> bool:
        if job.replay_id is not None:
            copies.append(job.replay_id)
        elif job.state in TERMINAL:
            counts.already += 1
        elif job.state not in states:
            counts.ineligible += 1
        else:
            return False
        return True

    while ids:
        _BulkAction(transactions, write, jobs_sql.job_statuses(), skip, counts).run(ids, progress)
        for job_id in counts.missing.copy():  # retention deletes a job before its copies
            with transactions() as connection:
                if copy := find_latest_copy(connection, job_id):
                    counts.missing.remove(job_id)
                    copies.append(copy.id)
        ids = IdList(sorted(set(copies)))
        copies.clear()


def replay_jobs(
    transactions: Transactions,
    ids: IdList,
    *,
    counts: BulkResult,
    replays: dict[UUID, Enqueued] | None = None,
    mode: ReplayMode = ReplayMode.DEFAULT,
    attribution: Attribution = ANONYMOUS,
    progress: Callable[[], object] = lambda: None,
) -> None:
    """Replay each of the given jobs that is finished and has no replay yet.

    If given, *replays* receives the new or existing replay of each job, by the ID of the original. Except for *mode*,
    the other arguments and the errors are those of `cancel_jobs`.
    """

    def write(connection: Connection, chunk: list[UUID], changes: JobChanges) -> Mapping[UUID, bool]:
        connection.execute(set_lock_timeout(), {"limit": LOCK_TIMEOUT})
        copies = replay_many(connection, chunk, changes, attribution, mode)
        if replays is not None:
            replays.update((job_id, Enqueued(copy_id, created=True)) for job_id, copy_id in copies.items())
        return dict.fromkeys(copies.keys() & chunk, False)

    def skip(job: Any) -> bool:
        if job.state not in TERMINAL:
            counts.ineligible += 1
        elif job.is_cleared:
            counts.cleared += 1
        elif job.replay_id is not None:
            counts.already += 1
            if replays is not None:
                replays[job.id] = Enqueued(job.replay_id, created=False)
        elif job.failure:
            counts.ineligible += 1
        elif job.holder_id is not None:
            counts.duplicate += 1
        else:
            return False
        return True

    _BulkAction(transactions, write, jobs_sql.job_statuses(), skip, counts).run(ids, progress)


def retry_jobs(
    transactions: Transactions,
    ids: IdList,
    *,
    counts: BulkResult,
    states: Collection[JobState] = CLAIMABLE,
    progress: Callable[[], object] = lambda: None,
) -> None:
    """Make the given jobs ready if they only wait for their time. Arguments and errors are as for `cancel_jobs`."""
    statement = jobs_sql.retry_chunk(states)

    def write(connection: Connection, chunk: list[UUID], changes: JobChanges) -> Mapping[UUID, bool]:
        rows = connection.execute(statement, {"job_id": chunk}).all()
        changes.topics.update(row.topic for row in rows)
        return {row.id: False for row in rows}

    def skip(job: Any) -> bool:
        if job.state not in states:
            counts.ineligible += 1
        elif job.is_due:
            counts.already += 1
        elif job.is_suspended:
            counts.suspended += 1
        else:
            return False
        return True

    _BulkAction(transactions, write, jobs_sql.retry_statuses(), skip, counts).run(ids, progress)


def set_paused(
    transactions: Transactions,
    topic: str,
    paused: bool,
    timeout: timedelta = timedelta(0),
    attribution: Attribution = ANONYMOUS,
) -> bool:
    """Pause or resume a topic, and return whether that changed it. A *timeout* of zero means no limit.

    Raises:
        InvalidQuery: *topic* is only the name of a `Limit`, whose members would not be affected.
    """
    if paused:
        _refuse_limit(transactions, validate_topic(topic), "pause")
    with transactions() as connection:
        connection.execute(set_statement_timeout(), {"milliseconds": server_timeout(timeout)})
        changed = pause(connection, topic, **asdict(attribution)) if paused else resume(connection, topic)
    # A Limit's name may have been paused while no worker was running, and that pause must be removable.
    if not paused and not changed:
        _refuse_limit(transactions, topic, "resume")
    return changed


def _refuse_limit(transactions: Transactions, name: str, action: str) -> None:
    with suppress(QueryTimeout):
        if members := find_members(transactions, name, LIMIT_LOOKUP_TIMEOUT):
            raise InvalidQuery(f"{name} is a Limit, not a topic; {action} each of its members: {', '.join(members)}")


@dataclass(slots=True)
class _BulkAction:
    """Applies one change to many jobs, a chunk per transaction, and retries the jobs that were locked."""

    transactions: Transactions
    write: Callable[[Connection, list[UUID], JobChanges], Mapping[UUID, bool]]
    """Changes the unlocked, eligible jobs of a chunk. Maps the ID of each changed job to whether that starts a hook."""
    statuses: Executable
    """Selects what `skip` needs to know about the jobs in the array ``job_id``."""
    skip: Callable[[Any], bool]
    """Takes the `statuses` row of a job that was not changed, counts the reason in `counts`, and returns true.

    It returns false if there is no such reason. The job must then have been locked, and is tried again.
    """
    counts: BulkResult
    locked: IdList = field(default_factory=IdList)

    def run(self, ids: IdList, progress: Callable[[], object]) -> None:
        rejection = None
        for delay in (0.0, *RETRY_DELAYS):
            time.sleep(delay)
            for chunk in ids.chunks():
                for job_id, error in isolate_rejected_rows([chunk], self._process, _is_row_error):
                    if is_row_rejected(error):
                        rejection = rejection or error
                    else:
                        self.locked.append(job_id)
                progress()
            ids, self.locked = self.locked, IdList()
            if not ids:
                break
        if ids:
            self.counts.locked += len(ids)
            progress()
        if rejection is not None:
            raise rejection

    def _process(self, chunk: list[UUID]) -> None:
        with notify.transaction(self.transactions) as (connection, changes):
            changed = self.write(connection, chunk, changes)
            unchanged = [job_id for job_id in chunk if job_id not in changed]
            rows = connection.execute(self.statuses, {"job_id": unchanged}) if unchanged else ()
            jobs = {row.id: row for row in rows}
        self.counts.changed += len(changed)  # right after the commit, in case of Ctrl-C
        self.counts.hooks += sum(changed.values())
        for job_id in unchanged:
            if job_id not in jobs:
                self.counts.missing.append(job_id)
            elif not self.skip(jobs[job_id]):
                self.locked.append(job_id)


def _is_row_error(error: Exception) -> bool:
    return is_row_rejected(error) or sqlstate(error) in LOCK_ERRORS
