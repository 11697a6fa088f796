"""Statements that delete old terminal rows. They can't delete others."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Any, Final
from uuid import UUID

from sqlalchemy import (
    ColumnElement,
    Executable,
    Integer,
    Interval,
    Uuid,
    and_,
    case,
    delete,
    func,
    select,
    tuple_,
)
from sqlalchemy import bindparam as bind

from sqlalchemy_brooq.db.sql.common import TIMESTAMP, AnySelect, clamp_timestamp, in_array, in_states
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import TERMINAL, JobState

START_CURSOR: Final[Mapping[str, Any]] = MappingProxyType(
    {"after_at": datetime.min.replace(tzinfo=UTC), "after_id": UUID(int=0)}
)
"""The parameters for the first batch of a round: it begins before any row."""
_ENDED: Final = clamp_timestamp(JOB.c.updated_at).label("updated_at")
"""When the row ended. Plain SQL may have written a time that Python does not have."""
_ID: Final = "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$"


def candidates(states: Iterable[JobState]) -> AnySelect:
    """Select (id, updated_at) of the oldest rows in *states* that are older than ``ttl``.

    Parameters: ``ttl``, ``batch``, the number of rows, and ``after_at`` and ``after_id``: the ``updated_at`` and ``id``
    of the last row of the batch before.
    """
    after = tuple_(bind("after_at", type_=TIMESTAMP), bind("after_id", type_=Uuid))
    return (
        select(JOB.c.id, _ENDED)
        .where(_due(states), tuple_(JOB.c.updated_at, JOB.c.id) > after)
        .order_by(JOB.c.updated_at, JOB.c.id)
        .limit(bind("batch", type_=Integer))
    )


def purge(states: Iterable[JobState]) -> Executable:
    """Delete the rows that `candidates` selects; returns (topic, updated_at, id) of each. Parameters as for
    `candidates`.
    """
    return _delete(candidates(states).with_for_update(skip_locked=True))


def purge_one(states: Iterable[JobState]) -> Executable:
    """Delete the row ``id`` if it is older than ``ttl``; returns the same as `purge`."""
    chosen = select(JOB.c.id).where(JOB.c.id == bind("id", type_=Uuid), _due(states))
    return _delete(chosen.with_for_update(skip_locked=True))


def _due(states: Iterable[JobState]) -> ColumnElement[bool]:
    chosen = frozenset(states)
    if not chosen <= TERMINAL:
        raise ValueError(f"retention deletes terminal rows only, not {sorted(chosen - TERMINAL)}")
    is_old = JOB.c.updated_at < func.now() - bind("ttl", type_=Interval)
    return and_(in_states(chosen), is_old, _replays_nothing_that_is_kept())


def _replays_nothing_that_is_kept() -> ColumnElement[bool]:
    """Return the condition that the row is no replay, or that its original is gone.

    Without its replay, the original could be replayed again.
    """
    original = JOB.alias("original")
    replayed = func.jsonb_extract_path_text(JOB.c.meta, "replays")
    # Plain SQL may have written anything, and what is no id would stop retention for all rows.
    is_original = original.c.id == case((replayed.regexp_match(_ID), replayed.cast(Uuid)))
    # One look at the primary key for each row; PostgreSQL may turn an EXISTS into a join that reads the whole table.
    return select(original.c.id).where(is_original).scalar_subquery().is_(None)


def _delete(chosen: AnySelect) -> Executable:
    # A CTE runs once. A subquery with LIMIT may run again for each row, and select more rows.
    old = chosen.cte("old").prefix_with("MATERIALIZED")
    return delete(JOB).where(in_array(JOB.c.id, select(old.c.id))).returning(JOB.c.topic, _ENDED, JOB.c.id)
