"""Statements for the limits that are set at run time.

Workers only read ``brooq_override``, so a transaction that has changed a row delays no claim.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from sqlalchemy import any_, cast, delete, func, or_, select, update
from sqlalchemy.dialects.postgresql import array, insert
from sqlalchemy.sql.expression import ColumnElement, Executable
from sqlalchemy.types import Text

from sqlalchemy_brooq.db.sql.common import AnySelect, clamp_timestamp
from sqlalchemy_brooq.models import OVERRIDE
from sqlalchemy_brooq.models.attribution import Attribution

_HAS_LIMIT: Final = or_(OVERRIDE.c.rate_limit.is_not(None), OVERRIDE.c.global_concurrency.is_not(None))


def set_values(topic: str, limits: Mapping[str, Any], attribution: Attribution) -> Executable:
    """Write *limits* into the override of *topic*, or create it; returns a row unless nothing has changed."""
    values = {**limits, "changed_by": attribution.by, "reason": attribution.reason}
    statement = insert(OVERRIDE).values(topic=topic, **values)
    written = {name: statement.excluded[name] for name in (*values, "changed_at")}
    differs = or_(*(OVERRIDE.c[name].is_distinct_from(statement.excluded[name]) for name in values))
    statement = statement.on_conflict_do_update(index_elements=[OVERRIDE.c.topic], set_=written, where=differs)
    return statement.returning(OVERRIDE.c.topic)


def clear_values(topic: str, names: Collection[str], attribution: Attribution) -> Executable:
    """Remove the limits called *names* from the override of *topic*; returns a row if it had one of them."""
    has_one = or_(*(OVERRIDE.c[name].is_not(None) for name in names))
    values = {**dict.fromkeys(names), "changed_by": attribution.by, "reason": attribution.reason}
    statement = update(OVERRIDE).where(OVERRIDE.c.topic == topic, has_one)
    return statement.values(**values, changed_at=func.now()).returning(OVERRIDE.c.topic)


def delete_empty(topic: str) -> Executable:
    """Delete the override of *topic* if it has no limit left."""
    return delete(OVERRIDE).where(OVERRIDE.c.topic == topic, ~_HAS_LIMIT)


def overrides(topics: Collection[str] = ()) -> AnySelect:
    """Select the overrides of *topics*, by default of all, for display."""
    columns = OVERRIDE.c["topic", "rate_limit", "global_concurrency", "changed_by", "reason"]
    statement = select(*columns, clamp_timestamp(OVERRIDE.c.changed_at).label("changed_at")).where(_HAS_LIMIT)
    return statement.where(OVERRIDE.c.topic.in_(topics)) if topics else statement


def overrides_array(topics: ColumnElement[Any]) -> ColumnElement[Any]:
    """Return an array with [topic, rate_limit, global_concurrency] as text for each override of *topics*, or NULL."""
    row = array([OVERRIDE.c.topic, OVERRIDE.c.rate_limit, cast(OVERRIDE.c.global_concurrency, Text)])
    return select(func.array_agg(row)).where(OVERRIDE.c.topic == any_(topics)).scalar_subquery()
