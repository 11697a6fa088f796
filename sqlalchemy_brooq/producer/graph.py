"""Graphs of jobs: find the parents that are enqueued with a child, and put parents before their children.

Nothing here is recursive, because a chain can be deeper than Python's stack.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from graphlib import CycleError, TopologicalSorter
from uuid import UUID

from sqlalchemy import Connection
from sqlalchemy.orm.attributes import instance_state

from sqlalchemy_brooq.db.sql import dependencies as sql
from sqlalchemy_brooq.errors import InvalidJob, JobNotFound
from sqlalchemy_brooq.models import Job, conflict_key, parents_of


def new_ancestors(jobs: Iterable[Job]) -> list[Job]:
    """Return the ancestors of *jobs* that were never enqueued, and are not among *jobs*."""
    found = list(jobs)
    seen, given = set(found), len(found)
    for job in found:  # also visits the parents that are appended below
        for parent in parents_of(job):
            if isinstance(parent, Job) and parent not in seen and parent.created is None and _is_unsaved(parent):
                seen.add(parent)
                found.append(parent)
    return found[given:]


def cascade(connection: Connection, jobs: list[Job]) -> list[Job]:
    """Return the ancestors to insert with *jobs*, and keep retention from deleting the parents that exist.

    Raises:
        JobNotFound: A parent neither exists nor can be inserted.
    """
    ancestors: list[Job] = []
    known: set[UUID] = set()
    while jobs:
        new = new_ancestors(jobs)
        ancestors += new
        known.update(job.id for job in jobs + new)
        stored = {
            id_: parent for job in jobs + new for parent in parents_of(job) if (id_ := _id_of(parent)) not in known
        }
        known |= keep_parents(connection, stored)
        jobs = []
        for id_ in stored.keys() - known:
            parent = stored[id_]
            if not (isinstance(parent, Job) and _is_unsaved(parent)):
                error = JobNotFound(id_)  # an autoflush can raise it far from the mistake
                error.add_note("A new job has this id in depends_on or after. To continue without it, expunge it.")
                raise error
            # The parent's insert was rolled back, and no session has reset its object. Insert it again.
            jobs.append(parent)
        ancestors += jobs
    return ancestors


def keep_parents(connection: Connection, ids: Collection[UUID]) -> set[UUID]:
    """Keep retention from deleting the jobs *ids* until the transaction ends, and return those that exist."""
    return set(connection.scalars(sql.keep_parents(), {"job_id": list(ids)})) if ids else set()


def reject_cycles(jobs: Iterable[Job]) -> None:
    """Raise `InvalidJob` if *jobs* wait for each other. Jobs with the same topic and key count as one job."""
    by_id = {job.id: job for job in jobs}
    nodes = {id_: conflict_key(job) or (job.topic, id_) for id_, job in by_id.items()}
    sorter: TopologicalSorter[tuple[object, ...]] = TopologicalSorter()
    for id_, job in by_id.items():
        sorter.add(nodes[id_], *(nodes[parent] for parent in map(_id_of, parents_of(job)) if parent in nodes))
    try:
        sorter.prepare()
    except CycleError as error:
        topic, *_ = error.args[1][0]
        raise InvalidJob(
            f"dependency cycle: a job of topic {topic} would wait for itself; a job and its ancestors need different"
            " ids, idempotency keys and unique keys"
        ) from None


def parents_first(parents: Mapping[UUID, Iterable[UUID]]) -> list[UUID]:
    """Return the job ids that are the keys of *parents*, in order, but with each job's parents moved before it."""
    unvisited = dict(parents)
    ordered = []
    stack = [(id_, False) for id_ in reversed(unvisited)]
    while stack:
        id_, is_visited = stack.pop()
        if is_visited:
            ordered.append(id_)
        elif id_ in unvisited:
            stack.append((id_, True))
            stack += [(parent, False) for parent in reversed(list(unvisited.pop(id_)))]
    return ordered


def parent_ids(job: Job, final_ids: Mapping[UUID, UUID]) -> dict[UUID, bool]:
    """Return the IDs of the parents of *job* in order, and whether each is required.

    *final_ids* maps the ID of a parent that was a duplicate to the ID of the existing row.
    """
    ids: dict[UUID, bool] = {}
    for parent, required in parents_of(job).items():  # required parents come first
        id_ = _id_of(parent)
        ids.setdefault(final_ids.get(id_, id_), required)
    return ids


def _id_of(parent: Job | UUID) -> UUID:
    """Return the ID of *parent*, without loading an expired object."""
    if isinstance(parent, UUID):
        return parent
    identity = instance_state(parent).identity
    return identity[0] if identity else parent.id


def _is_unsaved(job: Job) -> bool:
    return instance_state(job).key is None
