"""Statements for producers: insert, find and cancel jobs, and notify workers.

They run in the application's transaction, on any driver. Multiple jobs are passed as one array per column, so the SQL
does not depend on their number.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cache
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy import ColumnElement, Executable, Insert, Text, Uuid, cast, column, func, select
from sqlalchemy import bindparam as bind
from sqlalchemy.dialects import postgresql
from sqlalchemy.dialects.postgresql import ARRAY, JSONB, OID
from sqlalchemy.sql.selectable import TableValuedAlias

from sqlalchemy_brooq.db.sql.common import (
    INTEGER_ARRAY,
    JOB_ID,
    SECOND,
    TEXT_ARRAY,
    TIMESTAMP,
    TOPIC_ARRAY,
    UTC_ZONE,
    UUID_ARRAY,
    CachedInsert,
    cancel_attributed,
    holds_unique_key,
    in_states,
    leaving,
    materialized,
    not_paused,
    result_dropped,
    update_keeping_timestamp,
)
from sqlalchemy_brooq.db.sql.retention import delete_jobs
from sqlalchemy_brooq.models import BASIC_COLUMNS, DEBOUNCING, JOB, KEY_COLUMNS, OPTION_COLUMNS
from sqlalchemy_brooq.states import CHANNEL, TERMINAL, Event

#: The parameters of an insert. ``payload`` and ``meta`` are JSON text. All but the first three are optional.
PARAMETER_TYPES: Final[dict[str, Any]] = {
    "id": Uuid(),
    "topic": Text(),
    "payload": Text(),
    "priority": sa.SmallInteger(),
    "available_at": TIMESTAMP,
    "delay": sa.Interval(),
    "meta": Text(),
    "expires_at": TIMESTAMP,
    "expires_in": sa.Interval(),
    "created_at": TIMESTAMP,
    "waits_for": Uuid(),
    **{name: JOB.c[name].type for name in OPTION_COLUMNS},
}
_PACKED_ARRAYS: Final = {
    "id": UUID_ARRAY,
    "topic": TOPIC_ARRAY,
    "priority": INTEGER_ARRAY,
    **dict.fromkeys(("meta", *KEY_COLUMNS), TEXT_ARRAY),
}
DURATION_PARAMETERS: Final = {"available_at": "delay", "expires_at": "expires_in"}
"""For each timestamp column, the interval parameter that sets it relative to the start of the statement."""
DEBOUNCED_COLUMNS: Final = ("payload", "meta", "expires_at", "available_at", "updated_at", "on_failure")
"""The columns that `debounce_job` replaces."""
NOTIFY_LOCK_TIMEOUT: Final = "100ms"
"""How long a notification waits for other transactions that notify."""
_TABLE_OID: Final = sa.literal_column("tableoid", OID).label("table_oid")
_TIMESTAMPS: Final = (JOB.c.available_at, JOB.c.created_at, JOB.c.updated_at, JOB.c.expires_at)
_STATEMENT_TIME: Final = func.statement_timestamp(type_=TIMESTAMP)
_MAX_DELAY: Final = cast(bind("max_delay", type_=sa.Interval, literal_execute=True), sa.Interval)
"""A literal, because Citus does not pass on parameters in ON CONFLICT."""
LOOKUP_KEYS: Final = ("idempotency_key", "unique_key")
"""The keys that make an insert skip a duplicate, and by which `find_jobs` finds the existing row."""


@cache
def insert_job(*names: str, timestamps: bool) -> Insert:
    """Insert one job. This takes the server a third less time than `insert_jobs` with a single job.

    Args:
        names: The parameters: entries of `PARAMETER_TYPES`, or other columns.
        timestamps: As for `insert_jobs`. Both statements return the same columns.
    """
    # With INSERT ... SELECT, Citus would pull the row to the coordinator, and commit it in two phases.
    return _returning_new(CachedInsert(JOB).values(_single_job_values(names)).inline(), timestamps=timestamps)


@cache
def debounce_job(*names: str) -> Executable:
    """Insert one job, or update the never-claimed job with its debounce key; returns the row and ``table_oid``.

    The update locks the row, so workers skip it until the commit. If a worker has claimed it first, a new job is
    inserted. Nothing is written or returned if the id exists.

    Parameters: those of `insert_job`; ``max_delay``; and ``is_new``, true if the `Job` was never enqueued before.
    """
    values = _single_job_values(names)
    values["available_at"] = func.least(values.get("available_at", func.now()), _add(_STATEMENT_TIME, _MAX_DELAY))
    # A new job's ID cannot exist yet. Under SERIALIZABLE, looking it up anyway would put a predicate lock on the index
    # page into which all other producers insert.
    skip_lookup = bind("is_new", type_=sa.Boolean) & _has_isolation("serializable")
    row = select(*values.values()).where(skip_lookup | ~sa.exists().where(JOB.c.id == values["id"]))
    upsert = _DebouncingInsert(JOB).from_select(list(values), materialized(row), include_defaults=False)
    return upsert.returning(JOB, _TABLE_OID)


class _DebouncingInsert(CachedInsert):
    inherit_cache = True

    def with_conflict_clause(self) -> postgresql.Insert:
        changes: dict[str, Any] = {name: self.excluded[name] for name in DEBOUNCED_COLUMNS}
        # Without a concurrency key, created_at is the start of a transaction, which may be older than max_delay.
        in_same_transaction = JOB.c.created_at == self.excluded.created_at
        latest = func.greatest(_add(JOB.c.created_at, _MAX_DELAY), sa.case((in_same_transaction, JOB.c.available_at)))
        changes["available_at"] = func.least(changes["available_at"], sa.case((_MAX_DELAY.is_not(None), latest)))
        key = [JOB.c.topic, JOB.c.debounce_key]
        return self.on_conflict_do_update(index_elements=key, index_where=DEBOUNCING, set_=changes)


@cache
def find_starved_job() -> Executable:
    """Select the id of the waiting job with a debounce key, if it is late and another transaction has locked it.

    Workers skip locked jobs, so producers that keep updating such a job in turns could keep it from ever running.
    Parameters: ``topic``; ``debounce_key``; and ``max_age``, the interval after which the job is late.
    """
    is_late = (
        _has_isolation("read committed"),  # at a stricter level, concurrent updates fail instead of queuing up
        JOB.c.topic == _parameter("topic"),
        JOB.c.debounce_key == _parameter("debounce_key"),
        DEBOUNCING,
        _add(JOB.c.created_at, cast(bind("max_age", type_=sa.Interval), sa.Interval)) <= _STATEMENT_TIME,
    )
    late = select(JOB.c.id).where(*is_late)
    unlocked = late.with_for_update(skip_locked=True, key_share=True).cte("unlocked")
    return late.where(~sa.exists(select(unlocked.c.id)))


@cache
def clear_debounce_key(*, unless_paused: bool) -> Executable:
    """Remove the debounce key from the job ``job_id``, so that the next producer creates another job."""
    statement = update_keeping_timestamp(JOB.c.id == JOB_ID).values(debounce_key=sa.null()).returning(JOB.c.id)
    return statement.where(not_paused(JOB.c.topic)) if unless_paused else statement


@cache
def insert_jobs(*names: str, timestamps: bool) -> Insert:
    """Insert the jobs whose id and key don't exist yet; returns (id, table_oid) of the new rows, in any order.

    If another transaction has inserted the same key and not committed yet, the statement waits for it.
    ``ON CONFLICT`` names no index, so it skips existing keys as well as existing ids. Jobs are inserted in the given
    order.

    Args:
        names: The entries of `PARAMETER_TYPES` that are passed as arrays, besides the JSON array ``payloads``.
        timestamps: Whether to return ``available_at``, ``created_at``, ``updated_at`` and ``expires_at`` as well.
    """
    given = _unnest(names, numbered=True)
    documents = _unnest_payloads()
    values = _column_values({**given.c, "payload": documents.c.payload})
    rows = select(*values.values()).where(given.c.n == documents.c.n).order_by(given.c.n)
    statement = CachedInsert(JOB).from_select(list(values), rows, include_defaults=False)
    return _returning_new(statement, timestamps=timestamps)


def copy_jobs(schema: str | None) -> str:
    """Return the COPY statement for new jobs, as a string for the driver: SQLAlchemy does not support COPY."""
    # With the "named" style, percent signs in the schema name are not doubled.
    preparer = postgresql.dialect(paramstyle="named").identifier_preparer  # type: ignore[no-untyped-call]
    table = f"{preparer.quote_schema(schema)}.{JOB.name}" if schema else JOB.name
    return f"COPY {table} ({', '.join(BASIC_COLUMNS)}) FROM STDIN"


@cache
def delete_unclaimed() -> Executable:
    """Delete jobs that no worker has claimed yet. Parameter: the array ``id``."""
    given = _unnest(("id",))
    return delete_jobs(JOB.c.id.in_(select(given.c.id)), JOB.c.claimed_at.is_(None))


@cache
def find_jobs(*keys: str, all_columns: bool = False) -> Executable:
    """Select the existing rows that prevented an insert: (given, id), the id that was given and the id of the row.

    With ``unique_key``, the column ``is_expired`` tells whether the row is waiting and past its ``expires_at``.

    This can't be part of the insert, which doesn't see rows that were committed after it began. There is one lookup for
    each row, so that no plan reads the whole table. Parameters: the arrays ``id`` and ``topic``, and *keys*.

    Args:
        keys: The `LOOKUP_KEYS` that at least one of the given jobs has.
        all_columns: Whether to select the other columns of the rows as well.
    """
    given = _unnest(("id", "topic", *keys))
    jobs = select(JOB if all_columns else JOB.c.id)
    if "unique_key" in keys:
        jobs = jobs.add_columns(sa.and_(leaving(Event.CLAIMED), JOB.c.expires_at <= func.now()).label("is_expired"))
    lookups = {key: jobs.where(JOB.c.topic == given.c.topic, JOB.c[key] == given.c[key]) for key in keys}
    if "unique_key" in lookups:
        # Under REPEATABLE READ, the snapshot may still show an earlier job with the key as unfinished, beside the job
        # that this transaction has inserted. Take the newer job.
        lookups["unique_key"] = lookups["unique_key"].where(holds_unique_key()).order_by(JOB.c.created_at.desc())
    return _first_for_each(given, sa.union_all(*lookups.values(), jobs.where(JOB.c.id == given.c.id)))


@cache
def find_ended_jobs(*, all_columns: bool = False) -> Executable:
    """Like `find_jobs`, but select the most recently finished job with each given ``unique_key``.

    This finds a job that prevented an insert, and finished before `find_jobs` looked for it. Finished jobs are not
    indexed by their key, so this reads the index ``job_terminal`` back to the start of the transaction.
    """
    given = _unnest(("id", "topic", "unique_key"))
    has_key = JOB.c.topic == given.c.topic, JOB.c.unique_key == given.c.unique_key
    is_recent = JOB.c.updated_at >= func.now() - SECOND  # the statement that ended it may have begun a little earlier
    jobs = select(JOB if all_columns else JOB.c.id).where(*has_key, in_states(TERMINAL), is_recent)
    return _first_for_each(given, jobs.order_by(JOB.c.updated_at.desc()))


@cache
def find_unique_key() -> Executable:
    """Select the unique key of the job ``job_id``; no row if the job has none or has finished."""
    return select(JOB.c.unique_key).where(JOB.c.id == JOB_ID, holds_unique_key().is_(sa.true()))  # not via job_unique


@cache
def cancel_job() -> Executable:
    """Cancel a job; returns (updated_at, locked_by), or no row if the job is terminal or doesn't exist.

    Parameters: ``job_id``, ``by`` and ``reason``.
    """
    return cancel_attributed(JOB.c.id == JOB_ID, leaving(Event.CANCELED)).returning(JOB.c.updated_at, JOB.c.locked_by)


@cache
def find_outcome() -> Executable:
    """Select (state, result, last_error, result_dropped) of a job. Parameter: ``job_id``."""
    return select(JOB.c.state, JOB.c.result, JOB.c.last_error, result_dropped()).where(JOB.c.id == JOB_ID)


@cache
def find_job() -> Executable:
    """Select (updated_at, state) of a job. Parameter: ``job_id``."""
    return select(JOB.c.updated_at, JOB.c.state).where(JOB.c.id == JOB_ID)


@cache
def job_table_oid() -> Executable:
    """Select the OID of the job table. Parameter: ``schema``; by default the ``search_path`` decides."""
    name = func.concat_ws(_constant("."), func.quote_ident(bind("schema", None, Text)), _constant(JOB.name))
    return select(cast(func.to_regclass(name), OID))


def schema_channel() -> ColumnElement[str]:
    """Return the NOTIFY channel for a job table: ``brooq.SCHEMA``, or just ``brooq`` for the schema ``public``.

    The first of these that is known decides the schema:

    1. The parameter ``table``, the OID of the table that was written, unless that is a partition or a Citus shard.
    2. The parameter ``schema``.
    3. The schema in which the ``search_path`` finds the table.
    """
    written = _schema_of(cast(bind("table", None, sa.BigInteger), OID))
    visible = _schema_of(func.to_regclass(_constant(JOB.name)))
    schema = func.nullif(func.coalesce(written, bind("schema", None, Text), visible), _constant("public"))
    return func.name(func.concat_ws(_constant("."), _constant(CHANNEL), schema))  # truncates, as LISTEN does


@cache
def notify(*, limit_wait: bool = False) -> Executable:
    """Notify the workers on commit. Parameters: those of `schema_channel`, and ``wakeups``, the payloads.

    Args:
        limit_wait: Let the commit fail if it waits longer than `NOTIFY_LOCK_TIMEOUT` for the global lock of NOTIFY.
            The transaction must contain nothing else.
    """
    statement = select(func.pg_notify(schema_channel(), func.unnest(bind("wakeups", type_=TEXT_ARRAY))))
    if not limit_wait:
        return statement
    limit = func.set_config(_constant("lock_timeout"), _constant(NOTIFY_LOCK_TIMEOUT), sa.true())
    # Only set the timeout in a transaction that has not written. With the test helpers, the statement runs in a
    # savepoint of the test's transaction, and the timeout would apply to the rest of the test.
    return statement.add_columns(sa.case((func.pg_current_xact_id_if_assigned().is_(None), limit)))


@cache
def default_isolation() -> Executable:
    """Select the isolation level that the server uses for a statement without a transaction."""
    return select(func.current_setting("default_transaction_isolation"))


@cache
def statement_time() -> Executable:
    """Select the current time, which unlike ``now()`` advances within a transaction."""
    return select(_STATEMENT_TIME)


def _first_for_each(given: TableValuedAlias, jobs: sa.GenerativeSelect) -> Executable:
    existing = jobs.limit(1).lateral("there")
    return select(given.c.id.label("given"), *existing.c).select_from(given.join(existing, sa.true()))


def _constant(value: str | int) -> ColumnElement[Any]:
    """Return a literal that needs no escaping. Unlike a parameter, it costs nothing per execution."""
    return sa.literal_column(repr(value))


def _has_isolation(level: str) -> ColumnElement[bool]:
    return func.current_setting(_constant("transaction_isolation")) == _constant(level)


def _schema_of(table: ColumnElement[Any]) -> ColumnElement[str]:
    """Return the schema of the table with this OID, or NULL unless it is a job table."""
    # Unlike a join of the catalogs, this function needs no planning.
    address = func.pg_identify_object_as_address(func.to_regclass(_constant("pg_class")), table, _constant(0))
    names = column("object_names", ARRAY(Text))
    schema, name = names[_constant(1)], names[_constant(2)]
    return select(schema).select_from(address).where(name == _constant(JOB.name)).scalar_subquery()


def _parameter(name: str) -> ColumnElement[Any]:
    type_ = PARAMETER_TYPES[name] if name in PARAMETER_TYPES else JOB.c[name].type
    return cast(bind(name, type_=type_), type_)


def _unnest(names: Collection[str], *, numbered: bool = False) -> TableValuedAlias:
    """Return a table made of the array parameters *names*. If *numbered*, its column ``n`` numbers the rows.

    The casts are needed for drivers that write parameters into the SQL text, where an array of NULLs has no type.
    """
    typed: list[Any] = [column(name, PARAMETER_TYPES[name]) for name in names]
    types = {each.name: ARRAY(each.type) for each in typed}
    arrays = [cast(bind(name, type_=_PACKED_ARRAYS.get(name, type_)), type_) for name, type_ in types.items()]
    number = {"with_ordinality": "n"} if numbered else {}
    return func.unnest(*arrays).table_valued(*typed, name="given", **number).render_derived()


def _unnest_payloads() -> TableValuedAlias:
    """Return a table made of the parameter ``payloads``, a JSON array. Its column ``n`` numbers the rows.

    A text array would be slower, since the driver has to escape each quotation mark in it.
    """
    documents = func.jsonb_array_elements(cast(bind("payloads", type_=Text), JSONB))
    return documents.table_valued(column("payload", JSONB), with_ordinality="n", name="document").render_derived()


def _single_job_values(names: Collection[str]) -> dict[str, ColumnElement[Any]]:
    return _column_values({name: _parameter(name) for name in names if name not in ("max_delay", "is_new")})


def _column_values(given: Mapping[str, ColumnElement[Any]]) -> dict[str, ColumnElement[Any]]:
    """Return the columns to insert, with their values. The columns that are missing get their defaults."""
    values = {name: value for name, value in given.items() if name in JOB.c}
    values.update({name: cast(given[name], JSONB) for name in ("payload", "meta") if name in given})
    for name, duration in DURATION_PARAMETERS.items():
        if duration in given:
            values[name] = func.coalesce(given.get(name), _add(_STATEMENT_TIME, given[duration]))
    for name in values.keys() & {"available_at", "created_at"}:
        values[name] = func.coalesce(values[name], func.now())
    updated_at = None
    if "concurrency_key" in given:  # the FIFO order; all jobs without a key keep the start of their transaction
        updated_at = values.setdefault("created_at", _STATEMENT_TIME)
    elif "debounce_key" in given:
        updated_at = _STATEMENT_TIME  # a new job's max_delay counts from here
    if durations := [given[name].is_not(None) for name in DURATION_PARAMETERS.values() if name in given]:
        # Store the time from which ``delay`` and ``expires_in`` count. The test helpers need it to move the clock.
        updated_at = sa.case((sa.or_(*durations), _STATEMENT_TIME), else_=func.coalesce(updated_at, func.now()))
    if updated_at is not None:
        values.setdefault("updated_at", updated_at.label("updated_at"))
    return values


def _add(timestamp: ColumnElement[Any], duration: ColumnElement[Any]) -> ColumnElement[Any]:
    # The sum is computed in UTC: in the session's time zone a day may have 23 hours.
    return func.timezone(UTC_ZONE, func.timezone(UTC_ZONE, timestamp) + duration)


def _returning_new(statement: Insert, *, timestamps: bool) -> Insert:
    return statement.returning(JOB.c.id, _TABLE_OID, *(_TIMESTAMPS if timestamps else ()))
