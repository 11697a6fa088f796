"""Statements for producers: insert, find, cancel and replay jobs, and notify workers.

They run in the consumer's transaction, with the consumer's driver. Many jobs are passed as one array for each column,
so that the text of the statement doesn't depend on their number.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import cache
from typing import Any, Final

from sqlalchemy import (
    ClauseElement,
    ColumnElement,
    Executable,
    Interval,
    SmallInteger,
    Text,
    Uuid,
    cast,
    column,
    delete,
    func,
    literal_column,
    select,
    true,
    update,
)
from sqlalchemy import bindparam as bind
from sqlalchemy.dialects.postgresql import ARRAY, JSONB, Insert, insert
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.selectable import TableValuedAlias

from sqlalchemy_brooq.db.sql.common import TIMESTAMP, AnySelect, entering, in_states, leaving
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import CHANNEL, TERMINAL, Event

#: The values that producers give for a job. ``payload`` and ``meta`` are JSON text.
GIVEN: Final[dict[str, Any]] = {
    "id": Uuid(),
    "topic": Text(),
    "priority": SmallInteger(),
    "payload": Text(),
    "available_at": TIMESTAMP,
    "delay": Interval(),
    "idempotency_key": Text(),
    "meta": Text(),
}
_UTC: Final[ColumnElement[str]] = literal_column("'UTC'")
_MOMENTS: Final = (JOB.c.id, JOB.c.available_at, JOB.c.created_at)
COPIED: Final = ("id", "topic", "priority", "payload", "meta")
"""The columns that `CopyJobs` writes, in this order. The others get their defaults."""


def _given(names: Collection[str], *, numbered: bool = False) -> TableValuedAlias:
    """Return a table made of the array parameters *names*. If *numbered*, its column ``n`` numbers the rows.

    The casts are needed for drivers that write parameters into the SQL text, where an array of NULLs has no type.
    """
    arrays = [cast(bind(name, type_=ARRAY(GIVEN[name])), ARRAY(GIVEN[name])) for name in names]
    typed: list[Any] = [column(name, GIVEN[name]) for name in names]
    number = {"with_ordinality": "n"} if numbered else {}
    return func.unnest(*arrays).table_valued(*typed, name="given", **number).render_derived()


def _payloads() -> TableValuedAlias:
    """Return a table made of the parameter ``payloads``, a JSON array. Its column ``n`` numbers the rows.

    An array of texts would be slower, since the driver has to escape each quotation mark in it.
    """
    documents = func.jsonb_array_elements(cast(bind("payloads", type_=Text), JSONB))
    return documents.table_valued(column("payload", JSONB), with_ordinality="n", name="document").render_derived()


@cache
def insert_job(*extra: str, moments: bool) -> Executable:
    """Insert one job. The server needs a third less time for it than for `insert_jobs` with a single job.

    Parameters: those of `GIVEN`, and one for each column in *extra*.

    Args:
        extra: The names of further columns to write.
        moments: Whether to return the id and the times as `insert_jobs` does. Otherwise only the number of inserted
            rows is returned, which is faster.
    """
    given = {name: cast(bind(name, type_=kind), kind) for name, kind in GIVEN.items()}
    written = _written({**given, "payload": cast(given["payload"], JSONB)}, extra)
    statement = _insert(written, select(*written.values()))
    return statement.returning(*_MOMENTS) if moments else statement.execution_options(preserve_rowcount=True)


@cache
def insert_jobs(*, moments: bool) -> Executable:
    """Insert the jobs whose id and key don't exist yet; returns the ids of the inserted rows, in any order.

    If another transaction has inserted the same key and not committed yet, the statement waits for its end.
    ``ON CONFLICT`` names no index, so it skips existing keys as well as existing ids. Jobs are inserted in the given
    order. Parameters: an array for each column of `GIVEN`, but instead of ``payload`` the text ``payloads``, a JSON
    array.

    Args:
        moments: Whether to return ``available_at`` and ``created_at`` as well.
    """
    given = _given([name for name in GIVEN if name != "payload"], numbered=True)
    documents = _payloads()
    written = _written({**given.c, "payload": documents.c.payload})
    rows = select(*written.values()).where(given.c.n == documents.c.n).order_by(given.c.n)
    return _insert(written, rows).returning(*(_MOMENTS if moments else _MOMENTS[:1]))


def _written(given: Mapping[str, ColumnElement[Any]], extra: Collection[str] = ()) -> dict[str, ColumnElement[Any]]:
    """Return the columns to insert, with their values. The columns that are missing get their defaults."""
    # The sum is computed in UTC: in the session's time zone a day may have 23 hours.
    later = func.timezone(_UTC, func.timezone(_UTC, func.now()) + given["delay"])
    return {
        **{name: given[name] for name in ("id", "topic", "priority", "payload", "idempotency_key")},
        "meta": cast(given["meta"], JSONB),
        "available_at": func.coalesce(given["available_at"], later, func.now()),
        **{name: bind(name, type_=JOB.c[name].type) for name in extra},
    }


def _insert(columns: Iterable[str], rows: AnySelect) -> Insert:
    """Insert *rows*, but for those whose id or key exists."""
    return insert(JOB).from_select(list(columns), rows, include_defaults=False).on_conflict_do_nothing()


class CopyJobs(ClauseElement):
    """``COPY job FROM STDIN`` with the columns `COPIED`.

    The driver has to run it, since SQLAlchemy doesn't support COPY. An id that exists is an error.
    """

    inherit_cache = True


@compiles(CopyJobs)
def _compile_copy_jobs(_element: CopyJobs, compiler: SQLCompiler, **_options: Any) -> str:
    table = compiler.process(JOB, asfrom=True)  # with the schema of the schema_translate_map
    return f"COPY {table} ({', '.join(COPIED)}) FROM STDIN"


@cache
def delete_unclaimed() -> Executable:
    """Delete jobs that no worker has claimed yet. Parameter: the array ``id``."""
    given = _given(("id",))
    return delete(JOB).where(JOB.c.id.in_(select(given.c.id)), JOB.c.claimed_at.is_(None))


@cache
def find_jobs(*, whole: bool = False) -> Executable:
    """Select the existing rows that prevented an insert: (given, id), the id that was given and the id of the row.

    This can't be part of the insert, which doesn't see rows that were committed after it began. There is one lookup for
    each row, so that no plan reads the whole table. Parameters: the arrays ``id``, ``topic`` and ``idempotency_key``.

    Args:
        whole: Whether to select the other columns of the rows as well.
    """
    given = _given(("id", "topic", "idempotency_key"))
    columns = JOB.c if whole else [JOB.c.id]
    by_key = select(*columns).where(JOB.c.topic == given.c.topic, JOB.c.idempotency_key == given.c.idempotency_key)
    by_id = select(*columns).where(JOB.c.id == given.c.id)
    there = by_key.union_all(by_id).limit(1).lateral("there")
    return select(given.c.id.label("given"), *there.c).select_from(given.join(there, true()))


@cache
def cancel_job() -> Executable:
    """Cancel a job; returns (updated_at, locked_by), or no row if the job is terminal or doesn't exist.

    Parameter: ``job_id``.
    """
    return (
        update(JOB)
        .where(JOB.c.id == bind("job_id", type_=Uuid), leaving(Event.CANCELED))
        .values(state=entering(Event.CANCELED), updated_at=func.now())
        .returning(JOB.c.updated_at, JOB.c.locked_by)
    )


@cache
def find_job() -> Executable:
    """Select (updated_at, state) of a job. Parameter: ``job_id``."""
    return select(JOB.c.updated_at, JOB.c.state).where(JOB.c.id == bind("job_id", type_=Uuid))


@cache
def replay_job() -> Executable:
    """Insert a copy of a terminal job; returns its topic, or no row if the job is not terminal or was replayed
    before.

    The payload is copied within the database: decoding it here could change a number. Parameters: ``job_id``, and
    ``id``, ``key`` and ``meta`` of the new job.
    """
    copied = {
        "id": bind("id", type_=Uuid),
        "topic": JOB.c.topic,
        "priority": JOB.c.priority,
        "payload": JOB.c.payload,
        "idempotency_key": bind("key", type_=Text),
        "meta": cast(bind("meta", type_=Text), JSONB),
    }
    original = select(*copied.values()).where(JOB.c.id == bind("job_id", type_=Uuid), in_states(TERMINAL))
    return (
        insert(JOB)
        .from_select(list(copied), original, include_defaults=False)
        .on_conflict_do_nothing()
        .returning(JOB.c.topic)
    )


@cache
def find_replay() -> Executable:
    """Select (topic, state, id) of a job: ``id`` is that of its replay, or NULL. Parameters: ``job_id``, and
    ``key``, the idempotency key of the replay.
    """
    replay = JOB.alias("replay")
    same = (replay.c.topic == JOB.c.topic) & (replay.c.idempotency_key == bind("key", type_=Text))
    return (
        select(JOB.c.topic, JOB.c.state, replay.c.id)
        .select_from(JOB.outerjoin(replay, same))
        .where(JOB.c.id == bind("job_id", type_=Uuid))
    )


@cache
def notify() -> Executable:
    """Notify the workers when the transaction commits. Parameter: ``wakeups``, an array of payloads."""
    wakeups = cast(bind("wakeups", type_=ARRAY(Text)), ARRAY(Text))
    return select(func.pg_notify(CHANNEL, func.unnest(wakeups)))


@cache
def default_isolation() -> Executable:
    """Select the isolation level that the server uses for a statement without a transaction."""
    return select(func.current_setting("default_transaction_isolation"))
