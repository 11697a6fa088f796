"""Statements for dependencies between jobs. `worker.resolver` explains ``waits_for`` and ``awaited``.

One large workflow makes the planner's statistics useless: half a table may share a parent that did not exist a minute
ago. So these statements look rows up in subqueries instead of joins, and test equality with a range and an ORDER BY
that only the intended index can serve.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Any, Final

from sqlalchemy import and_, bindparam, case, cast, func, literal_column, null, or_, select, true, tuple_, update
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.sql.expression import ColumnElement, Executable, Insert
from sqlalchemy.types import Boolean, Integer, Text, Uuid

from sqlalchemy_brooq.db.sql.common import (
    IN_BATCH,
    JOB_ID,
    JOB_IDS,
    TIMESTAMP,
    UUID_ARRAY,
    AnySelect,
    PackedArray,
    blocked,
    cancel_where,
    clamp_timestamp,
    in_array,
    in_states,
    job_column,
    per_row,
    result_dropped,
    skip_locked,
    state_literal,
    unnest_params,
    update_keeping_timestamp,
)
from sqlalchemy_brooq.models import BLOCKED_UNTIL, DEPENDENCY, JOB, UNRESOLVED
from sqlalchemy_brooq.states import TERMINAL, JobState

FAILURE_PREFIX: Final = "DependencyFailed: "
"""How ``last_error`` begins if a job was canceled because of a parent."""
COPIES: Final = select(unnest_params("copy", {"job_id": UUID_ARRAY, "id": UUID_ARRAY})).cte("copies")
"""The jobs in the array ``copy_job_id``, with the IDs of their replays from ``copy_id``."""

_EDGE: Final = DEPENDENCY.c
_BY_PARENT: Final = _EDGE.job_id != _EDGE.parent_id  # always true, but the index on parent_id requires it
_BATCH: Final = bindparam("batch", type_=Integer)
_AFTER_PARENT: Final = bindparam("after_parent", type_=Uuid)
_DONE: Final = state_literal(JobState.DONE)
_ACTIVE: Final = frozenset(JobState) - TERMINAL
_PARENT_STATE: Final = job_column("state", _EDGE.parent_id)
_CHILD_STATE: Final = job_column("state", _EDGE.job_id)
_ENDED_PARENTS: Final = select(JOB.c.id).where(JOB.c.awaited, in_states(TERMINAL)).order_by(JOB.c.id)


# Enqueuing and reading


@cache
def keep_parents() -> Executable:
    """Select the IDs in the array ``job_id`` that exist, each with its ``created_at`` if that is after ``now()``.

    The lock stops retention, but neither claims nor outcomes.
    """
    later = case((JOB.c.created_at > func.now(), clamp_timestamp(JOB.c.created_at)))
    return select(JOB.c.id, later).where(IN_BATCH).with_for_update(read=True, key_share=True)


@cache
def with_new_edges(insert_jobs: Insert) -> Executable:
    """Apply `with_edges` to the arrays ``edge_job_id``, ``edge_parent_id`` and ``edge_required``."""
    columns = {"job_id": UUID_ARRAY, "parent_id": UUID_ARRAY, "required": PackedArray(Boolean(), str)}
    return with_edges(insert_jobs, select(unnest_params("edge", columns)))


def with_edges(insert_jobs: Insert, edges: AnySelect) -> Executable:
    """Make *insert_jobs*, which returns IDs, also insert the *edges* (job_id, parent_id, required) of the new rows.

    With two statements in autocommit mode, the resolver could release a job before it has parents.
    """
    jobs = insert_jobs.cte("inserted")
    rows = edges.where(_among(edges.selected_columns[0], select(jobs.c.id)))
    return select(jobs).add_cte(insert(DEPENDENCY).from_select(list(_EDGE), rows).on_conflict_do_nothing().cte("edges"))


@cache
def parents() -> Executable:
    """Select (id, topic, state, result, last_error, result_dropped) of the parents of the job ``job_id``."""
    ids = select(_EDGE.parent_id).where(_EDGE.job_id == JOB_ID)
    columns = JOB.c["id", "topic", "state", "result", "last_error"]
    return select(*columns, result_dropped()).where(in_array(JOB.c.id, ids)).order_by(JOB.c.id)


def is_needed() -> ColumnElement[bool]:
    """Match parents of an unfinished job, and ``done`` parents of a failed one, which its replay would need."""
    needs_parent = case((JOB.c.state == _DONE, _CHILD_STATE != _DONE), else_=_is_one_of(_CHILD_STATE, _ACTIVE))
    return _first(_children(JOB.c.id).where(needs_parent)).is_not(None)


def failure(job_id: ColumnElement[Any] = JOB.c.id) -> ColumnElement[str]:
    """Describe a job's first required parent that is dead, canceled or deleted; NULL if there is none."""
    state = func.coalesce(_PARENT_STATE, "deleted")
    failed = _edges(job_id).where(_EDGE.required, ~_is_one_of(state, {*_ACTIVE, JobState.DONE}))
    return _first(failed.with_only_columns("parent " + cast(_EDGE.parent_id, Text) + " is " + state))


# Resolving


@cache
def probe() -> AnySelect:
    """Select (is_due, has_blocked): whether the resolver has work, and whether any job is blocked."""
    last = _first(select(JOB.c.waits_for).where(blocked()).order_by(JOB.c.waits_for.desc()))
    is_due = or_(last == UNRESOLVED, _first(_ENDED_PARENTS).is_not(None))
    return select(is_due.is_(true()).label("is_due"), last.is_not(None).label("has_blocked"))


@cache
def ended_parents() -> Executable:
    """Select the IDs of up to ``batch`` awaited jobs that have ended, starting at ``after_parent``."""
    return _ENDED_PARENTS.where(JOB.c.id >= _AFTER_PARENT).limit(_BATCH)


@cache
def watched_parents() -> Executable:
    """Select (id, awaited) of the parents above ``after_parent`` that the next ``batch`` blocked jobs watch."""
    watched = select(JOB.c.waits_for.label("id"), job_column("awaited", JOB.c.waits_for).label("awaited"))
    return watched.where(blocked(), JOB.c.waits_for > _AFTER_PARENT).order_by(JOB.c.waits_for).limit(_BATCH)


@cache
def lock_children() -> Executable:
    """Lock up to ``batch`` jobs that watch one of the sorted array ``parent_id``; returns (waits_for, id) in order.

    The array ``parent_after_id`` has, for each parent, the ID after which to start.
    """
    parent = unnest_params("parent", {"id": UUID_ARRAY, "after_id": UUID_ARRAY})
    key = JOB.c.waits_for, JOB.c.id
    child = (
        select(*key)
        .where(blocked(), tuple_(*key) > tuple_(parent.c.id, parent.c.after_id), JOB.c.waits_for <= parent.c.id)
        .order_by(*key)
        .with_for_update(skip_locked=True, key_share=True)
        .lateral("child")
    )
    return select(child).select_from(parent.join(child, true())).limit(_BATCH)


@cache
def next_parents() -> Executable:
    """Select (id, parent_id, failure) of the jobs in the array ``job_id``.

    ``parent_id`` is the next unfinished parent to watch. Only if there is none is the `failure` looked up.
    """
    remaining = select(_EDGE.parent_id).where(_EDGE.job_id == JOB.c.id, _EDGE.parent_id <= JOB.c.waits_for)
    parent_id = _first(remaining.where(_is_one_of(_PARENT_STATE, _ACTIVE)).order_by(_EDGE.parent_id.desc()))
    jobs = select(JOB.c.id, parent_id.label("parent_id")).where(IN_BATCH).cte("jobs").prefix_with("MATERIALIZED")
    return select(jobs, case((jobs.c.parent_id.is_(None), failure(jobs.c.id))).label("failure"))


@cache
def flag_parents() -> Executable:
    """Set ``awaited`` on the unlocked jobs in the array ``job_id``; returns (id, topic).

    One that has ended meanwhile is skipped, because another resolver may be about to clear its flag.
    """
    unfinished = skip_locked(IN_BATCH, ~in_states(TERMINAL))
    return update_keeping_timestamp(unfinished).values(awaited=true()).returning(JOB.c.id, JOB.c.topic)


@cache
def watch_parents() -> Executable:
    """Make each job in the array ``watch_id`` watch the corresponding one in ``watch_parent_id``."""
    watch = select(unnest_params("watch", {"id": UUID_ARRAY, "parent_id": UUID_ARRAY})).cte("watches")
    parent_id = _first(select(watch.c.parent_id).where(watch.c.id == JOB.c.id))
    return update_keeping_timestamp(in_array(JOB.c.id, select(watch.c.id))).values(waits_for=parent_id)


@cache
def cancel_children() -> Executable:
    """Cancel the jobs in the array ``job_id`` with their `failure`; returns (id, topic, attempts, last_error).

    They keep ``waits_for``, which shows a replay that they were never released.
    """
    canceled = cancel_where(IN_BATCH).values(last_error=FAILURE_PREFIX + failure())
    return canceled.returning(*JOB.c["id", "topic", "attempts", "last_error"])


@cache
def release_children() -> Executable:
    """Make the jobs in the array ``job_id`` ready; returns their topics."""
    released = update(JOB).where(IN_BATCH)
    return released.values(waits_for=null(), available_at=func.now(), updated_at=func.now()).returning(JOB.c.topic)


@cache
def unflag_parents() -> Executable:
    """Clear ``awaited`` on the unlocked jobs in the array ``job_id`` that no blocked job watches."""
    given = JOB_IDS.subquery("given")
    watchers = select(JOB.c.id).where(blocked(), JOB.c.waits_for.between(given.c.id, given.c.id)).correlate(given)
    unwatched = select(given.c.id).where(_first(watchers.order_by(JOB.c.waits_for)).is_(None))
    return update_keeping_timestamp(skip_locked(in_array(JOB.c.id, unwatched), JOB.c.awaited)).values(awaited=null())


# Replaying


def blocking_values() -> dict[str, ColumnElement[Any]]:
    """Return the column values that block the copy of a job if the original has parents."""
    has_parents = _first(_edges()).is_not(None)
    return {
        "waits_for": case((has_parents, cast(UNRESOLVED, Uuid))),
        "available_at": case((has_parents, cast(BLOCKED_UNTIL, TIMESTAMP)), else_=func.now()),
    }


def with_copied_edges(insert_copies: Insert) -> Executable:
    """Apply `with_edges` to give the `COPIES` the parents of their originals."""
    edges = _edges(COPIES.c.job_id).add_columns(_EDGE.required).correlate(COPIES).lateral("original")
    return with_edges(insert_copies, select(COPIES.c.id, edges).join_from(COPIES, edges, true()))


@cache
def adopt_children() -> Executable:
    """Point the never-released children of replayed jobs at their `COPIES`.

    Returns (id, has_failed_parent) of each. Updating the children serializes concurrent replays of their parents, so
    the last one sees that no failed parent remains.
    """
    of_originals = and_(_BY_PARENT, in_array(_EDGE.parent_id, select(COPIES.c.job_id)))
    children = (
        update_keeping_timestamp(in_array(JOB.c.id, select(_EDGE.job_id).where(of_originals)))
        .where(JOB.c.waits_for.is_not(None))
        .values(waits_for=UNRESOLVED)
        .returning(JOB.c.id, JOB.c.last_error.startswith(FAILURE_PREFIX).label("has_failed_parent"))
        .cte("children")
    )
    moved = update(DEPENDENCY).where(of_originals, _among(_EDGE.job_id, select(children.c.id)))
    copy_id = _first(select(COPIES.c.id).where(COPIES.c.job_id == _EDGE.parent_id))
    return select(children).add_cte(moved.values(parent_id=copy_id).cte("moved"))


@cache
def blocked_descendants() -> Executable:
    """Select the edges (id, parent_id) from the jobs in the array ``job_id`` to their unfinished descendants.

    They are in the enqueue order of ``id``.
    """
    found = JOB_IDS.add_columns(cast(null(), Uuid).label("parent_id")).cte("found", recursive=True)
    children = _children(found.c.id).where(_is_one_of(_CHILD_STATE, _ACTIVE))
    found = found.union(select(func.unnest(func.array(children.scalar_subquery())), found.c.id))
    return (
        select(found).where(found.c.parent_id.is_not(None)).order_by(job_column("created_at", found.c.id), found.c.id)
    )


@cache
def move_to_back() -> Executable:
    """Move the jobs in the array ``job_id`` to the end of their FIFO queues, in order."""
    given = select(unnest_params("job", {"id": UUID_ARRAY}, numbered=True)).subquery("given")
    created_at = func.statement_timestamp() + given.c.n * literal_column("interval '1 microsecond'")
    return update_keeping_timestamp(JOB.c.id == given.c.id).values(created_at=per_row(created_at))


def _children(parent_id: ColumnElement[Any]) -> AnySelect:
    children = select(_EDGE.job_id).where(_BY_PARENT, _EDGE.parent_id.between(parent_id, parent_id))
    return children.order_by(_EDGE.parent_id)


def _edges(job_id: ColumnElement[Any] = JOB.c.id) -> AnySelect:
    edges = select(_EDGE.parent_id).where(_EDGE.job_id.between(job_id, job_id))
    return edges.order_by(_EDGE.job_id, _EDGE.parent_id)


def _first(rows: AnySelect) -> ColumnElement[Any]:
    return rows.limit(literal_column("1")).scalar_subquery()


def _is_one_of(state: ColumnElement[str], states: Iterable[JobState]) -> ColumnElement[bool]:
    return state.in_([state_literal(each) for each in sorted(states)])


def _among(value: ColumnElement[Any], rows: AnySelect) -> ColumnElement[bool]:
    # IS TRUE makes this a hash lookup. A plain IN becomes a join, which may be a quadratic nested loop.
    return value.in_(rows).is_(true())
