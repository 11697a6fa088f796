"""Statements for the heartbeat, which renews leases, and the reaper, which requeues jobs whose lease has expired."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import bindparam, case, cast, exists, func, null, select, true, update
from sqlalchemy.sql.expression import ColumnElement, Executable
from sqlalchemy.types import BigInteger, Integer, Text

from sqlalchemy_brooq.config import MAX_INTEGER
from sqlalchemy_brooq.db.sql.claim import claim_statuses
from sqlalchemy_brooq.db.sql.common import (
    CLAIM_KEY,
    JOB_ID,
    LEASE,
    WORKER,
    AnySelect,
    entering,
    held,
    in_array,
    leased,
    unnest_params,
)
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import Event

REAPED: Final = (JOB.c.id, JOB.c.topic, JOB.c.attempts, JOB.c.state)
"""The columns returned for a requeued job."""


def renew() -> Executable:
    """Renew unexpired leases; returns (n, locked_until) of each, where ``n`` is the claim's 1-based position.

    Rows locked by another transaction are skipped. Parameters: ``worker``, ``lease``, and the arrays ``claim_id`` and
    ``claim_claimed_at``, sorted by ID.
    """
    claim = unnest_params("claim", CLAIM_KEY, numbered=True)
    row = (
        select(JOB.c.id.label("row_id"))
        .where(held(claim.c.id, WORKER, claim.c.claimed_at), _unexpired())
        .with_for_update(skip_locked=True, key_share=True)
        .lateral("row")
    )
    locked = select(claim.c.n, row.c.row_id).select_from(claim.join(row, true())).cte("locked")
    return (
        update(JOB)
        .where(JOB.c.id == locked.c.row_id, in_array(JOB.c.id, select(locked.c.row_id)))
        .values(locked_until=func.now() + LEASE, updated_at=func.now())
        .returning(locked.c.n, JOB.c.locked_until)
    )


def still_held() -> AnySelect:
    """Select the positions of the claims that still hold an unexpired lease, without locking.

    This distinguishes rows that `renew` skipped from lost leases. Parameters: those of `renew`, except ``lease``.
    """
    statuses = claim_statuses()
    return statuses.with_only_columns(statuses.selected_columns.n).where(statuses.selected_columns.held, _unexpired())


def release() -> Executable:
    """Requeue the jobs that a worker has claimed without knowing it; returns the `REAPED` columns.

    This happens if a claim commits but its response is lost. Expired leases are left to the reaper, which counts them:
    such a job may have run and blocked the process. Parameters: ``worker``, and the arrays ``claim_id`` and
    ``claim_claimed_at`` of the claims that the worker does know.
    """
    known = unnest_params("claim", CLAIM_KEY)
    is_known = exists().where(known.c.id == JOB.c.id, known.c.claimed_at == JOB.c.claimed_at)
    orphaned = (
        select(JOB.c.id)
        .where(leased(), _unexpired(), JOB.c.locked_by == WORKER, ~is_known)
        .with_for_update(skip_locked=True, key_share=True)
        .cte("orphaned")
    )
    return (
        update(JOB)
        .where(in_array(JOB.c.id, select(orphaned.c.id)))
        .values(
            state=entering(Event.REQUEUED),
            attempts=func.greatest(JOB.c.attempts - 1, 0),
            locked_by=null(),
            locked_until=null(),
            updated_at=func.now(),
        )
        .returning(*REAPED)
    )


def reap(*conditions: ColumnElement[bool]) -> Executable:
    """Requeue up to ``batch`` jobs whose lease has expired and that meet *conditions*.

    Returns the columns `REAPED` and ``held_by``, the worker whose lease it was.

    The arrays ``requeue_topic`` and ``requeue_limit`` hold the ``max_requeues`` of each topic. A job that has reached
    its limit becomes dead instead, with the error "lease expired N times".
    """
    jobs = expired(*conditions).cte("expired")
    return (
        update(JOB)
        .where(JOB.c.id == jobs.c.id, in_array(JOB.c.id, select(jobs.c.id)))
        .values(_reap_values(jobs.c.poisoned))
        .returning(*REAPED, jobs.c.held_by)
    )


def reap_one() -> Executable:
    """Like `reap`, for the job ``job_id``."""
    return reap(JOB.c.id == JOB_ID)


def expired(*conditions: ColumnElement[bool]) -> AnySelect:
    """Select and lock the jobs to reap: (id, poisoned, held_by). A poisoned job has reached its ``max_requeues``."""
    limits = unnest_params("requeue", {"topic": Text(), "limit": Integer()})
    limit = select(func.min(limits.c.limit)).where(limits.c.topic == JOB.c.topic).scalar_subquery()
    return (
        select(JOB.c.id, (JOB.c.requeues >= limit).is_(true()).label("poisoned"), JOB.c.locked_by.label("held_by"))
        .where(leased(), JOB.c.locked_until < func.now(), *conditions)
        .order_by(JOB.c.locked_until, JOB.c.id)
        .limit(bindparam("batch", type_=Integer))
        .with_for_update(skip_locked=True, key_share=True)
    )


def _unexpired() -> ColumnElement[bool]:
    return JOB.c.locked_until >= func.now()


def _reap_values(poisoned: ColumnElement[bool]) -> dict[str, Any]:
    """Return the values to write for an expired lease: a requeue, or a failure if *poisoned*."""
    # Plain SQL may have set requeues to the maximum integer; an overflow would fail the whole batch.
    error = func.concat("lease expired ", cast(JOB.c.requeues, BigInteger) + 1, " times")
    return {
        "state": case((poisoned, entering(Event.DEAD)), else_=entering(Event.REQUEUED)),
        "requeues": case((poisoned, JOB.c.requeues), else_=func.least(JOB.c.requeues, MAX_INTEGER - 1) + 1),
        "available_at": case((poisoned, JOB.c.available_at), else_=func.now()),
        "locked_by": case((poisoned, JOB.c.locked_by), else_=null()),
        "locked_until": case((poisoned, JOB.c.locked_until), else_=null()),
        "last_error": case((poisoned, error), else_=JOB.c.last_error),
        "updated_at": func.now(),
    }
