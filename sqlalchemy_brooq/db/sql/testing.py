"""Statements for the testing kit. Workers don't use them."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from sqlalchemy import (
    BigInteger,
    Executable,
    Interval,
    Text,
    Uuid,
    case,
    cast,
    column,
    func,
    literal,
    not_,
    select,
    table,
    update,
)
from sqlalchemy import bindparam as bind

from sqlalchemy_brooq.db.sql.common import PROCESSING, AnySelect, leaving
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import Event

INSTANT: Final = literal(timedelta(microseconds=1), Interval())
"""The smallest difference between two timestamps."""

_COUNTS: Final = ("n_tup_ins", "n_tup_upd", "n_tup_del")


def expire_lease() -> Executable:
    """Let the lease of the job ``job_id`` expire."""
    return (
        update(JOB)
        .where(JOB.c.id == bind("job_id", type_=Uuid), JOB.c.state == PROCESSING)
        .values(locked_until=func.now() - INSTANT, updated_at=func.now())
    )


def advance_time() -> Executable:
    """Subtract ``by`` from all times of all jobs. Rows that another transaction has locked are skipped.

    Leases end `INSTANT` earlier than that, so that a lease of exactly that length has expired. The ``claimed_at`` of
    running jobs stays as it is, since it is part of the fence.
    """
    by = bind("by", type_=Interval)
    moved = select(JOB.c.id).with_for_update(skip_locked=True, key_share=True).cte("moved")
    times = {name: JOB.c[name] - by for name in ("available_at", "created_at", "updated_at")}
    return (
        update(JOB)
        .where(JOB.c.id == moved.c.id)
        .values(
            **times,
            claimed_at=case((JOB.c.state == PROCESSING, JOB.c.claimed_at), else_=JOB.c.claimed_at - by),
            locked_until=JOB.c.locked_until - by - INSTANT,
        )
    )


def job_state() -> AnySelect:
    """Select (state, topic) of the job ``job_id``."""
    return select(JOB.c.state, JOB.c.topic).where(JOB.c.id == bind("job_id", type_=Uuid))


def unhandled_counts() -> AnySelect:
    """Count the ready jobs of topics that are not among ``served``: (topic, count)."""
    return (
        select(JOB.c.topic, func.count())
        .where(
            leaving(Event.CLAIMED),
            JOB.c.available_at <= func.now(),
            not_(JOB.c.topic.in_(bind("served", expanding=True, type_=Text))),
        )
        .group_by(JOB.c.topic)
        .order_by(JOB.c.topic)
    )


def written_tables() -> AnySelect:
    """Select (schema, name) of each table that the current transaction has written to, including savepoints that
    were rolled back.

    PostgreSQL knows this from its statistics; the setting ``track_counts`` must be on, which is the default. Tables
    that the session has written to a moment before can be among them.
    """
    counts = table(
        "pg_stat_xact_user_tables",
        column("schemaname", Text),
        column("relname", Text),
        *(column(name, BigInteger) for name in _COUNTS),
    )
    total = sum((counts.c[name] for name in _COUNTS[1:]), counts.c[_COUNTS[0]])
    return select(counts.c.schemaname, counts.c.relname).where(total > 0).order_by(*counts.c[:2])


def table_contents(schema: str, name: str) -> AnySelect:
    """Select all rows of a table as JSON text."""
    rows = table(name, schema=schema).alias("rows")
    return select(cast(func.to_jsonb(rows.table_valued()), Text)).select_from(rows)


def clock() -> AnySelect:
    """Select when the transaction began, and the current time."""
    return select(func.now(), func.clock_timestamp())
