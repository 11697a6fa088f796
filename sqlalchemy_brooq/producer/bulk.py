"""Enqueues many jobs in one call: reads them in slices, and inserts them without a flush.

The objects stay transient, but for those that were added to the session before. The caller notifies the workers.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, TypeAlias
from uuid import UUID

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, PendingRollbackError
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state

from sqlalchemy_brooq import tracing
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.payload import Serializer
from sqlalchemy_brooq.producer import insert
from sqlalchemy_brooq.producer import session as unit_of_work
from sqlalchemy_brooq.producer.insert import Draft
from sqlalchemy_brooq.producer.notify import PendingChanges
from sqlalchemy_brooq.producer.session import get_connection
from sqlalchemy_brooq.states import Enqueued
from sqlalchemy_brooq.util.compat import json_serializer

Target: TypeAlias = Session | Connection

SLICE: Final = 10_000
"""The most jobs in a slice."""
SLICE_SIZE: Final = 2**20
"""The most characters of payloads in a slice, to limit the memory: as Python objects they are many times larger."""


def write(target: Target, jobs: Iterable[Job]) -> tuple[list[Enqueued], PendingChanges]:
    """Insert *jobs*; return an answer for each, and a tally for the caller to publish.

    If a job is not valid, or the iterable raises, the jobs that were inserted before are deleted again. A savepoint
    can't be used for this: the iterable may flush the session, which would not know that its flush was rolled back.
    """
    results: list[Enqueued] = []
    tally = PendingChanges()
    theirs: set[UUID] = set()
    try:
        for part in _slices(target, jobs):
            results += part.write(tally, theirs)
            part.jobs.clear()  # so that their memory is free before the next slice is read
    except Exception:
        _take_back(target, [one.id for one in results if one.created and one.id not in theirs])
        raise
    return results, tally


def write_one(connection: Connection, job: Job) -> tuple[Enqueued, PendingChanges]:
    """Insert one job, faster than `write` does."""
    if instance_state(job).key is not None:
        (answer,), tally = write(connection, [job])
        return answer, tally
    if (tracer := tracing.active) is not None:
        tracer.stamp(job)
    draft = insert.draft(job, _serializer(connection))
    written = insert.write(connection, [draft])[draft.id]
    # Not by attribute access: SQLAlchemy has no changes to track in a transient object.
    job.__dict__.update(id=written.id, created=written.created)
    return Enqueued(written.id, written.created), PendingChanges({(draft.topic, written.created): 1})


def connect(target: Target) -> Connection:
    """Return the connection to use for jobs. A session first inserts the jobs that were added to it."""
    return unit_of_work.connect(target) if isinstance(target, Session) else target


def check(door: str, job: Job) -> None:
    """Raise ``TypeError`` if *job* is not a `Job`; *door* is the name of the public function that was called."""
    if not isinstance(job, Job):
        raise TypeError(f"{door}() takes Job objects, not {type(job).__name__}")


def _take_back(target: Target, ids: Sequence[UUID]) -> None:
    """Delete the jobs *ids*. If the transaction has failed, nothing is done: the consumer has to roll it back
    anyway.
    """
    if ids:
        with contextlib.suppress(DBAPIError, PendingRollbackError):
            insert.take_back(get_connection(target) if isinstance(target, Session) else target, ids)


def _slices(target: Target, jobs: Iterable[Job]) -> Iterator[_Slice]:
    """Read and validate *jobs*, and yield them in slices."""
    part = _Slice(target)
    for job in jobs:
        check("enqueue_many", job)
        part.read(job)
        if part.is_full():
            yield part
            part = _Slice(target)
    if part.jobs:
        yield part


class _Slice:
    """Jobs that were read, and are to be inserted together."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._serializer = _serializer(target)
        self._drafts: dict[Job, Draft] = {}
        self._size = 0
        self._added: list[Job] = []
        """The jobs that belong to a session: pending or persistent."""
        self.jobs: list[Job] = []

    def read(self, job: Job) -> None:
        """Add *job*, and validate it. Jobs that belong to the session are validated when the session writes them."""
        state = instance_state(job)
        session = self._target if state.session_id is not None and isinstance(self._target, Session) else None
        if session is not None and job not in session:
            session.add(job)  # raises: the object is another session's
        self.jobs.append(job)
        if session is not None or state.key is not None:
            self._added.append(job)
        elif job not in self._drafts:
            if (tracer := tracing.active) is not None:
                tracer.stamp(job)
            draft = self._drafts[job] = insert.draft(job, self._serializer)
            self._size += len(draft.payload)

    def is_full(self) -> bool:
        """Return whether the slice has to be written before more jobs are read."""
        return len(self.jobs) >= SLICE or self._size >= SLICE_SIZE

    def write(self, tally: PendingChanges, theirs: set[UUID]) -> list[Enqueued]:
        """Insert the jobs, and return an answer for each.

        Jobs that belong to the session are counted by the session: their ids are added to *theirs*, all others are
        counted in *tally*.
        """
        pending = self._pending()
        connection = connect(self._target)
        if isinstance(self._target, Session):
            unit_of_work.write_pending(self._target, pending)
        self._write_loose(connection)
        return self._answers(pending, tally, theirs)

    def _answers(self, pending: set[Job], tally: PendingChanges, theirs: set[UUID]) -> list[Enqueued]:
        """Return an answer for each job, in the order in which they were read."""
        added = set(self._added)
        results: list[Enqueued] = []
        kinds: list[tuple[str, bool]] = []
        for job in self.jobs:  # if an object was given twice, only the first answer can be "created"
            if job in added:
                results.append(_owned(job, pending))
                theirs.add(results[-1].id)
            else:
                values = job.__dict__  # faster than the attributes of the object
                created = self._drafts.pop(job, None) is not None and values["created"]
                kinds.append((values["topic"], created))
                results.append(Enqueued(values["id"], created))
        for kind, count in Counter(kinds).items():
            tally.counts[kind] += count
        return results

    def _write_loose(self, connection: Connection) -> None:
        """Insert the jobs that don't belong to the session, and set ``id`` and ``created`` of their objects."""
        distinct = {draft.id: draft for draft in reversed(self._drafts.values())}  # the first with each id
        answers = insert.write(connection, [*reversed(distinct.values())])
        for job, draft in self._drafts.items():
            answer = answers[draft.id]
            # Not by attribute access: SQLAlchemy has no changes to track in a transient object.
            job.__dict__.update(id=answer.id, created=answer.created and distinct.pop(draft.id, None) is not None)

    def _pending(self) -> set[Job]:
        """Return the jobs that are pending in the session, including those that were added to it since they were
        read.
        """
        if isinstance(self._target, Session) and self._target.new:
            late = [job for job in self._drafts if job in self._target]
            for job in late:
                del self._drafts[job]
            self._added += late
        return {job for job in self._added if instance_state(job).key is None}


def _owned(job: Job, pending: set[Job]) -> Enqueued:
    """Return the answer for a job that belongs to the session, and remove it from *pending*."""
    identity = instance_state(job).identity
    created = bool(job.created) and job in pending
    pending.discard(job)
    return Enqueued(identity[0] if identity else job.id, created)


def _serializer(target: Target) -> Serializer | None:
    if isinstance(target, Session):
        return unit_of_work.serializer_of(target)
    return json_serializer(target.dialect)
