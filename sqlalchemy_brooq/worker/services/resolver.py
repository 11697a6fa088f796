"""The resolver unblocks a job once all its parents have ended, or cancels it if a required one has failed.

A blocked job watches one unfinished parent at a time: the job's ``waits_for`` names the parent, and the parent is
flagged ``awaited``. However that parent ends, even with plain SQL, PostgreSQL adds it to the partial index
``job_awaited``. That index is the resolver's work list, so no event can be lost, and jobs that merely wait cost
nothing. A job watches its parents in descending ID order and never looks back, which keeps the work linear in their
number.

A job whose parents or place in the FIFO order have changed is `UNRESOLVED`, as is a new job. Before such a job
watches a parent, the resolver repairs what concurrent enqueues and replays cannot see of each other:

- A failed parent that has a replay is replaced by that copy.
- A child is moved behind its parents. A blocked job keeps its place, so with ``fifo`` a child and a parent behind it
  would wait for each other. The order is checked from both ends of an edge, so it does not matter which of the two jobs
  commits last.

The resolver also wakes the jobs that wait for a message (`messages`), and enqueues failure hooks (`hooks`).

Every worker runs a resolver. None of them waits for a lock; a locked job is tried again in the next pass.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.db.errors import is_row_rejected, isolate_rejected_rows
from sqlalchemy_brooq.db.sql import dependencies as sql
from sqlalchemy_brooq.models import UNRESOLVED
from sqlalchemy_brooq.producer import notify
from sqlalchemy_brooq.producer.replays import follow_replays
from sqlalchemy_brooq.util.uuid7 import MIN_ID
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.service import TRANSACTION_TIMEOUT, ChunkSize, RejectionLog, Service, ServiceConnection
from sqlalchemy_brooq.worker.services.hooks import HookEnqueuer
from sqlalchemy_brooq.worker.services.messages import MessageKey, MessageResolver

CHUNK_SIZE: Final = 200
"""Blocked jobs per transaction."""
MAX_STATEMENT_MILLISECONDS: Final = 2_000
"""The timeout of a statement that resolves several jobs, whose duration grows with the number of parents."""
REPAIR_CHUNK_SIZE: Final = 1_000
"""Blocked jobs per reaper period that are checked for a deleted parent."""
MIN_DELAY: Final = 0.005
MAX_DELAY: Final = 1.0
"""Bounds of the seconds between two queries for work. The delay grows until the resolver is woken."""
BACKOFF_FACTOR: Final = 2

Cursor = tuple[UUID, UUID]
"""The ``waits_for`` and ``id`` of a blocked job."""


class ResolverChunk:
    """Resolves up to *size* of the due jobs in the transaction of *connection*, and records what it did."""

    def __init__(self, connection: Connection, size: int = CHUNK_SIZE) -> None:
        self._connection = connection
        self._size = size
        self.topics: set[str] = set()
        """The topics with a job that was unblocked, or that a claim may have skipped while it was locked."""
        self.canceled: list[Any] = []
        self.rejected: dict[UUID, Exception] = {}
        self.repaired = 0
        """How many jobs have to be resolved again, because a replay replaced a parent or they moved behind a parent."""
        self._unresolved: set[UUID] = set()

    def run(self, cursor: Cursor | None, lost: Sequence[UUID] = (), *, isolate: bool = False) -> Cursor | None:
        """Resolve the jobs after *cursor*, and return the next cursor. A pass begins and ends with ``None``.

        Args:
            cursor: The last job of the previous chunk.
            lost: Watched parents that cannot appear in the work list, because they were deleted or are not flagged.
            isolate: Use savepoints to skip jobs that an application's trigger or constraint rejects.
        """
        connection = self._connection
        after_parent, after_id = cursor or (MIN_ID, MIN_ID)
        ended = connection.scalars(sql.ended_parents(), {"after_parent": after_parent, "chunk_size": CHUNK_SIZE}).all()
        parents = sorted(id_ for id_ in {*ended, *lost, UNRESOLVED} if id_ >= after_parent)[:CHUNK_SIZE]
        after_ids = [after_id if id_ == after_parent else MIN_ID for id_ in parents]
        parameters = {"parent_id": parents, "parent_after_id": after_ids, "chunk_size": self._size}
        children = connection.execute(sql.lock_children(), parameters).all()
        ids = [child.id for child in children]
        self._unresolved = {child.id for child in children if child.waits_for == UNRESOLVED}
        if ids and isolate:
            self.rejected.update(isolate_rejected_rows([ids], self._resolve_in_savepoint))
        elif ids:
            self._resolve(ids)
        if ended:
            connection.execute(sql.unflag_parents(), {"job_id": ended})
        if len(children) == self._size:
            return children[-1].waits_for, children[-1].id
        # UNRESOLVED is the largest UUID, so it is the last parent of a pass, and as a job ID it follows all children.
        if parents[-1] == UNRESOLVED:
            return None
        return parents[-1], UNRESOLVED

    def _resolve_in_savepoint(self, ids: list[UUID]) -> None:
        with self._connection.begin_nested():
            self._resolve(ids)

    def _resolve(self, ids: list[UUID]) -> None:
        execute = self._connection.execute
        unresolved = self._unresolved.intersection(ids)
        postponed = self._follow_replays(unresolved)
        misplaced = execute(sql.misplaced_edges(), {"job_id": unresolved}).all() if unresolved else []
        postponed |= unresolved.intersection(job_id for edge in misplaced for job_id in edge)
        children = execute(sql.next_parents(), {"job_id": set(ids) - postponed}).all()
        if parents := {child.parent_id for child in children if child.parent_id}:
            flagged = {parent.id: parent.topic for parent in execute(sql.flag_parents(), {"job_id": parents})}
            watches = {child.id: child.parent_id for child in children if child.parent_id in flagged}
            execute(sql.watch_parents(), {"watch_id": list(watches), "watch_parent_id": list(watches.values())})
            self.topics.update(flagged.values())
        ready = {child.id for child in children if not (child.parent_id or child.has_unsuccessful_parent)}
        if unsuccessful := {child.id for child in children if child.has_unsuccessful_parent}:
            ready |= self._cancel_failed(unsuccessful)
        if ready:
            self.topics.update(execute(sql.unblock_children(), {"job_id": ready}).scalars())
        if misplaced:  # last, so that a moved job of this chunk stays unresolved
            moved = execute(sql.move_behind_parents(), {"job_id": {edge.job_id for edge in misplaced}}).scalars().all()
            self.topics.update(moved)
            self.repaired += len(moved)

    def _cancel_failed(self, ids: set[UUID]) -> set[UUID]:
        """Cancel the jobs among *ids* whose required parent has failed and has no replay. Return the jobs that can run.

        A job is left alone while a replay has locked its parent. The replay may not see the job, so canceling it now
        would leave it out of the resumed workflow.
        """
        execute = self._connection.execute
        ids = ids.difference(execute(sql.lock_failed_parents(), {"job_id": ids}).scalars())
        ids -= self._follow_replays(ids)
        if failed := set(execute(sql.failed_children(), {"job_id": ids}).scalars()):
            self.canceled += execute(sql.cancel_children(), {"job_id": failed})
        return ids - failed

    def _follow_replays(self, ids: set[UUID]) -> set[UUID]:
        if changed := follow_replays(self._connection, ids):
            self._connection.execute(sql.examine_again(), {"job_id": changed})
            self.repaired += len(changed)
        return changed


class Resolver(Service):
    """Unblocks or cancels blocked jobs, delivers messages and enqueues failure hooks.

    Each iteration begins with one query that tells which kinds of work are due. A new child, a message, or an outcome
    that a blocked job or a hook waits for wakes the service early.

    Args:
        connection: The worker's shared connection.
        config: The queue's settings.
        reporter: Reports the canceled jobs.
        on_ready: Wakes this worker's dispatcher, which may not receive notifications.
    """

    name = "resolver"
    period = TRANSACTION_TIMEOUT

    def __init__(
        self,
        connection: ServiceConnection,
        config: Config,
        reporter: EventReporter,
        on_ready: Callable[[], None],
        wakeup: threading.Event | None = None,
    ) -> None:
        super().__init__(wakeup)
        self._connection = connection
        self._reporter = reporter
        self._on_ready = on_ready
        self._delay = self._max_delay = min(config.poll_interval.total_seconds(), MAX_DELAY)
        self._repair_interval = config.reaper_period.total_seconds()
        self._repair_at = 0.0
        self._repair_cursor = MIN_ID
        self._rejections = RejectionLog("resolve")
        self._chunk_size = ChunkSize(CHUNK_SIZE)
        self._hooks = HookEnqueuer(connection.transaction)

    def rejected_hooks(self) -> list[UUID]:
        """Return the IDs of the failed jobs whose hook the database has rejected. Any thread may call this."""
        return list(self._hooks.rejections.job_ids)

    def on_wakeup(self) -> None:
        """Look for work again soon: a producer does not send a notification for each of several quick commits."""
        self._delay = MIN_DELAY

    def run_once(self) -> float:
        """Resolve all due jobs that are not locked."""
        self._delay = min(self._delay * BACKOFF_FACTOR, self._max_delay)
        is_due, has_blocked, has_messages, has_hooks = self._connection.fetch_all(sql.probe(), {})[0]
        if has_messages:
            self._resolve_messages()
        lost: list[UUID] = []
        if has_blocked and time.monotonic() >= self._repair_at:
            lost = self._find_lost_parents()
        if is_due or lost:
            self._resolve_blocked_jobs(lost)
        if has_hooks and self._hooks.run_chunk():
            return 0.0  # one chunk per iteration, so that a large bulk cancel does not hold up workflows
        return self._delay

    def _resolve_blocked_jobs(self, lost: list[UUID]) -> None:
        cursor = self._run_chunk(None, lost)
        while cursor and not self._stopping.is_set():
            self._on_success()
            cursor = self._run_chunk(cursor, lost)

    def _resolve_messages(self) -> None:
        cursor: MessageKey | None = None
        while not self._stopping.is_set():
            with notify.transaction(self._connection.transaction) as (connection, changes):
                chunk = MessageResolver(connection)
                cursor = chunk.run(cursor)
                changes.topics |= chunk.topics
            if chunk.topics:
                self._on_ready()
            self._rejections.report(chunk.rejected.items())
            if cursor is None:
                return
            self._on_success()

    def _find_lost_parents(self) -> list[UUID]:
        """Check the next chunk of watched parents, and return the IDs of any that were deleted or are not flagged."""
        parameters = {"after_parent": self._repair_cursor, "chunk_size": REPAIR_CHUNK_SIZE}
        with self._connection.transaction() as connection:
            parents = connection.execute(sql.watched_parents(), parameters).all()
        self._repair_cursor = parents[-1].id if len(parents) == REPAIR_CHUNK_SIZE else MIN_ID
        self._repair_at = time.monotonic() + self._repair_interval
        return [parent.id for parent in parents if not parent.awaited]

    def _run_chunk(self, cursor: Cursor | None, lost: list[UUID], *, isolate: bool = False) -> Cursor | None:
        size = self._chunk_size.value
        limit = MAX_STATEMENT_MILLISECONDS if size > 1 else None
        transactions = partial(self._connection.transaction, max_milliseconds=limit)
        try:
            with notify.transaction(transactions) as (connection, changes):
                chunk = ResolverChunk(connection, size)
                next_cursor = chunk.run(cursor, lost, isolate=isolate)
                changes.topics |= chunk.topics
        except DBAPIError as error:
            if self._chunk_size.reduce_after(error, "resolver: examining the parents of blocked jobs"):
                return self._run_chunk(cursor, lost, isolate=isolate)
            if isolate or not is_row_rejected(error):
                raise
            return self._run_chunk(cursor, lost, isolate=True)
        self._chunk_size.record_success()
        self._report(chunk)
        return next_cursor

    def _report(self, chunk: ResolverChunk) -> None:
        if chunk.topics:
            self._on_ready()
        if chunk.repaired:
            self.wake()
        for job in chunk.canceled:
            self._reporter.canceled(job, job.last_error)
            self.wake()  # the canceled job may have children
        self._rejections.report(chunk.rejected.items())
