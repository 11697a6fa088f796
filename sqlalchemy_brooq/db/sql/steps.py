"""Statements for ``brooq_step``, which stores what a job has done so far.

Storing any `StepKind` but a sleep is progress, which resets the job's attempts in the same transaction
(`renewed_attempts`). A replay that continues a job gets a copy of the rows, except for the failures that it repeats;
see `HANDLED`.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from functools import cache
from typing import Any, Final

from sqlalchemy import Update, any_, bindparam, cast, func, literal, literal_column, or_, select, update
from sqlalchemy.dialects.postgresql import JSONB, insert
from sqlalchemy.sql.expression import ColumnElement, Executable, FromClause
from sqlalchemy.types import Text

from sqlalchemy_brooq.db.sql.common import (
    JOB_ID,
    NOW,
    TEXT_ARRAY,
    TIMESTAMP,
    WORKER,
    AnySelect,
    in_array,
    leased,
    leaving,
    materialized,
    merged_meta,
    owned,
    per_row,
)
from sqlalchemy_brooq.models import JOB, MESSAGE, STEP, StepKind
from sqlalchemy_brooq.states import HOOK_FOR, Event

_META: Final = cast(JOB.c.meta, Text).label("meta")

HANDLED: Final = "handled"
"""A key in the stored value of a failed step or a timed-out wait: whether the task caught the error and went on.

It is false at first, and becomes true when a step that the task has called afterwards is stored. A replay does not
repeat a handled failure: a task that refunded an order after shipping failed must not ship it after all.
"""


def kind_literal(kind: StepKind) -> ColumnElement[str]:
    """Return *kind* as an SQL literal."""
    return literal_column(f"'{kind}'", Text())


def of_kind(*kinds: StepKind) -> ColumnElement[bool]:
    """Match the rows of ``brooq_step`` that have one of *kinds*."""
    return STEP.c.kind.in_([kind_literal(kind) for kind in kinds])


def load_steps() -> Executable:
    """Select (name, kind, data, created_at, now) of the steps of the job ``job_id``. The data is JSON text."""
    return select(*_columns(STEP)).where(STEP.c.job_id == JOB_ID)


def save_step(*, is_progress: bool, marks_handled: bool = False) -> Executable:
    """Insert a job's step unless it exists; returns the stored row, with the columns of `load_steps`.

    Parameters: ``step``, ``step_kind``, ``json``, and those of `while_owned`.

    Args:
        is_progress: Whether to also reset the job's ``attempts`` and ``requeues``; see `renewed_attempts`.
        marks_handled: Whether to also mark as `HANDLED` the steps in the array ``failures``, and the timeouts of the
            messages in the array ``timeouts``.
    """
    data = cast(bindparam("json", type_=Text), JSONB)
    row = while_owned(bindparam("step", type_=Text), bindparam("step_kind", type_=Text), data)
    saved = (
        insert(STEP)
        .from_select(["job_id", "name", "kind", "data"], row)
        .on_conflict_do_update(index_elements=STEP.primary_key, set_={"data": STEP.c.data})
    )
    if not is_progress:
        return saved.returning(*_columns(STEP))
    step = saved.returning(STEP).cte("saved")
    job_id = select(step.c.job_id).scalar_subquery()
    values = renewed_attempts(is_running=True)
    would_change = or_(*(JOB.c[name] != value for name, value in values.items()))
    updates = [update(JOB).where(JOB.c.id == job_id, would_change).values(values).cte("renewed")]
    if marks_handled:
        mark = handled_mark(is_handled=True)
        failures = update(STEP).where(of_kind(StepKind.FAILURE)).values(data=STEP.c.data.concat(mark))
        timeouts = update(MESSAGE).values(value=mark)
        for table, names, marking in (STEP, "failures", failures), (MESSAGE, "timeouts", timeouts):
            is_listed = table.c.name == any_(bindparam(names, type_=TEXT_ARRAY))
            updates.append(marking.where(table.c.job_id == job_id, is_listed).cte(names))
    return select(*_columns(step)).add_cte(*updates)


def handled_mark(*, is_handled: bool) -> ColumnElement[Any]:
    """Return a JSON object with only the key `HANDLED`."""
    return literal_column(f"'{json.dumps({HANDLED: is_handled})}'::jsonb", JSONB)


@cache
def update_owned(*columns: str) -> Executable:
    """Merge the object ``json`` into a job's ``meta``, and set each of *columns* to ``new_<column>``.

    Returns the new ``meta`` as JSON text, or no row if the lease is lost or the job is locked. The other parameters are
    those of `while_owned`.
    """
    job = while_owned().cte("owned_job")
    values = {name: bindparam(f"new_{name}", type_=JOB.c[name].type) for name in columns}
    return _update_meta().where(JOB.c.id == select(job).scalar_subquery()).values(values).returning(_META)


def update_unfinished(field: str, values: Collection[str]) -> Executable:
    """Merge the object ``json`` into the ``meta`` of the unfinished jobs with one of *values* in a payload's *field*.

    Returns (id, state, meta), with ``meta`` as JSON text. Failure hooks are left out. No index serves the condition,
    so the statement reads all unfinished jobs.
    """
    has_value = JOB.c.payload[field].astext == any_(literal(list(values), TEXT_ARRAY))
    is_hook = func.jsonb_extract_path(JOB.c.meta, HOOK_FOR).is_not(None)
    jobs = select(JOB.c.id).where(leaving(Event.CLAIMED) | leased(), has_value, ~is_hook)
    locked = jobs.order_by(JOB.c.id).with_for_update(key_share=True).correlate(None)
    return _update_meta().where(in_array(JOB.c.id, locked)).returning(JOB.c.id, JOB.c.state, _META)


def _update_meta() -> Update:
    merged = per_row(merged_meta(cast(bindparam("json", type_=Text), JSONB)))
    # updated_at is indexed. If it stays the same, PostgreSQL can update the row without touching any index.
    return update(JOB).values(meta=merged, updated_at=JOB.c.updated_at)


def renewed_attempts(*, is_running: bool) -> dict[str, int]:
    """Return ``attempts`` and ``requeues`` for a job that has made progress, and so gets all its attempts back.

    If the job *is_running*, the current attempt counts as the first.
    """
    return {"attempts": int(is_running), "requeues": 0}


def while_owned(*values: ColumnElement[Any]) -> AnySelect:
    """Select a job's ID and *values* for an INSERT, or no row if the lease is lost or the job is locked.

    The lock keeps the reaper from requeuing the job before the row commits. Parameters: ``owned_id``, ``worker`` and
    ``owned_claimed_at``.
    """
    fence = owned(bindparam("owned_id"), WORKER, bindparam("owned_claimed_at", type_=TIMESTAMP))
    return materialized(select(JOB.c.id, *values).where(fence).with_for_update(key_share=True, skip_locked=True))


def _columns(step: FromClause) -> tuple[ColumnElement[Any], ...]:
    return step.c.name, step.c.kind, cast(step.c.data, Text).label("data"), step.c.created_at, NOW.label("now")
