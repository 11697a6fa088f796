"""Statements used only by the test helpers.

The array parameter ``older_id`` has the IDs of the open jobs from before the test, which the helpers leave alone.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from sqlalchemy import and_, bindparam, case, cast, column, delete, func, insert, literal, select, table, update
from sqlalchemy.sql.expression import ColumnElement, Executable, Update
from sqlalchemy.types import Interval, Text

from sqlalchemy_brooq.db.sql.common import (
    JOB_ID,
    TIMESTAMP,
    UUID_ARRAY,
    AnySelect,
    among,
    blocked,
    exact_interval,
    in_states,
    leaving,
    needs_hook,
    not_paused_or_held,
    per_row,
    processing,
    skip_locked,
    state_literal,
    topic_group,
    update_keeping_timestamp,
)
from sqlalchemy_brooq.models import HOLD, JOB, KEY, STEP, WAIT
from sqlalchemy_brooq.states import TERMINAL, Event, JobState

_BY: Final = exact_interval(bindparam("by", type_=Interval))
_MICROSECOND: Final = literal(timedelta(microseconds=1), Interval())
_OLDER_IDS: Final = select(func.unnest(bindparam("older_id", (), type_=UUID_ARRAY)))

NOT_OLDER: Final = ~among(JOB.c.id, _OLDER_IDS)
"""Matches the jobs of a test: those that are not in the optional array ``older_id``."""


def existing_jobs() -> AnySelect:
    """Select (id, is_open) of all jobs. A job is open if it is unfinished, or its failure hook is not enqueued yet."""
    return select(JOB.c.id, ~in_states(TERMINAL) | needs_hook())


def older_blocking_jobs() -> AnySelect:
    """Select unfinished jobs from before the test that may keep a ready job of the test from starting under a limit.

    Returns (topic, id, is_running, has_same_key, has_same_topic), with one example ``id`` for each combination of the
    other columns. The jobs of topics that share a `Limit` are compared too; see `topic_group`.
    """
    older = JOB.alias("older_job")
    is_running = (older.c.state == state_literal(JobState.PROCESSING)).label("is_running")
    has_same_key = older.c.concurrency_key.is_not_distinct_from(JOB.c.concurrency_key).label("has_same_key")
    traits = is_running, has_same_key, (older.c.topic == JOB.c.topic).label("has_same_topic")
    is_unfinished = older.c.state.not_in([state_literal(state) for state in sorted(TERMINAL)])
    is_rival = and_(
        topic_group(older.c.topic) == topic_group(JOB.c.topic), is_unfinished, among(older.c.id, _OLDER_IDS)
    )
    rivals = select(JOB.c.topic, func.min(cast(older.c.id, Text)).label("id"), *traits)
    rivals = rivals.join_from(JOB, older, is_rival).where(_is_ready(), not_paused_or_held(JOB.c.topic), NOT_OLDER)
    return rivals.group_by(JOB.c.topic, *traits)


def older_parents() -> AnySelect:
    """Select (topic, id) for the test's blocked jobs that wait for an older job: the child's topic, the parent's ID."""
    children = select(JOB.c.topic, JOB.c.waits_for.label("id")).distinct()
    return children.where(blocked(), NOT_OLDER, among(JOB.c.waits_for, _OLDER_IDS))


def expire_lease() -> Executable:
    """Expire the lease of the job ``job_id``."""
    return (
        update(JOB)
        .where(JOB.c.id == JOB_ID, processing())
        .values(locked_until=func.now() - _MICROSECOND, updated_at=func.now())
    )


def expire_jobs_without_lifetime() -> Executable:
    """Let the test's waiting jobs that were enqueued with an ``expires`` of zero expire now.

    Their ``expires_at`` is the time of the statement that enqueued them. That would otherwise stay in the future,
    because ``now()`` stands still in a test's transaction.
    """
    has_no_lifetime = JOB.c.expires_at > func.now(), JOB.c.expires_at <= JOB.c.updated_at
    jobs = update_keeping_timestamp(skip_locked(leaving(Event.CLAIMED), *has_no_lifetime, NOT_OLDER))
    return jobs.values(expires_at=func.now())


def advance_time() -> Executable:
    """Subtract the interval ``by`` from the timestamps of all jobs that are not locked.

    Leases lose an extra microsecond, so that a lease of exactly that length expires. Running jobs keep their
    ``claimed_at``, because it is part of the fence.

    A test's clock is ``now()``, which stands still in its transaction, but a delay counts from the real time of the
    statement that wrote the row. The difference is subtracted too, so that advancing by exactly the delay is enough.
    """
    timestamps = {name: JOB.c[name] - _BY for name in ("available_at", "created_at", "updated_at", "expires_at")}
    elapsed = func.greatest(JOB.c.updated_at, func.now(), type_=TIMESTAMP) - func.now()
    timestamps["updated_at"] -= elapsed
    # After an attempt, updated_at is no longer the time of the enqueue. claimed_at is an upper bound for that time.
    timestamps["expires_at"] -= (
        func.greatest(JOB.c.updated_at, JOB.c.claimed_at, func.now(), type_=TIMESTAMP) - func.now()
    )
    timestamps["available_at"] = case(
        (JOB.c.waits_for.is_not(None), JOB.c.available_at),
        (JOB.c.available_at > func.now(), timestamps["available_at"] - elapsed),
        else_=timestamps["available_at"],
    )
    timestamps["claimed_at"] = case((processing(), JOB.c.claimed_at), else_=JOB.c.claimed_at - _BY)
    timestamps["locked_until"] = JOB.c.locked_until - _BY - _MICROSECOND
    values = {name: per_row(value) for name, value in timestamps.items()}
    return update(JOB).where(skip_locked()).values(values)


def advance_steps() -> Update:
    """Subtract the interval ``by`` from the timestamps of all steps, from which sleeps are measured."""
    return update(STEP).values(created_at=per_row(STEP.c.created_at - _BY))


def advance_waits() -> Update:
    """Subtract the interval ``by`` from the deadlines of all waits for messages."""
    return update(WAIT).values(expires_at=per_row(WAIT.c.expires_at - _BY))


def advance_holds() -> Iterator[Executable]:
    """Yield statements that subtract the interval ``by`` from the ends of all holds."""
    for holds, end in ((HOLD, "held_until"), (KEY, "free_at")):
        # The end is part of the primary key, so an UPDATE could collide with a row that it has yet to move.
        old = delete(holds).returning(holds).cte("old_holds")
        values = (each - _BY if each.name == end else each for each in old.c)
        yield insert(holds).from_select(list(holds.c), select(*values).order_by(old.c[end]))


def move_to_back() -> Executable:
    """Make the job ``job_id`` ready, behind the other ready jobs of the topic ``topic_name``.

    After a batch, a job's ``available_at`` is the time of the statement, which is later than the test's frozen
    ``now()``. It is set to ``now()``, and the other ready jobs move a microsecond into the past to stay ahead of it.
    """
    is_requeued = JOB.c.id == JOB_ID
    is_ahead = leaving(Event.CLAIMED) & (is_requeued | (JOB.c.available_at <= func.now()))
    available_at = case((is_requeued, func.now()), else_=JOB.c.available_at - _MICROSECOND)
    jobs = update_keeping_timestamp(skip_locked(JOB.c.topic == bindparam("topic_name", type_=Text), is_ahead))
    return jobs.values(available_at=per_row(available_at))


def job_state() -> AnySelect:
    """Select (state, topic) of the job ``job_id``."""
    return select(JOB.c.state, JOB.c.topic).where(JOB.c.id == JOB_ID)


def unhandled_counts() -> AnySelect:
    """Count the ready jobs of topics that are not among ``served``, except for ``older_id``: (topic, count)."""
    is_unhandled = JOB.c.topic.not_in(bindparam("served", expanding=True, type_=Text))
    ready = select(JOB.c.topic, func.count()).where(_is_ready(), NOT_OLDER)
    return ready.where(is_unhandled).group_by(JOB.c.topic).order_by(JOB.c.topic)


def written_tables() -> AnySelect:
    """Select (schema, name) of the tables written by the current transaction, including rolled-back savepoints.

    Requires ``track_counts``, which is on by default. May include tables written by the session's recent transactions.
    """
    names = ("schemaname", "relname", "n_tup_ins", "n_tup_upd", "n_tup_del")
    schema, name, inserted, updated, deleted = table("pg_stat_xact_user_tables", *map(column, names)).c
    return select(schema, name).where(inserted + updated + deleted > 0).order_by(schema, name)


def table_contents(schema: str, name: str) -> AnySelect:
    """Select all rows of a table as JSON text."""
    rows = table(name, schema=schema).alias("rows")
    return select(cast(func.to_jsonb(rows.table_valued()), Text)).select_from(rows)


def clock() -> AnySelect:
    """Select when the transaction began, and the current time."""
    return select(func.now(), func.clock_timestamp())


def _is_ready() -> ColumnElement[bool]:
    return leaving(Event.CLAIMED) & (JOB.c.available_at <= func.now())
