"""Validate jobs and insert their rows. Every way of enqueuing a job ends here.

The functions work on a connection and know nothing about sessions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any, Final, NamedTuple
from uuid import UUID

from sqlalchemy import Column, Connection, Executable
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Mapper
from sqlalchemy.orm.attributes import instance_state

from sqlalchemy_brooq.claim import running_claim
from sqlalchemy_brooq.db.schema import raise_if_outdated, translated_schema
from sqlalchemy_brooq.db.sql import enqueue as sql
from sqlalchemy_brooq.db.sql.catalog import has_privilege
from sqlalchemy_brooq.db.sql.common import IN_CHUNK
from sqlalchemy_brooq.db.sql.dependencies import edge_parameters, with_new_edges
from sqlalchemy_brooq.db.sql.leases import cancel_expired
from sqlalchemy_brooq.db.transactions import is_autocommit
from sqlalchemy_brooq.errors import BrooqError, InvalidJob
from sqlalchemy_brooq.models import (
    BASIC_COLUMNS,
    BLOCKED_UNTIL,
    DEFAULT_MAX_DELAY_FACTOR,
    JOB,
    MAPPER,
    PAUSE,
    UNRESOLVED,
    AfterParents,
    Job,
    NowPlus,
    conflict_key,
    validate_keys,
    validate_topic,
)
from sqlalchemy_brooq.payload import Serializer, encode_payload
from sqlalchemy_brooq.producer import graph, shards
from sqlalchemy_brooq.producer.copy import IncompleteCopyError, copy_jobs
from sqlalchemy_brooq.producer.notify import JobChanges
from sqlalchemy_brooq.states import Enqueued
from sqlalchemy_brooq.util.compat import json_serializer
from sqlalchemy_brooq.util.uuid7 import new_id

duplicate_listeners: Final[list[Callable[[UUID, str], object]]] = []
"""Functions to call with the ID and the topic of an existing job, whenever a new job turns out to duplicate it."""

MAX_TRIES: Final = 50
"""How often a statement is tried while other transactions or triggers keep it from taking effect."""
COPY_THRESHOLD: Final = 100
"""The number of rows at which COPY, including its savepoint, becomes faster than INSERT."""
DEFAULT_MAX_AGE: Final = timedelta(seconds=1)
"""The age at which a debounced job without a ``delay`` or ``max_delay`` counts as late."""
_MAX_STATEMENT_ROWS: Final = 1_000
_MAX_STATEMENT_CHARS: Final = 2**20
_EXTRA_COLUMNS: Final = frozenset(JOB.c.keys()).difference(BASIC_COLUMNS)
CONFLICT_HINT: Final = f"after {MAX_TRIES} tries; check for triggers, custom unique indexes and concurrent deletes"

_MIN_SCHEDULED_DELAY: Final = timedelta(seconds=1)


class InsertParams(NamedTuple):
    """The validated values to insert for a job. ``payload`` and ``meta`` are serialized JSON."""

    job: Job
    id: UUID
    topic: str
    priority: int
    payload: str
    meta: str | None
    extra: Mapping[str, Any]
    """The values that most jobs lack, such as ``delay``, and the columns other than `BASIC_COLUMNS`."""
    parents: Mapping[UUID, bool] | None = None
    """The final ids of the job's parents, and whether each is required. `insert_with_ancestors` fills them in."""


class InsertResult(NamedTuple):
    """The row of a job, and whether it was inserted or already existed."""

    id: UUID
    created: bool
    table_oid: int | None = None
    """The OID of the table, if the row was written."""
    available_at: datetime | None = None
    created_at: datetime | None = None
    updated_at: datetime | None = None
    expires_at: datetime | None = None
    existing: Mapping[str, Any] | None = None
    """All columns of the existing row, if they were requested or the row was debounced."""

    @property
    def is_due(self) -> bool:
        """Whether the row was ready to run when it was written. False if there are no timestamps."""
        return bool(self.available_at and self.updated_at and self.available_at <= self.updated_at)


def prepare(job: Job, serializer: Serializer | None) -> InsertParams:
    """Return the values to insert for *job*, and validate the values that may have changed since its creation.

    Args:
        job: The job.
        serializer: The engine's ``json_serializer``, or ``None`` for the standard library's serializer.

    Raises:
        InvalidJob: The job has no topic, its id is not a UUID, or it has a value for a column of a subclass.
        PayloadError: The payload or meta cannot be serialized, or ``jsonb`` cannot store it.
    """
    values = job.__dict__
    if type(job) is not Job:
        for name, column in _subclass_columns(instance_state(job).mapper).items():
            if values.get(name) is not None:
                raise InvalidJob(f"{type(job).__name__} cannot add the column {column}; put the value in the payload")
    job_id = values.get("id")
    if job_id is None:  # unsetting the id is the usual way to clone an ORM object
        job_id = values["id"] = new_id()
    elif not isinstance(job_id, UUID):
        raise InvalidJob(f"id must be a UUID, got {job_id!r}")
    meta = values.get("meta")
    extra = {} if _EXTRA_COLUMNS.isdisjoint(values) else _extra_values(values)
    is_key_reusable = "debounce_key" in extra or "unique_key" in extra
    if is_key_reusable and job.created is False and instance_state(job).key is None:
        # The job was a duplicate and took the id of the existing row. With that id, the insert would skip it again.
        job_id = values["id"] = new_id()
    return InsertParams(
        job,
        job_id,
        values.get("topic") or validate_topic(""),
        values.get("priority", 0),
        encode_payload(values.get("payload", {}), serializer),
        None if meta is None else encode_payload(meta, what="the meta"),
        extra,
    )


def insert_with_ancestors(
    connection: Connection, rows: Sequence[InsertParams], changes: JobChanges, **options: bool
) -> list[tuple[InsertParams, InsertResult]]:
    """Insert *rows* and their ancestors that were never enqueued, and record the new jobs in *changes*.

    The *options* are passed to `_insert_in_lock_order`.

    Returns:
        Each of *rows* with its result, followed by the ancestors.

    Raises:
        InvalidJob: An ancestor is invalid, there is a cycle, or a handler is enqueuing the unique key of its own job.
            Nothing was written.
        JobNotFound: A parent does not exist. Nothing was written.
        SchemaMismatch: A table or column is missing.
    """
    try:
        rows = validate_with_ancestors(connection, rows)
        if _has_children(rows):
            results = _insert_parents_first(connection, rows, options)
            changes.wakes_resolver = True
        else:
            results = _insert_in_lock_order(connection, rows, **options)
    except DBAPIError as error:
        raise_if_outdated(connection, error)
        raise
    shards.record_location(connection, (row.job for row in rows))
    inserted = list(zip(rows, results, strict=True))
    for row, result in inserted:
        changes.count(row.topic, created=result.created, scheduled=_needs_no_wakeup(row))
        if not result.created:
            for listener in duplicate_listeners:
                listener(result.id, row.topic)
        if result.table_oid:
            changes.tables.add(result.table_oid)
        if result.is_due:  # workers skip a debounced job while it is locked
            changes.topics.add(row.topic)
    return inserted


def _needs_no_wakeup(row: InsertParams) -> bool:
    """Return whether the job starts at least a second from now, so that a notified worker would not find it ready."""
    delay, available_at = row.extra.get("delay"), row.extra.get("available_at")
    if isinstance(available_at, datetime):
        return available_at > datetime.now(UTC) + _MIN_SCHEDULED_DELAY
    return delay is not None and delay >= _MIN_SCHEDULED_DELAY


def validate_with_ancestors(connection: Connection, rows: Sequence[InsertParams]) -> Sequence[InsertParams]:
    """Return *rows* followed by their ancestors that were never enqueued. Nothing is written.

    Raises the same `InvalidJob` and `JobNotFound` as `insert_with_ancestors`.
    """
    if _has_children(rows):
        ancestors = graph.cascade(connection, [row.job for row in rows])
        shards.check_ancestors(connection, ancestors)
        rows = [*rows, *(prepare(job, json_serializer(connection.dialect)) for job in ancestors)]
        graph.reject_cycles(row.job for row in rows)
    _reject_own_key(connection, rows)
    return rows


def _has_children(rows: Sequence[InsertParams]) -> bool:
    return any("waits_for" in row.extra for row in rows)


def _reject_own_key(connection: Connection, rows: Sequence[InsertParams]) -> None:
    """Raise `InvalidJob` if one of *rows* would be dropped as a duplicate of the job whose handler is enqueuing it.

    The key is read from the database, not from the claim: the running job may have ended by now, or be in another
    schema than *connection* writes to.
    """
    if (claim := running_claim.get()) is None:
        return
    keys = {row.extra["unique_key"] for row in rows if row.topic == claim.topic and "unique_key" in row.extra}
    if keys and connection.scalar(sql.find_unique_key(), {"job_id": claim.id}) in keys:
        raise InvalidJob(  # the message omits the key, which a mask could not hide in last_error
            f"the new job of topic {claim.topic} has the unique_key of the running job, and would be dropped as its"
            " duplicate; to run this job again, raise brooq.Snooze(delay)"
        )


def _insert_in_lock_order(
    connection: Connection, rows: Sequence[InsertParams], *, timestamps: bool = False, load_existing: bool = False
) -> list[InsertResult]:
    """Insert the *rows* that do not exist yet, and return one result for each, in the same order.

    Rows with a key are inserted in key order, so that transactions that write the same keys cannot deadlock. Of several
    rows with the same key or id, the first is inserted; with a debounce key, the later ones update it.

    Args:
        connection: A connection in the application's transaction.
        rows: The values returned by `prepare`.
        timestamps: Whether to return the timestamps of new rows.
        load_existing: Whether to return all columns of existing rows.
    """
    if len(rows) == 1:
        return [_insert_or_find(connection, rows, timestamps, load_existing)[rows[0].id]]
    by_id: dict[UUID, InsertParams] = {}
    unique = _assign_fifo_order(connection, [row for row in rows if by_id.setdefault(row.id, row) is row])
    results: dict[UUID, InsertResult] = {}
    for chunk in _split_statements(sorted(unique, key=_lock_order)):
        results.update(_insert_or_find(connection, chunk, timestamps, load_existing))
    return [results[row.id] if by_id[row.id] is row else results[row.id]._replace(created=False) for row in rows]


def insert_transient(connection: Connection, rows: Sequence[InsertParams], changes: JobChanges) -> list[Enqueued]:
    """Insert jobs without adding them to a session, and set their ``id`` and ``created``. Use COPY where possible."""
    copied = _try_copy(connection, rows)
    inserted = insert_with_ancestors(connection, [row for row in rows if row.job not in copied], changes)
    shards.record_location(connection, copied)
    for row in copied.values():
        row.job.__dict__["created"] = True  # a transient object needs no change tracking
        changes.count(row.topic, created=True)
    for row, result in reversed(inserted):  # backwards, so that an object that occurs twice keeps its first result
        row.job.__dict__.update(id=result.id, created=result.created)
    others = (Enqueued(result.id, result.created) for _, result in inserted)
    return [Enqueued(row.id, True) if row.job in copied else next(others) for row in rows] + list(others)


def delete_inserted(connection: Connection, ids: Sequence[UUID]) -> None:
    """Delete jobs that were just inserted.

    In autocommit mode a worker may already have claimed some jobs, which are kept. If a foreign key references one of
    the jobs, none is deleted.
    """
    with savepoint(connection):
        for start in range(0, len(ids), _MAX_STATEMENT_ROWS):
            connection.execute(sql.delete_unclaimed(), {"id": ids[start : start + _MAX_STATEMENT_ROWS]})


@cache
def _subclass_columns(mapper: Mapper[Job]) -> dict[str, Column[Any]]:
    """Return the columns that a subclass of `Job` adds, by attribute. Joined table inheritance adds an ``id``."""
    own = set(MAPPER.columns)
    return {name: column for name, column in mapper.columns.items() if isinstance(column, Column) and column not in own}


def _extra_values(values: Mapping[str, Any]) -> dict[str, Any]:
    extra = {name: values[name] for name in _EXTRA_COLUMNS.intersection(values) if values[name] is not None}
    for name, duration in sql.DURATION_PARAMETERS.items():
        if isinstance(extra.get(name), NowPlus):
            extra[duration] = extra.pop(name).delay
    if extra.get("delay") == timedelta(0):
        del extra["delay"]  # so that the test helpers, whose clock stands still, find the job ready
    if isinstance(extra.get("available_at"), AfterParents):
        extra.update(available_at=BLOCKED_UNTIL, waits_for=UNRESOLVED)
    if "debounce_key" in extra:
        validate_keys(values)
        extra["max_delay"] = values.get("max_delay")
        if extra["max_delay"] is None and "available_at" not in extra:
            extra["max_delay"] = DEFAULT_MAX_DELAY_FACTOR * extra.get("delay", timedelta(0))
    return extra


def _insert_parents_first(
    connection: Connection, rows: Sequence[InsertParams], options: Mapping[str, bool]
) -> list[InsertResult]:
    """Insert *rows* like `_insert_in_lock_order`, but each parent before its children.

    A parent with a conflict key may be a duplicate, so its children go into a later statement, when its id is known.
    """
    by_id: dict[UUID, InsertParams] = {}
    parents = {row.id: graph.parent_ids(row.job, {}) for row in rows if by_id.setdefault(row.id, row) is row}
    groups: list[dict[UUID, InsertParams]] = [{}]
    ordered = [by_id[job_id]._replace(parents=parents[job_id]) for job_id in graph.parents_first(parents)]
    for row in _assign_fifo_order(connection, ordered):
        if any(parent in groups[-1] and conflict_key(by_id[parent].job) for parent in parents[row.id]):
            groups.append({})
        groups[-1][row.id] = row
    results: dict[UUID, InsertResult] = {}
    final_ids: dict[UUID, UUID] = {}
    parent_ids = set().union(*parents.values())
    for group in groups:
        linked = [row._replace(parents=graph.parent_ids(row.job, final_ids)) for row in group.values()]
        results |= _insert_and_lock_parents(connection, linked, parent_ids, options)
        final_ids |= {job_id: results[job_id].id for job_id in group}
    return [results[row.id] if by_id[row.id] is row else results[row.id]._replace(created=False) for row in rows]


def _insert_and_lock_parents(
    connection: Connection, rows: Sequence[InsertParams], parent_ids: Collection[UUID], options: Mapping[str, bool]
) -> dict[UUID, InsertResult]:
    """Insert *rows*, and lock the existing jobs that turn out to stand in for a parent with the same key.

    The lock keeps retention from deleting such a job before its children commit. If the job was deleted before it could
    be locked, the parent is inserted after all.
    """
    results: dict[UUID, InsertResult] = {}
    for _ in range(MAX_TRIES):
        results.update(zip((row.id for row in rows), _insert_in_lock_order(connection, rows, **options), strict=True))
        duplicates = [row for row in rows if row.id in parent_ids and not results[row.id].created]
        kept = graph.keep_parents(connection, [results[row.id].id for row in duplicates])
        rows = [row for row in duplicates if results[row.id].id not in kept]  # deleted since they were found
        if not rows:
            return results
    raise BrooqError(f"could not insert or find job {rows[0].id} of topic {rows[0].topic} {CONFLICT_HINT}")


def _lock_order(row: InsertParams) -> tuple[str, ...]:
    """Return the sort key for inserting: rows without a conflict key first, then by topic, key and kind of key."""
    return (conflict_key(row.job) or ()) if row.extra else ()


def _assign_fifo_order(connection: Connection, rows: list[InsertParams]) -> list[InsertParams]:
    """Give the rows that have a concurrency key an increasing ``created_at``, whatever the order of their inserts.

    FIFO topics run in the order of ``created_at``, and a parent must sort before its children. So a row without a
    concurrency key also gets a timestamp if its parent has received a timestamp, as do all later rows of its topic. The
    remaining rows keep the column's default, which is the start of the transaction.
    """
    if len(rows) == 1 or not any("concurrency_key" in row.extra for row in rows):
        return rows
    indexes: dict[UUID, int] = {}
    following_topics = set()
    for index, row in enumerate(rows):
        if "concurrency_key" in row.extra:
            indexes[row.id] = index
        elif row.topic in following_topics or any(parent in indexes for parent in row.parents or ()):
            indexes[row.id] = index
            following_topics.add(row.topic)
    if any("created_at" not in rows[index].extra for index in indexes.values()):
        start = connection.execute(sql.statement_time()).scalar_one().astimezone(UTC)
        # Inserting a row takes longer than a microsecond, so the next chunk starts after this one.
        for offset, index in enumerate(indexes.values()):
            extra = {"created_at": start + timedelta(microseconds=offset), **rows[index].extra}
            rows[index] = rows[index]._replace(extra=extra)
    return rows


def savepoint(connection: Connection) -> AbstractContextManager[Any]:
    """Return a savepoint, or nothing in autocommit mode, where an error has no transaction to abort."""
    return nullcontext() if is_autocommit(connection) else connection.begin_nested()


def _split_statements(rows: Sequence[InsertParams]) -> Iterator[Sequence[InsertParams]]:
    """Yield the rows for each INSERT. A row with a debounce key or unusual columns needs its own statement."""
    chunk: list[InsertParams] = []
    singles = []
    chars = 0
    for row in rows:
        if row.extra and ("debounce_key" in row.extra or row.extra.keys() - sql.PARAMETER_TYPES.keys()):
            singles.append([row])
            continue
        chars += len(row.payload)
        if chunk and (len(chunk) == _MAX_STATEMENT_ROWS or chars > _MAX_STATEMENT_CHARS):
            yield chunk
            chunk, chars = [], len(row.payload)
        chunk.append(row)
    if chunk:
        yield chunk
    yield from singles


def _insert_or_find(
    connection: Connection, rows: Sequence[InsertParams], timestamps: bool, load_existing: bool
) -> dict[UUID, InsertResult]:
    """Insert *rows*. For each row that conflicts with an existing job, return that job instead.

    The existing job may be deleted or finish between the INSERT and the lookup. Its key is then free, and the INSERT is
    repeated. For a unique key this happens at most once, because short jobs could take and free the key in every try.
    It does not happen if other rows were inserted, because locking keys out of order could deadlock. The result is then
    the finished job that had the key during the INSERT.

    An expired job with a unique key will never run, so it is canceled to free the key.
    """
    results: dict[UUID, InsertResult] = {}

    def find(lookup: Executable, skipped: Sequence[InsertParams], keys: Sequence[str]) -> Sequence[Any]:
        found = connection.execute(lookup, _to_arrays(skipped, ("id", "topic", *keys))).all()
        for old in found:
            results[old[0]] = InsertResult(old[1], False, existing=old._asdict() if load_existing else None)
        return found

    for tries in range(MAX_TRIES):
        is_retry = tries > 0
        results.update(_execute_statement(connection, rows, timestamps))
        if rows := [row for row in rows if row.id not in results]:
            keys = [key for key in sql.LOOKUP_KEYS if any(key in row.extra for row in rows)]
            found = find(sql.find_jobs(*keys, all_columns=load_existing), rows, keys)
            ended = [row for row in rows if row.id not in results and "unique_key" in row.extra]
            if ended and (is_retry or any(result.created for result in results.values())):
                find(sql.find_ended_jobs(all_columns=load_existing), ended, ["unique_key"])
            if not is_retry:
                for row_id in _free_expired_keys(connection, rows, found):
                    del results[row_id]  # so that the row is inserted again
            rows = [row for row in rows if row.id not in results]
        if not rows:
            return results
    raise BrooqError(f"could not insert or find job {rows[0].id} of topic {rows[0].topic} {CONFLICT_HINT}")


def _execute_statement(
    connection: Connection, rows: Sequence[InsertParams], timestamps: bool
) -> dict[UUID, InsertResult]:
    """Build and execute the INSERT for *rows*. A row that is skipped because of a conflict has no result."""
    if "debounce_key" in rows[0].extra:
        return _debounce(connection, rows[0])
    edges = [(row.id, *parent, n) for row in rows if row.parents for n, parent in enumerate(row.parents.items())]
    if len(rows) > 1:
        arrays = _to_arrays(rows, (name for name in BASIC_COLUMNS if name != "payload"))
        parameters = {name: values for name, values in arrays.items() if any(values)}  # the others get their defaults
        parameters |= _to_arrays(rows, {name for row in rows for name in row.extra})
        statement = sql.insert_jobs(*sorted(parameters), timestamps=timestamps)
        parameters["payloads"] = f"[{','.join(row.payload for row in rows)}]"
    else:
        parameters = _to_parameters(rows[0])
        statement = sql.insert_job(*sorted(parameters), timestamps=timestamps)
    if edges:
        parameters |= edge_parameters(edges)
    inserted = connection.execute(with_new_edges(statement) if edges else statement, parameters).all()
    return {new[0]: InsertResult(new[0], True, *new[1:]) for new in inserted}


def _debounce(connection: Connection, row: InsertParams) -> dict[UUID, InsertResult]:
    """Insert *row*, or update the waiting job that has its debounce key.

    Workers skip a locked job, so producers that update it in turns could keep it from ever running. If the job is
    late and another producer has locked it, the update therefore also clears its key. The job can then run after
    the commit, and the next producer creates a new one.

    Returns:
        The result by the id of *row*, or an empty dict if a job with that id exists.
    """
    max_age = row.extra["max_delay"] or DEFAULT_MAX_AGE
    starved_id = connection.scalar(
        sql.find_starved_job(), {"topic": row.topic, "debounce_key": row.extra["debounce_key"], "max_age": max_age}
    )
    parameters = {**_to_parameters(row), "is_new": not row.job.created}
    job = connection.execute(sql.debounce_job(*sorted(parameters)), parameters).one_or_none()
    if job is None:
        return {}
    existing = job._asdict()
    timestamps = job.available_at, job.created_at, job.updated_at, job.expires_at
    result = InsertResult(job.id, job.id == row.id, job.table_oid, *timestamps, existing=existing)
    if job.id == starved_id and result.is_due and _clear_debounce_key(connection, job.id):
        existing["debounce_key"] = None
    return {row.id: result}


def _clear_debounce_key(connection: Connection, job_id: UUID) -> bool:
    """Remove the debounce key of a late job, so that producers stop locking it. Return whether this was done.

    The job keeps its key if its topic is paused, because it could not run anyway.
    """
    sees_pauses = _is_granted(connection, "SELECT", PAUSE.name)
    return connection.scalar(sql.clear_debounce_key(unless_paused=sees_pauses), {"job_id": job_id}) is not None


def _free_expired_keys(connection: Connection, rows: Sequence[InsertParams], found: Sequence[Any]) -> set[UUID]:
    """Cancel the expired jobs that `sql.find_jobs` has *found*, and return the ids of the *rows* whose key is now free.

    Locked jobs are skipped. No other transaction can take a key that is freed here, so the retry cannot deadlock.
    """
    unique = {row.id for row in rows if "unique_key" in row.extra}
    holders = {old.given: old.id for old in found if old.given in unique and old.is_expired and old.given != old.id}
    if not holders or not _is_granted(connection, "UPDATE", JOB.name):
        return set()
    parameters = {"job_id": list(holders.values()), "chunk_size": len(holders)}
    canceled = set(connection.scalars(cancel_expired(IN_CHUNK), parameters))
    return {row_id for row_id, holder in holders.items() if holder in canceled}


def _is_granted(connection: Connection, privilege: str, table_name: str) -> bool:
    """Return whether the role has an optional *privilege*. A denied statement would abort the transaction."""
    return bool(connection.scalar(has_privilege(translated_schema(connection), table_name, privilege)))


def _to_parameters(row: InsertParams) -> dict[str, Any]:
    """Return the parameters of a single job. Defaults are omitted, since each parameter slows down the statement."""
    return {**{name: value for name in BASIC_COLUMNS if (value := getattr(row, name))}, **row.extra}


def _to_arrays(rows: Sequence[InsertParams], names: Iterable[str]) -> dict[str, Any]:
    return {name: _to_array(rows, name) for name in names}


def _to_array(rows: Sequence[InsertParams], name: str) -> list[Any]:
    if name in BASIC_COLUMNS:
        return [getattr(row, name) for row in rows]
    return [row.extra.get(name) for row in rows]


def _try_copy(connection: Connection, rows: Sequence[InsertParams]) -> dict[Job, InsertParams]:
    """Write the rows that COPY can handle, if there are enough of them. Return the written rows by job.

    COPY fails if an id exists, since it cannot skip conflicts, and if the table has row-level security. Nothing is
    written then, and the caller falls back to INSERT, which succeeds or raises a regular SQLAlchemy error.
    """
    basic = {row.job: row for row in rows if not row.extra}
    if len(basic) < COPY_THRESHOLD or connection.dialect.driver != "psycopg":  # sync or async
        return {}
    # Use INSERT for a graph, which must be validated before any write, and for repeated ids, where the first row wins.
    if _has_children(rows) or len({row.id.int for row in rows}) < len(rows):
        return {}
    _reject_own_key(connection, rows)
    import psycopg

    try:
        with savepoint(connection):
            copy_jobs(connection, [(row.id, row.topic, row.priority, row.payload, row.meta) for row in basic.values()])
    except (psycopg.Error, UnicodeError, IncompleteCopyError):
        if connection.invalidated:  # a handle_error listener has raised the driver's error for a lost connection
            raise
        return {}
    return basic
