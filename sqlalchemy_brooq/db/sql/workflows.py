"""The statement that finds the workflow of a job, for display."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from sqlalchemy import and_, cast, func, literal, null, select, true
from sqlalchemy.dialects.postgresql import ARRAY, array
from sqlalchemy.sql.expression import ColumnElement
from sqlalchemy.types import Text, Uuid

from sqlalchemy_brooq.db.sql.common import AnySelect, blocked, replayed_id
from sqlalchemy_brooq.db.sql.dependencies import FAILURE_PREFIX, children_of, parents_of
from sqlalchemy_brooq.db.sql.replays import IS_REPLAY, REPLAY
from sqlalchemy_brooq.models import DEPENDENCY, JOB
from sqlalchemy_brooq.states import HOOK_FOR


def connected_jobs(job_id: UUID, limit: int, max_relatives: int) -> AnySelect:
    """Select up to *limit* jobs that dependencies, hooks and replays connect with a job, nearest first.

    The columns are (id, topic, state, is_blocked, has_failed_parent, is_hook, replays, parents, optional_parents).
    Only *max_relatives* parents and as many children of each job are followed.
    """

    def ids(relatives: AnySelect) -> ColumnElement[Any]:
        return func.array(relatives.limit(max_relatives).correlate(JOB).scalar_subquery(), type_=ARRAY(Uuid))

    replays = replayed_id()
    replay = select(REPLAY.c.id).where(IS_REPLAY).correlate(JOB).scalar_subquery()
    # waits_for leads to the blocking job even if there are too many parents to follow.
    parents = array([JOB.c.waits_for]) + ids(parents_of(JOB.c.id))
    neighbors = array([replays, replay]) + parents + ids(children_of(JOB.c.id))

    found = select(cast(literal(job_id, Uuid), Uuid).label("id")).cte("found", recursive=True)
    of_job = select(neighbors).where(JOB.c.id == found.c.id).correlate(found).scalar_subquery()
    found = found.union(select(func.unnest(of_job)).select_from(found))

    has_failed_parent = and_(JOB.c.waits_for.is_not(None), JOB.c.last_error.startswith(FAILURE_PREFIX))
    columns = select(
        *JOB.c["id", "topic", "state"],
        blocked().label("is_blocked"),
        has_failed_parent.is_(true()).label("has_failed_parent"),
        cast(JOB.c.meta[HOOK_FOR], Text).is_not(None).label("is_hook"),
        replays.label("replays"),
        func.array_remove(parents, null(), type_=ARRAY(Uuid)).label("parents"),
        ids(parents_of(JOB.c.id).where(~DEPENDENCY.c.required)).label("optional_parents"),
    )
    # The inner LIMIT forces one index lookup per job. The outer one ends the recursion.
    job = columns.where(JOB.c.id == found.c.id).correlate(found).limit(1).lateral("member")
    return select(job).join_from(found, job, true()).limit(limit)
