"""Change the ORM state of `Job` objects whose rows are written outside of a flush. Nothing here sends SQL."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final
from uuid import UUID

from sqlalchemy.orm import Mapper, Session, make_transient, make_transient_to_detached
from sqlalchemy.orm.attributes import flag_dirty, flag_modified, instance_state, set_committed_value
from sqlalchemy.orm.collections import collection_adapter

from sqlalchemy_brooq.db.sql.enqueue import LOOKUP_KEYS
from sqlalchemy_brooq.models import BLOCKED_UNTIL, JOB, LAST_TOPIC, MAPPER, UNRESOLVED, Job, NowPlus, parents_of
from sqlalchemy_brooq.producer.insert import InsertResult
from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.util.compat import INSTANCE_STATE, add_quietly, original_values, revalidate_collection

_COLUMNS: Final = frozenset(JOB.c.keys())
_NON_KEY_COLUMNS: Final = list(_COLUMNS.difference(("id", "topic", *LOOKUP_KEYS)))
_NULL_DEFAULTS: Final = {column.name: None for column in JOB.c if column.nullable}
_SERVER_DEFAULTS: Final = {**_NULL_DEFAULTS, "state": JobState.PENDING, "attempts": 0, "requeues": 0}


def mark_inserted(session: Session, job: Job, result: InsertResult) -> None:
    """Make *job* persistent as the row that was inserted for it.

    Server defaults are filled in, so that reading an attribute needs no SELECT, which would fail in async code. If
    *result* has no timestamps, they are loaded on first access.
    """
    values = job.__dict__
    if parents_of(job):
        values.update(available_at=BLOCKED_UNTIL, waits_for=UNRESOLVED)
    values.update(_SERVER_DEFAULTS | {name: value for name, value in values.items() if value is not None})
    if result.created_at is not None:
        values.update(available_at=result.available_at, expires_at=result.expires_at)
        values.update(created_at=result.created_at, updated_at=result.updated_at)
    for name in ("available_at", "expires_at"):
        if isinstance(values.get(name), NowPlus):
            del values[name]
    values["created"] = True
    _make_persistent(session, job)


def attach_existing(session: Session, job: Job, result: InsertResult) -> None:
    """Make *job* persistent as the existing row with its key. Columns that *result* lacks are loaded on access."""
    job.__dict__.update(id=result.id, created=False)
    _make_persistent(session, job)
    if result.existing is None:
        session.expire(job, _NON_KEY_COLUMNS)
    else:
        for name in (*_NON_KEY_COLUMNS, *LOOKUP_KEYS):
            set_committed_value(job, name, result.existing[name])


def find_loaded(session: Session, mapper: Mapper[Any], job_id: UUID, shard: Any) -> Job | None:
    """Return the object of *mapper* for a row from the identity map. Subclasses of `Job` have separate entries."""
    return session.identity_map.get(mapper.identity_key_from_primary_key((job_id,), identity_token=shard))


def find_referenced(session: Session, jobs: Collection[Job]) -> set[Job]:
    """Return the *jobs* whose rows the next flush needs, because a relationship or a column refers to them."""
    found = {
        job for job in jobs if any(job.__dict__.get(each.key) for each in instance_state(job).mapper.relationships)
    }
    by_id: dict[object, Job] = {key: job for job in jobs if (id_ := job.__dict__.get("id")) for key in (id_, str(id_))}
    related: set[Job] = set()
    for parent in [*session.new, *session.dirty]:
        if isinstance(parent, Job):
            continue
        values = parent.__dict__
        found.update(by_id[value] for value in values.values() if isinstance(value, UUID | str) and value in by_id)
        for relationship in instance_state(parent).mapper.relationships:
            if relationship.mapper.isa(MAPPER):
                related.update(instance_state(parent).attrs[relationship.key].history.added)
    return found | related.intersection(jobs)


def replace_references(session: Session, replacements: Mapping[Job, Job]) -> None:
    """Apply *replacements* to the relationships of all objects that *session* is about to flush.

    One pass handles all jobs, because a flush can contain thousands of jobs and of objects that refer to them.
    """
    for parent in [*session.new, *session.dirty] if replacements else ():
        for relationship in instance_state(parent).mapper.relationships:
            value = parent.__dict__.get(relationship.key)
            if value is None or not relationship.mapper.isa(MAPPER):
                continue
            if relationship.uselist:
                _replace_in_collection(value, replacements)
            elif value in replacements:
                setattr(parent, relationship.key, replacements[value])
        if parent not in session:  # expunged by a delete-orphan cascade
            session.add(parent)


def snapshot(job: Job) -> dict[str, Any]:
    """Return a copy of the attributes of *job*, for `restore`."""
    saved = job.__dict__.copy()
    del saved[INSTANCE_STATE]
    return saved


def restore(job: Job, saved: dict[str, Any]) -> bool:
    """Make *job* transient again, with the *saved* attributes. Return whether this changed its id.

    After a rollback, SQLAlchemy would leave the object detached and expired, and adding it again would insert nothing.
    """
    identity = instance_state(job).identity
    make_transient(job)
    for name in (*_COLUMNS, "created", LAST_TOPIC):
        job.__dict__.pop(name, None)
    job.__dict__.update(saved)
    for relationship in instance_state(job).mapper.relationships:
        if relationship.uselist and saved.get(relationship.key) is not None:
            # The rollback has invalidated the collection and removed its rows, so they must be written again.
            revalidate_collection(saved[relationship.key])
            flag_modified(job, relationship.key)
    return identity is not None and identity[0] != saved.get("id")


def flag_references(parent: object, jobs: set[Job]) -> None:
    """Make the next flush of *parent* copy the ids of *jobs* into its foreign keys again.

    SQLAlchemy would keep the old values, because it does not expect a rollback to change an id.
    """
    for relationship in instance_state(parent).mapper.relationships:
        value = parent.__dict__.get(relationship.key)
        if isinstance(value, Job) and value in jobs:
            flag_modified(parent, relationship.key)


def _make_persistent(session: Session, job: Job) -> None:
    state = instance_state(job)
    relationship_changes = {name: old for name, old in original_values(state).items() if name not in _COLUMNS}
    job.__dict__[LAST_TOPIC] = job.__dict__.get("topic", "?")
    # A pending job has cascaded already. A second cascade would add objects that the application has left out.
    hidden = [name for name in relationship_changes if state.pending and name in job.__dict__]
    make_transient(job)  # unlike expunge(), it does not cascade
    make_transient_to_detached(job)
    related = {name: job.__dict__.pop(name) for name in hidden}
    try:
        add_quietly(session, job)
    finally:
        job.__dict__.update(related)
    if relationship_changes:  # the flush still has to write the relationships
        original_values(state).update(relationship_changes)
        flag_dirty(job)


def _replace_in_collection(collection: Any, replacements: Mapping[Job, Job]) -> None:
    """Apply *replacements* to a relationship collection, keeping list positions and adding no job twice."""
    adapter = collection_adapter(collection)
    for job in [member for member in adapter if member in replacements]:
        if any(member is replacements[job] for member in adapter):
            adapter.remove_with_event(job)
        elif isinstance(collection, list):
            collection[collection.index(job)] = replacements[job]
        else:
            adapter.remove_with_event(job)
            adapter.append_with_event(replacements[job])
