"""Statements that declare, fire and list schedules."""

from __future__ import annotations

from datetime import timedelta
from functools import cache
from typing import Any, Final

from sqlalchemy import and_, any_, bindparam, case, cast, exists, func, or_, select, update
from sqlalchemy.dialects.postgresql import ARRAY, JSONB, array, insert
from sqlalchemy.sql.expression import ColumnElement, Executable
from sqlalchemy.types import Float, Text, Uuid

from sqlalchemy_brooq.db.sql import common
from sqlalchemy_brooq.db.sql.common import NOW, AnySelect, clamp_timestamp, unnest_params
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.schedules import ARGUMENTS, HAS_DUE_TICK, IS_DECLARED, MARK_PLANNED, SCHEDULE, TIMING
from sqlalchemy_brooq.states import TERMINAL

_C: Final = SCHEDULE.c
_IS_NAMED: Final = _C.name == any_(bindparam("names", type_=ARRAY(Text)))
_IS_EDITED: Final = and_(
    # If the INSERT did not record the timing, the ticks count from the row's creation.
    _C.planned_timezone.is_not(None),
    _C.planned_paused.is_not(None),
    or_(*(_C[name].is_distinct_from(_C[f"planned_{name}"]) for name in TIMING)),
)
"""Matches schedules whose timing was changed after their next tick was planned, so it differs from ``planned_*``."""
# Plain SQL can write intervals, timestamps and JSON that the driver cannot decode, which would fail a whole chunk.
_DEFINITION: Final[tuple[ColumnElement[Any], ...]] = (
    *_C["name", "topic", "cron", "timezone", "priority", "missed", "overlap", "paused", "last_job_id", "last_error"],
    *(cast(func.extract("epoch", _C[name]), Float).label(f"{name}_seconds") for name in ("every", "catch_up")),
    NOW.label("as_of"),
)


def _as_text(*names: str) -> list[ColumnElement[str]]:
    return [cast(_C[name], Text).label(name) for name in names]


# Firing


def lock_all() -> AnySelect:
    """Select and lock all schedules, skipping those that another transaction has locked.

    The column ``since`` is the time after which ticks have yet to be fired. It is ``fired_until`` or, for a schedule
    whose timing was edited, not before now.
    """
    since = case((_IS_EDITED, func.greatest(_C.fired_until, func.now())), else_=_C.fired_until)
    rows = select(*_DEFINITION, *_as_text("payload", "headers", "job_options"), clamp_timestamp(since).label("since"))
    rows = rows.add_columns(_C.earlier_job_ids, _C.on_failure, and_(_IS_EDITED, HAS_DUE_TICK).label("edit_drops_ticks"))
    return rows.with_for_update(skip_locked=True, key_share=True)


def lock_named() -> AnySelect:
    """Like `lock_all` for the schedules in the parameter ``names``, but wait for their locks."""
    return lock_all().where(_IS_NAMED).with_for_update(key_share=True)


@cache
def lock_due(limit: int | None, within: timedelta = timedelta(0)) -> AnySelect:
    """Like `lock_all`, for up to *limit* schedules that are due now or *within* that time, earliest first.

    A schedule that is declared in code is only included if its name is in the array parameter ``names``.
    """
    rows = lock_all().where(_C.due_at <= func.statement_timestamp() + within, _C.declared_at.is_(None) | _IS_NAMED)
    return rows.order_by(_C.due_at).limit(limit)


@cache
def next_due(within: timedelta) -> AnySelect:
    """Select (due_at, now) for the schedule that is due next, if that is *within* the given time.

    It locks the row as `lock_due` does, in order to skip a schedule that another transaction has locked. That schedule
    would otherwise hide the one after it.
    """
    return lock_due(1, within).with_only_columns(clamp_timestamp(_C.due_at), func.statement_timestamp())


@cache
def unfinished_jobs() -> AnySelect:
    """Select those IDs in the array parameter ``ids`` whose jobs have not finished."""
    is_given = JOB.c.id == any_(bindparam("ids", type_=common.UUID_ARRAY))
    return select(JOB.c.id).where(is_given, ~common.in_states(TERMINAL))


@cache
def advance() -> Executable:
    """Record up to when the locked schedules have fired, and when they fire next.

    Parameters: ``names``, and an array ``new_<column>`` for ``name``, ``fired_until``, ``next_at``, ``last_job_id`` and
    ``last_error``.
    """
    times = dict.fromkeys(("fired_until", "next_at"), common.TIMESTAMP_ARRAY)
    new = unnest_params("new", {"name": Text(), "last_job_id": Uuid(), "last_error": Text(), **times})
    values = {name: column for name, column in new.c.items() if name != "name"}
    return update(SCHEDULE).where(_IS_NAMED, _C.name == new.c.name).values(**values, **MARK_PLANNED)


def set_columns(name: str, **values: object) -> Executable:
    """Update the schedule *name*."""
    return update(SCHEDULE).filter_by(name=name).values(values)


# Declaring. The parameters are an array ``given_*`` for each key of a `ScheduleDeclaration`.


def _declared_values() -> tuple[dict[str, Any], ColumnElement[str]]:
    types = {name: _C[name].type for name in (*ARGUMENTS, "job_options")}
    sent = {name: Text() if isinstance(type_, JSONB) else type_ for name, type_ in types.items()}
    given = unnest_params("given", {**sent, "fingerprint": Text()})
    values = {name: cast(given.c[name], type_) for name, type_ in types.items()}
    return {**values, "declared_at": func.now()}, given.c.fingerprint


@cache
def insert_declared() -> Executable:
    """Insert the declared schedules that have no row; returns their names."""
    values, fingerprint = _declared_values()
    values |= {"declarations": array([fingerprint]), **{f"planned_{name}": values[name] for name in TIMING}}
    # ON CONFLICT alone would wait for a transaction that has updated the row.
    rows = select(*(value.label(name) for name, value in values.items())).where(
        ~exists().where(_C.name == values["name"])
    )
    inserted = insert(SCHEDULE).from_select(list(values), common.materialized(rows.order_by(values["name"])))
    return inserted.on_conflict_do_nothing().returning(_C.name)


@cache
def renew_declared() -> Executable:
    """Update the rows of the schedules that this worker declares in code, except for ``paused``; returns their names.

    Locked rows are skipped. The column ``declarations`` lists the fingerprints of the definitions that a row has had,
    newest first. A definition that is not in the list replaces the current one at once. A definition that was replaced
    must wait until no worker renews the current one, so that an old worker cannot undo a deploy. Also takes ``names``.
    """
    values, fingerprint = _declared_values()
    name, _ = values.pop("name"), values.pop("paused")
    is_superseded = and_(func.array_position(_C.declarations, fingerprint) > 1, IS_DECLARED)
    values["declarations"] = func.array_prepend(fingerprint, func.array_remove(_C.declarations, fingerprint))
    unlocked = select(_C.name).where(_IS_NAMED).with_for_update(skip_locked=True, key_share=True).correlate(None)
    rows = update(SCHEDULE).where(_C.name == name, common.in_array(_C.name, unlocked), is_superseded.is_not(True))
    return rows.values(values).returning(_C.name)


# Reporting


def page(prefix: str, after: str | None, limit: int, *, payload: bool) -> AnySelect:
    """Select the schedules whose name starts with *prefix*, in the order of their names."""
    status = _status()
    rows = select(
        *_DEFINITION,
        *(_as_text("payload") if payload else ()),
        status.label("status"),
        case((status == "active", clamp_timestamp(_C.next_at))).label("next_at"),
        _C.declared_at.is_not(None).label("declared"),
        select(JOB.c.state).where(JOB.c.id == _C.last_job_id).label("last_job_state"),
    )
    rows = rows.where(_C.name.startswith(prefix, autoescape=True), _C.name > (after or ""))
    return rows.order_by(_C.name).limit(limit)


def invalid() -> AnySelect:
    """Select the schedules that should fire but cannot, in the order of their names: (name, last_error)."""
    return select(_C.name, _C.last_error).where(_status() == "invalid").order_by(_C.name)


def paused(limit: int) -> AnySelect:
    """Select the names of the first *limit* paused schedules, and how many there are: (name, total)."""
    rows = select(_C.name, func.count().over().label("total")).where(_C.paused, IS_DECLARED.is_not(False))
    return rows.order_by(_C.name).limit(limit)


def late(wait: timedelta, limit: int) -> AnySelect:
    """Select up to *limit* schedules whose tick has been due for *wait*, latest last: (name, seconds).

    Unlike `lateness`, this includes the schedules that no worker declares any more, as when none is running.
    """
    seconds = cast(func.extract("epoch", func.now() - clamp_timestamp(_C.next_at)), Float).label("seconds")
    is_late = _C.next_at <= func.now() - common.exact_interval(wait), ~_C.paused, _C.last_error.is_(None)
    return select(_C.name, seconds).where(*is_late).order_by(_C.next_at, _C.name).limit(limit)


def _status() -> ColumnElement[str]:
    inactive = (_C.paused, "paused"), (~IS_DECLARED, "undeclared"), (_C.last_error.is_not(None), "invalid")
    return case(*inactive, else_="active")


def lateness() -> AnySelect:
    """Select how long each topic's oldest unfired tick has been due: (topic, seconds)."""
    seconds = cast(func.extract("epoch", func.now() - clamp_timestamp(func.min(_C.next_at))), Float)
    is_late = _C.due_at <= func.now(), ~_C.paused, ~_IS_EDITED, IS_DECLARED.is_not(False)
    return select(_C.topic, func.greatest(seconds, 0)).where(*is_late).group_by(_C.topic)
