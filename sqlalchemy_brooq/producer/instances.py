"""Makes a `Job` object represent a row that no flush has written, and makes it transient again after a rollback.

These functions change objects only. The caller has decided which row an object represents.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

from sqlalchemy import ClauseElement
from sqlalchemy.orm import Session, make_transient, make_transient_to_detached
from sqlalchemy.orm.attributes import flag_dirty, flag_modified, instance_state, set_committed_value
from sqlalchemy.orm.collections import collection_adapter

from sqlalchemy_brooq.models import JOB, MAPPER, Job, Later
from sqlalchemy_brooq.producer.insert import Answer
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.util.compat import INSTANCE_STATE, add_quietly

_COLUMNS: Final = frozenset(JOB.c.keys())
_OURS: Final = _COLUMNS | {"created"}
_DOCUMENTS: Final = ("payload", "meta")
_NAMING: Final = frozenset({"id", "topic", "idempotency_key"})
"""Columns in which a new object equals the existing row with its key, once it has the id of that row."""
_FRESH: Final[dict[str, Any]] = {
    "state": JobState.PENDING.value,
    "attempts": 0,
    "requeues": 0,
    "claimed_at": None,
    "locked_by": None,
    "locked_until": None,
    "last_error": None,
    "result": None,
    "meta": None,
}


def snapshot(job: Job) -> dict[str, Any]:
    """Return a copy of the attributes of *job*, for `restore`."""
    return {name: value for name, value in job.__dict__.items() if name != INSTANCE_STATE}


def restore(job: Job, saved: dict[str, Any]) -> bool:
    """Make *job* transient again, with the attributes *saved*. Return whether that has changed its id.

    After a rollback SQLAlchemy would leave it detached, with expired attributes. If it were then added to a session
    again, it would not be inserted.
    """
    was = instance_state(job).identity
    make_transient(job)
    for name in _OURS & job.__dict__.keys():
        del job.__dict__[name]
    job.__dict__.update(saved)
    for relationship in instance_state(job).mapper.relationships:
        if relationship.uselist and saved.get(relationship.key) is not None:
            # The rollback has marked the collection as stale, and its rows are gone: write them again.
            collection_adapter(saved[relationship.key]).invalidated = False
            flag_modified(job, relationship.key)
    return was is not None and was[0] != saved.get("id")


def point_anew(owner: object, jobs: set[Job]) -> None:
    """Make the next flush of a transient *owner* copy the ids of *jobs* into its foreign keys again.

    SQLAlchemy alone would keep the old values, because it doesn't expect a rollback to change an id.
    """
    for relationship in instance_state(owner).mapper.relationships:
        value = owner.__dict__.get(relationship.key)
        if isinstance(value, Job) and value in jobs:
            flag_modified(owner, relationship.key)


def become(session: Session, job: Job, answer: Answer) -> None:
    """Make *job* persistent as the row that was written from it.

    The server's defaults are filled in, so that reading an attribute needs no SELECT, which would fail in async code.
    If *answer* has no times, ``created_at``, ``updated_at`` and ``available_at`` are loaded when they are read.
    """
    values = job.__dict__
    for name, default in _FRESH.items():
        if values.get(name) is None:
            values[name] = default
    if answer.created_at is not None:
        if "created_at" not in values:
            values.setdefault("updated_at", answer.created_at)
        values.update(available_at=answer.available_at, created_at=answer.created_at)
    elif isinstance(values.get("available_at"), Later):
        del values["available_at"]
    job.created = True
    _enter(session, job)


def stand_for(session: Session, job: Job, answer: Answer) -> None:
    """Make *job* persistent as the existing row of *answer*, which has its key.

    If the answer has no columns of the row, they are loaded when they are read.
    """
    job.__dict__["id"] = answer.id
    job.created = False
    _enter(session, job)
    if answer.row is None:
        session.expire(job, list(_COLUMNS - _NAMING))
    else:
        show(job, {name: answer.row[name] for name in _COLUMNS - _NAMING})


def _enter(session: Session, job: Job) -> None:
    """Make *job* persistent, whether it is pending or transient.

    This uses public functions of SQLAlchemy only: a pending object leaves the session, becomes a detached one, and is
    added again.
    """
    state = instance_state(job)
    if job in session:
        session.expunge(job)
    unsaved = {name: old for name, old in state.committed_state.items() if name not in _COLUMNS}
    make_transient_to_detached(job)
    add_quietly(session, job)
    if unsaved:
        # Changes to the object's relationships, which the flush still has to write.
        state.committed_state.update(unsaved)
        flag_dirty(job)


def held(session: Session, job: Job, job_id: UUID) -> Job | None:
    """Return the object that *session* has for the row *job_id*, if it has one; sends no SQL.

    Only objects of the class of *job* are found: SQLAlchemy keeps objects of a consumer's subclass separately.
    """
    found: Job | None = session.identity_map.get(instance_state(job).mapper.identity_key_from_primary_key((job_id,)))
    return found


def all_held(session: Session, job_id: UUID) -> list[Job]:
    """Return all objects that *session* has for a row, of `Job` and its subclasses; sends no SQL."""
    found = (
        session.identity_map.get(mapper.identity_key_from_primary_key((job_id,)))
        for mapper in MAPPER.self_and_descendants
    )
    return [*{id(job): job for job in found if job is not None}.values()]


def give_way(session: Session, holders: Mapping[Job, Job]) -> None:
    """Replace each key of *holders* by its value, the object that *session* has for the row already.

    The keys become transient.
    """
    redirect(session, holders)
    for job, holder in holders.items():
        if job in session:
            session.expunge(job)
        job.__dict__["id"] = instance_state(holder).identity[0]  # type: ignore[index] # persistent, so it has one
        job.created = False


def redirect(session: Session, holders: Mapping[Job, Job]) -> None:
    """Replace the keys of *holders* by its values in the relationships of all objects that *session* is about to
    write.

    This is one pass for all jobs, because a flush can have thousands of jobs and of objects that refer to them.
    """
    for owner in [*session.new, *session.dirty] if holders else ():
        _point_to(owner, holders)
        if owner not in session:  # a cascade of delete-orphan has expunged it
            session.add(owner)


def _point_to(owner: object, holders: Mapping[Job, Job]) -> None:
    """Replace the keys of *holders* by its values in the relationships of *owner*."""
    for relationship in instance_state(owner).mapper.relationships:
        value = owner.__dict__.get(relationship.key)
        if value is None or not relationship.mapper.isa(MAPPER):
            continue
        if not relationship.uselist:
            if value in holders:
                setattr(owner, relationship.key, holders[value])
        else:
            for job in [member for member in collection_adapter(value) if member in holders]:
                _exchange(value, job, holders[job])


def _exchange(collection: Any, job: Job, holder: Job) -> None:
    """Replace *job* by *holder* in a relationship's collection, in a list at the same place. Don't add *holder*
    twice.
    """
    adapter = collection_adapter(collection)
    if any(member is holder for member in adapter):
        adapter.remove_with_event(job)
    elif isinstance(collection, list):
        collection[collection.index(job)] = holder
    else:
        adapter.remove_with_event(job)
        adapter.append_with_event(holder)


def changed_documents(job: Job) -> list[str]:
    """Return which of ``payload`` and ``meta`` the next flush will write for a persistent *job*."""
    changed = instance_state(job).committed_state
    documents = (name for name in _DOCUMENTS if name in changed)
    return [name for name in documents if not isinstance(job.__dict__.get(name), ClauseElement | None)]


def show(job: Job, values: dict[str, Any]) -> None:
    """Set *values* on a persistent *job* without marking them as changed."""
    for name, value in values.items():
        set_committed_value(job, name, value)


def forget_state(job: Job) -> None:
    """Expire what `show` has set on *job*."""
    session = instance_state(job).session
    if session is not None:
        session.expire(job, ["state", "updated_at"])
