"""Statements that delete old finished jobs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final
from uuid import UUID

from sqlalchemy import and_, bindparam, case, delete, func, select, text, tuple_
from sqlalchemy.sql.expression import ColumnElement, Executable
from sqlalchemy.types import Integer, Interval, Uuid

from sqlalchemy_brooq.db.sql.common import TIMESTAMP, AnySelect, clamp_timestamp, in_array, in_states
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import TERMINAL, JobState

START_CURSOR: Final[Mapping[str, Any]] = {"after_at": datetime.min.replace(tzinfo=UTC), "after_id": UUID(int=0)}
"""The cursor parameters of the first batch."""
_FINISHED_AT: Final = clamp_timestamp(JOB.c.updated_at).label("updated_at")
_UUID_PATTERN: Final = "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$"


def candidates(states: Iterable[JobState]) -> AnySelect:
    """Select (id, updated_at) of the oldest ``batch`` jobs in *states* that are older than ``ttl``.

    The parameters ``after_at`` and ``after_id`` are the ``updated_at`` and ``id`` of the previous batch's last row.
    """
    after = tuple_(bindparam("after_at", type_=TIMESTAMP), bindparam("after_id", type_=Uuid))
    return (
        select(JOB.c.id, _FINISHED_AT)
        .where(_due(states), tuple_(JOB.c.updated_at, JOB.c.id) > after)
        .order_by(JOB.c.updated_at, JOB.c.id)
        .limit(bindparam("batch", type_=Integer))
    )


def purge(states: Iterable[JobState]) -> Executable:
    """Delete the unlocked rows that `candidates` selects; returns (topic, updated_at, id) of each."""
    return _delete(candidates(states).with_for_update(skip_locked=True))


def purge_one(states: Iterable[JobState]) -> Executable:
    """Delete the row ``id`` if it is older than ``ttl``; returns the same as `purge`."""
    selected = select(JOB.c.id).where(JOB.c.id == bindparam("id", type_=Uuid), _due(states))
    return _delete(selected.with_for_update(skip_locked=True))


def check_constraints_immediately() -> Executable:
    """Make deferred constraints and triggers fail the statement that violates them, instead of the commit."""
    return text("SET CONSTRAINTS ALL IMMEDIATE")


def _due(states: Iterable[JobState]) -> ColumnElement[bool]:
    selected = frozenset(states)
    if not selected <= TERMINAL:
        raise ValueError(f"retention deletes terminal rows only, not {sorted(selected - TERMINAL)}")
    is_old = JOB.c.updated_at < func.now() - bindparam("ttl", type_=Interval)
    return and_(in_states(selected), is_old, _has_no_original())


def _has_no_original() -> ColumnElement[bool]:
    """Match jobs that are not the replay of an existing job. Deleting such a replay would allow a second one."""
    original = JOB.alias("original")
    replayed = func.jsonb_extract_path_text(JOB.c.meta, "replays")
    # Plain SQL can write anything to meta, and a failed cast would stop retention for all jobs.
    is_original = original.c.id == case((replayed.regexp_match(_UUID_PATTERN), replayed.cast(Uuid)))
    # One primary key lookup per row. PostgreSQL may turn EXISTS into a join that scans the table.
    return select(original.c.id).where(is_original).scalar_subquery().is_(None)


def _delete(selected: AnySelect) -> Executable:
    # A CTE runs once. A subquery with LIMIT may run again for each row, and select more rows.
    old = selected.cte("old").prefix_with("MATERIALIZED")
    return delete(JOB).where(in_array(JOB.c.id, select(old.c.id))).returning(JOB.c.topic, _FINISHED_AT, JOB.c.id)
