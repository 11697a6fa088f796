"""Replay finished jobs, and resume the workflows to which they belong."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import asdict
from enum import Enum, auto
from typing import Final, NamedTuple
from uuid import UUID

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.db.schema import raise_if_outdated
from sqlalchemy_brooq.db.sql import dependencies as dependencies_sql
from sqlalchemy_brooq.db.sql import jobs as jobs_sql
from sqlalchemy_brooq.db.sql import replays as replays_sql
from sqlalchemy_brooq.errors import BrooqError, InvalidJob, JobNotFound, mark_misuse
from sqlalchemy_brooq.models import read_predecessors, require_postgresql
from sqlalchemy_brooq.models.attribution import Attribution
from sqlalchemy_brooq.producer.graph import parents_first
from sqlalchemy_brooq.producer.insert import CONFLICT_HINT, MAX_TRIES
from sqlalchemy_brooq.producer.notify import JobChanges
from sqlalchemy_brooq.states import TERMINAL, Enqueued
from sqlalchemy_brooq.util.uuid7 import new_id

_MAX_STATEMENT_JOBS: Final = 500


class ReplayMode(Enum):
    """What a replay does with the steps of the jobs that were asked for. Descendants always get the default."""

    DEFAULT = auto()
    """The copy of a dead or canceled job continues it, and the copy of a done job starts over."""
    RESTART = auto()
    RETRY_STEPS = auto()
    """The copy continues its original, and repeats every failed step."""

    @classmethod
    def from_flags(cls, *, restart: bool, retry_steps: bool) -> ReplayMode:
        """Return the mode for the options of a replay, or raise `InvalidJob` if both are set."""
        if restart and retry_steps:
            raise InvalidJob("restart drops the results of steps and retry_steps keeps them: pass only one of the two")
        if restart:
            return cls.RESTART
        return cls.RETRY_STEPS if retry_steps else cls.DEFAULT


class LatestCopy(NamedTuple):
    """The newest replay of a job: if A was replayed as B, and B as C, this is C."""

    id: UUID
    has_ended: bool
    predecessors: list[UUID]
    """The earlier jobs whose steps and messages this job has inherited, oldest first."""


def replay_one(
    connection: Connection, job_id: UUID, changes: JobChanges, attribution: Attribution, mode: ReplayMode
) -> Enqueued:
    """Replay a job, and return its copy.

    If the job already has a replay, or an unfinished job holds its unique key, return that job with ``created=False``.

    Raises:
        JobNotFound: The job does not exist.
        InvalidJob: The job has not ended, its payload was cleared, or a required parent has failed.
    """
    require_postgresql(connection.dialect)
    for _ in range(MAX_TRIES):
        try:
            copies = replay_many(connection, [job_id], changes, attribution, mode)
        except DBAPIError as error:
            raise_if_outdated(connection, error)
            raise
        if copies:
            return Enqueued(copies[job_id], created=True)
        job = connection.execute(jobs_sql.job_statuses(), {"job_id": [job_id]}).one_or_none()
        if job is None:
            raise JobNotFound(job_id)
        if job.state not in TERMINAL:
            message = f"job {job_id} is {job.state}: only a job that is done, dead or canceled can be replayed"
            raise mark_misuse(InvalidJob(message), repeats=False)  # the job may have ended by the next attempt
        if job.is_cleared:
            raise InvalidJob(
                f"job {job_id} cannot be replayed: keep_payload=False cleared its payload; enqueue a new job"
            )
        if job.replay_id is not None:
            changes.count(job.topic, created=False)
            return Enqueued(job.replay_id, created=False)
        if job.failure:
            raise InvalidJob(f"job {job_id} cannot be replayed: {job.failure}; replay the parent or enqueue new jobs")
        if job.holder_id is not None:
            changes.count(job.topic, created=False)
            return Enqueued(job.holder_id, created=False)
    raise BrooqError(f"could not insert or find the replay of job {job_id} {CONFLICT_HINT}")


def replay_many(
    connection: Connection, ids: Sequence[UUID], changes: JobChanges, attribution: Attribution, mode: ReplayMode
) -> dict[UUID, UUID]:
    """Replay the jobs *ids*, and the descendants that were canceled because these jobs failed.

    Jobs that cannot be replayed are skipped.

    Returns:
        The ID of each new job, by the ID of its original.
    """
    copies: dict[UUID, UUID] = {}
    parents: list[UUID] = []
    remaining, requested = list(ids), set(ids)
    while remaining:
        originals = {new_id(): job_id for job_id in dict.fromkeys(remaining[:_MAX_STATEMENT_JOBS])}
        del remaining[:_MAX_STATEMENT_JOBS]
        locked = connection.execute(dependencies_sql.lock_originals(), {"job_id": list(originals.values())})
        follow_replays(connection, [job.id for job in locked if job.waits_for])  # the originals that never ran
        chosen = requested.intersection(originals.values())
        parameters = {
            **_parameters(originals),
            **asdict(attribution),
            "restart_id": chosen if mode is ReplayMode.RESTART else (),
            "retry_steps_id": chosen if mode is ReplayMode.RETRY_STEPS else (),
        }
        rows = connection.execute(replays_sql.replay_chunk(), parameters).all()
        if not rows:
            continue
        inserted = {row.id: originals[row.id] for row in rows}
        children = connection.execute(dependencies_sql.adopt_children(), _parameters(inserted)).all()
        # A child is skipped while it has a failed parent, so it is tried again whenever a parent was replayed.
        remaining += sorted(child.id for child in children if child.has_failed_parent or child.id in requested)
        for row in rows:
            copies[originals[row.id]] = row.id
            changes.count(row.topic, created=True)
            changes.wakes_resolver |= bool(children or row.waits_for)
        if children:
            parents.extend(inserted)
    if parents:
        _move_descendants_back(connection, parents)
    return copies


def find_latest_copy(connection: Connection, job_id: UUID) -> LatestCopy | None:
    """Return the latest copy of a job, or the job itself if it has no replay. Return ``None`` if neither exists."""
    while True:
        job = connection.execute(replays_sql.find_copy(), {"job_id": job_id}).one_or_none()
        if job is None:  # retention deletes a job before its copies
            copy_id = connection.scalar(replays_sql.find_copy_of_deleted(), {"job_id": job_id})
            if copy_id is None:
                return None
            job_id = copy_id
        elif job.copy_id is None:
            return LatestCopy(job_id, job.has_ended, read_predecessors(json.loads(job.meta or "null")))
        else:
            job_id = job.copy_id


def follow_replays(connection: Connection, ids: Collection[UUID]) -> set[UUID]:
    """Replace the dead and canceled parents of the locked jobs *ids* with their latest copies.

    A replay moves the existing children to the copy of their parent. This function does the same for the children that
    were enqueued during or after the replay.

    Returns:
        The jobs whose parents have changed.
    """
    changed: set[UUID] = set()
    while ids and (edges := connection.execute(dependencies_sql.replayed_parents(), {"job_id": ids}).all()):
        old = [(edge.job_id, edge.parent_id, edge.required, edge.position) for edge in edges]
        new = [(edge.job_id, edge.copy_id, edge.required, edge.position) for edge in edges]
        connection.execute(dependencies_sql.delete_edges(), dependencies_sql.edge_parameters(old))
        connection.execute(dependencies_sql.merge_edges(), dependencies_sql.edge_parameters(new))
        ids = {edge.job_id for edge in edges}
        changed |= ids
    return changed


def _parameters(originals: dict[UUID, UUID]) -> dict[str, list[UUID]]:
    return {"copy_id": list(originals), "copy_job_id": list(originals.values())}


def _move_descendants_back(connection: Connection, copies: list[UUID]) -> None:
    """Move the blocked descendants of *copies* to the end of the FIFO order, with each parent before its children."""
    parents = defaultdict(list)
    for job_id, parent_id in connection.execute(dependencies_sql.blocked_descendants(), {"job_id": copies}):
        parents[job_id].append(parent_id)
    connection.execute(dependencies_sql.move_to_back(), {"job_id": parents_first(parents)})
