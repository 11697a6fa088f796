"""Statements about locks: how long the current transaction waits for one, and which transaction waits for which."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import cache
from operator import attrgetter
from typing import Any, Final, TypeAlias

from sqlalchemy import (
    ColumnElement,
    DateTime,
    Dialect,
    Executable,
    Integer,
    Select,
    Text,
    TypeDecorator,
    Uuid,
    and_,
    any_,
    case,
    cast,
    column,
    exists,
    func,
    literal_column,
    null,
    select,
    table,
)
from sqlalchemy import bindparam as bind
from sqlalchemy.dialects.postgresql import ARRAY
from sqlalchemy.sql.expression import ColumnClause
from sqlalchemy.sql.selectable import TableValuedAlias
from sqlalchemy.types import TypeEngine

from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import PRIORITIES, TRANSITIONS, Event, JobState

# Parts that several statements share: tables made of array parameters, and timestamps that Python can read.


AnySelect: TypeAlias = "Select[*tuple[Any, ...]]"
"""A query for any columns. ``Select[Any]`` would be one for a single column."""
TIMESTAMP: Final = DateTime(timezone=True)


class PackedArray(TypeDecorator[Sequence[Any]]):
    """An array parameter that is sent as text, such as ``{"1","2"}``. Drivers need several times as long for a list.

    Args:
        item: The type of the array's items.
        as_text: Returns the text of an item. The text must have no quotation mark and no backslash.
    """

    impl = Text
    cache_ok = True

    def __init__(self, item: TypeEngine[Any], as_text: Callable[[Any], str]) -> None:
        super().__init__()
        self.item = item
        self.as_text = as_text

    def process_bind_param(self, value: Sequence[Any] | None, dialect: Dialect) -> str:  # noqa: ARG002 - the base class's signature
        """Return the array literal."""
        if not value:
            return "{}"
        return '{"' + '","'.join(map(self.as_text, value)) + '"}'

    def bind_expression(self, bindparam: Any) -> ColumnElement[Any]:
        """Return the array itself."""
        return cast(bindparam, ARRAY(self.item))


UUID_ARRAY: Final = PackedArray(Uuid(), attrgetter("hex"))  # without the hyphens, which take longer to make
TIMESTAMP_ARRAY: Final = PackedArray(TIMESTAMP, str)
INTEGER_ARRAY: Final = PackedArray(Integer(), str)
TEXT_ARRAY: Final = PackedArray(Text(), str)
"""For topics only: other text may have characters that would have to be escaped."""


#: The columns that identify a claim, together with its worker.
CLAIM_KEY: Final[dict[str, TypeEngine[Any]]] = {"id": UUID_ARRAY, "claimed_at": TIMESTAMP_ARRAY}


def unnest_params(
    name: str,
    columns: Mapping[str, TypeEngine[Any]],
    *,
    numbered: bool = False,
) -> TableValuedAlias:
    """Return a table made of array parameters, one for each column. If an array is too short, the column ends with
    NULLs.

    So the text of the statement doesn't depend on the number of rows.

    Args:
        name: The table's name in the statement. The parameters are called ``<name>_<column>``.
        columns: The names and types of the columns. Use `PackedArray` for columns with many values.
        numbered: Whether to add a column ``n`` that numbers the rows from 1.
    """
    arrays: list[Any] = []
    typed: list[Any] = []
    for key, kind in columns.items():
        arrays.append(bind(f"{name}_{key}", type_=kind if isinstance(kind, PackedArray) else ARRAY(kind)))
        typed.append(column(key, kind.item if isinstance(kind, PackedArray) else kind))
    if numbered:
        return func.unnest(*arrays).table_valued(*typed, with_ordinality="n", name=name).render_derived()
    return func.unnest(*arrays).table_valued(*typed, name=name).render_derived()


def in_array(target: ColumnElement[Any], ids: AnySelect) -> ColumnElement[bool]:
    """Match rows whose *target* is among the values that *ids* selects.

    The values are made one array. With a join the planner may read a whole table without statistics for a hash join.
    """
    return target == func.any(func.array(ids.scalar_subquery()))


def clamp_timestamp(moment: ColumnElement[datetime]) -> ColumnElement[datetime]:
    """Return *moment*, which must not be NULL, limited to the years that Python's ``datetime`` has.

    Plain SQL may have written others, such as ``-infinity``.
    """
    first, last = (cast(literal_column(f"'{year}-06-01Z'"), TIMESTAMP) for year in ("0001", "9999"))
    return func.greatest(func.least(moment, last, type_=TIMESTAMP), first, type_=TIMESTAMP)


def clamp_nullable(moment: ColumnElement[datetime]) -> ColumnElement[datetime]:
    """`clamp_timestamp` for a *moment* that may be NULL."""
    return case((moment.is_(None), null()), else_=clamp_timestamp(moment))


# The condition that guards every write about a claim, and states as SQL literals.


def state_literal(state: JobState) -> ColumnClause[str]:
    """Return *state* as a SQL literal. With a bound parameter a generic plan can't use the partial indexes."""
    return literal_column(f"'{state}'")


def in_states(states: Iterable[JobState]) -> ColumnElement[bool]:
    """Match rows in one of *states*, written in the same order as in the conditions of the indexes."""
    wanted = frozenset(states)
    return JOB.c.state.in_([state_literal(state) for state in JobState if state in wanted])


def leaving(event: Event) -> ColumnElement[bool]:
    """Match rows in a state that *event* may change."""
    leaves, _ = TRANSITIONS[event]
    return in_states(leaves)


def entering(event: Event) -> ColumnClause[str]:
    """Return the state that *event* leads to."""
    _, enters = TRANSITIONS[event]
    return state_literal(enters)


def any_priority() -> ColumnElement[bool]:
    """Match every row. A query without this condition can't use the index ``job_ready``: see
    `model.LEVEL_PREDICATE`.
    """
    return JOB.c.priority >= literal_column(str(PRIORITIES[0]))


def leased() -> ColumnElement[bool]:
    """Match claimed rows, written like the condition of the index ``job_leased``. All have a lease."""
    return and_(JOB.c.state == PROCESSING, JOB.c.locked_until.is_not(None))


PROCESSING: Final = state_literal(JobState.PROCESSING)


def held(job_id: Any, worker: Any, claimed_at: Any) -> ColumnElement[bool]:
    """Match the row of a claim only as long as the claim still holds the job.

    ``claimed_at`` is part of the condition: a worker may lose its lease and then claim the same job again, and must not
    change the later claim with the outcome of the earlier one.

    Args:
        job_id: The id of the job. Each argument is a value, a bound parameter or a column.
        worker: The name of the worker that claimed it.
        claimed_at: The job's ``claimed_at`` when it was claimed.
    """
    return and_(
        JOB.c.id == job_id,
        JOB.c.state == PROCESSING,
        JOB.c.locked_by == worker,
        JOB.c.claimed_at == claimed_at,
    )


_LOCKS: Final = table("pg_locks", column("transactionid"), column("pid"), column("granted"), schema="pg_catalog")


@cache
def set_lock_timeout() -> Executable:
    """Set ``lock_timeout`` for the current transaction; returns the previous value as ``before``.

    Parameter: ``limit``, such as ``500ms``; ``0`` means no limit.
    """
    before = func.current_setting("lock_timeout").label("before")
    return select(before, func.set_config("lock_timeout", bind("limit", type_=Text), True))


@cache
def is_blocking_lock_holder() -> Executable:
    """Select whether the transaction that has locked a job's row waits for the current transaction.

    False if several transactions share the lock. Parameter: ``job_id``.
    """
    holder = _LOCKS.alias("holder")
    # A locked row has the id of the locking transaction in xmax, and each transaction holds a lock on its own id.
    holds = and_(holder.c.transactionid == literal_column("xmax"), holder.c.granted)
    waits = func.pg_backend_pid() == any_(func.pg_blocking_pids(holder.c.pid))
    return select(exists().select_from(JOB.join(holder, holds)).where(JOB.c.id == bind("job_id", type_=Uuid), waits))
