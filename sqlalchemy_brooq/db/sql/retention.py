"""Statements that delete old finished jobs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final

from sqlalchemy import Table, and_, bindparam, delete, func, select, text, true, tuple_
from sqlalchemy.sql.expression import ColumnElement, Executable
from sqlalchemy.types import Integer, Interval, Uuid

from sqlalchemy_brooq.db.sql.common import (
    IN_CHUNK,
    TIMESTAMP,
    AnySelect,
    clamp_timestamp,
    exact_interval,
    in_array,
    in_states,
    job_column,
    replayed_id,
)
from sqlalchemy_brooq.db.sql.dependencies import child_ids, is_needed
from sqlalchemy_brooq.models import DEPENDENCY, JOB, MESSAGE, STEP, WAIT
from sqlalchemy_brooq.states import TERMINAL, JobState
from sqlalchemy_brooq.util.uuid7 import MIN_ID

START_CURSOR: Final[Mapping[str, Any]] = {"after_at": datetime.min.replace(tzinfo=UTC), "after_id": MIN_ID}
"""The cursor parameters of the first chunk."""
OWNED_TABLES: Final = (DEPENDENCY, STEP, MESSAGE, WAIT)
"""The tables whose rows belong to a job through their column ``job_id``, and are deleted with that job."""
_CHUNK_SIZE: Final = bindparam("chunk_size", type_=Integer)
_FINISHED_AT: Final = clamp_timestamp(JOB.c.updated_at).label("updated_at")


def candidates(states: Iterable[JobState]) -> AnySelect:
    """Select and lock (id, updated_at) of the oldest ``chunk_size`` unlocked jobs in *states* older than ``ttl``.

    The parameters ``after_at`` and ``after_id`` are the ``updated_at`` and ``id`` of the previous chunk's last row.
    """
    after = tuple_(bindparam("after_at", type_=TIMESTAMP), bindparam("after_id", type_=Uuid))
    return (
        select(JOB.c.id, _FINISHED_AT)
        .where(_due(states), tuple_(JOB.c.updated_at, JOB.c.id) > after)
        .order_by(JOB.c.updated_at, JOB.c.id)
        .limit(_CHUNK_SIZE)
        .with_for_update(skip_locked=True)
    )


def candidates_among_children(states: Iterable[JobState]) -> AnySelect:
    """Like `candidates` without a cursor, for the children of the jobs in the array ``job_id``; selects their IDs."""
    children = select(JOB.c.id).where(in_array(JOB.c.id, child_ids()), _due(states).is_(true()))  # IS TRUE: by ID
    return children.limit(_CHUNK_SIZE).with_for_update(skip_locked=True)


@cache
def purge() -> Executable:
    """Delete the locked `candidates` in the array ``job_id``; returns (id, topic, state) of each.

    It checks `is_needed` again, because a new child may have been committed after `candidates` took its snapshot and
    before it locked the job.
    """
    return delete_jobs(IN_CHUNK, ~is_needed())


def delete_jobs(*conditions: ColumnElement[bool]) -> Executable:
    """Delete the jobs that meet *conditions*, with their rows in `OWNED_TABLES`; returns (id, topic, state) of each."""
    jobs = delete(JOB).where(*conditions).returning(*JOB.c["id", "topic", "state"]).cte("deleted")
    owned = (delete(table).where(in_array(table.c.job_id, select(jobs.c.id))).cte() for table in OWNED_TABLES)
    return select(jobs).add_cte(*owned)


@cache
def sweep(table: Table) -> Executable:
    """Delete rows of *table* whose job no longer exists, among the next ``chunk_size`` rows after the job ``after_id``.

    Returns the last ``job_id`` that was examined, or no row if the end of the table was reached.
    """
    following = select(table.c.job_id).where(table.c.job_id > bindparam("after_id", type_=Uuid))
    page = following.order_by(table.c.job_id).limit(_CHUNK_SIZE).cte("page")
    orphans = select(page).where(job_column("id", page.c.job_id).is_(None))
    swept = delete(table).where(in_array(table.c.job_id, orphans)).cte("swept")
    return select(page).offset(_CHUNK_SIZE - 1).add_cte(swept)


def check_constraints_immediately() -> Executable:
    """Make deferred constraints and triggers fail the statement that violates them, instead of the commit."""
    return text("SET CONSTRAINTS ALL IMMEDIATE")


def _due(states: Iterable[JobState]) -> ColumnElement[bool]:
    selected = frozenset(states)
    if not selected <= TERMINAL:
        raise ValueError(f"retention deletes terminal rows only, not {sorted(selected - TERMINAL)}")
    is_old = JOB.c.updated_at < func.now() - exact_interval(bindparam("ttl", type_=Interval))
    return and_(in_states(selected), is_old, _has_no_original(), ~is_needed())


def _has_no_original() -> ColumnElement[bool]:
    """Match the jobs that are not the replay of a job that still exists.

    A replay is the only record that its original was replayed, so deleting it first would allow a second replay.
    """
    return job_column("id", replayed_id()).is_(None)
