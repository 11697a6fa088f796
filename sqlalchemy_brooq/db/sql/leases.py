"""Statements that renew leases, write progress, requeue jobs with an expired lease, and cancel expired jobs."""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from sqlalchemy import any_, bindparam, case, cast, exists, func, null, select, true, update
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.sql.expression import ColumnElement, Executable
from sqlalchemy.types import BigInteger, Boolean, Double, Integer, Text

from sqlalchemy_brooq.config.fields import MAX_INTEGER
from sqlalchemy_brooq.db.sql.claim import claim_statuses
from sqlalchemy_brooq.db.sql.common import (
    CLAIM_KEY,
    JOB_ID,
    LEASE,
    MIN_TIMESTAMP,
    SECOND,
    TEXT_ARRAY,
    WORKER,
    AnySelect,
    append_error,
    cancel_where,
    entering,
    exact_interval,
    in_array,
    leased,
    leaving,
    lock_owned,
    per_row,
    skip_locked,
    unnest_params,
    update_joined,
)
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.models.outcomes import JOB_EXPIRED
from sqlalchemy_brooq.states import Event

REAPED: Final = (JOB.c.id, JOB.c.topic, JOB.c.attempts, JOB.c.requeues, JOB.c.state)
"""The columns returned for a requeued or expired job."""
ONE_JOB: Final = JOB.c.id == JOB_ID
"""Restricts `reap` or `cancel_expired` to the job ``job_id``."""
MAX_REQUEUE_DELAY: Final = 3_600
"""The longest that a requeued job waits, in seconds."""
ISOLATED_REQUEUES: Final = 2
"""The number of requeues after which a burst suspects a job of crashing its process, and runs the job alone.

If the job is requeued once more, the burst ends without it.
"""
_MAX_DOUBLINGS: Final = 62


def renew() -> Executable:
    """Renew unexpired leases; returns (n, locked_until) of each, where ``n`` is the claim's 1-based position.

    Rows locked by another transaction are skipped. Parameters: ``worker``, ``lease``, and the arrays ``claim_id`` and
    ``claim_claimed_at``, sorted by ID.
    """
    locked = lock_owned(unnest_params("claim", CLAIM_KEY, numbered=True), _unexpired())
    renewal = update_joined(locked).values(locked_until=func.now() + exact_interval(LEASE), updated_at=func.now())
    return renewal.returning(locked.c.n, JOB.c.locked_until)


def write_progress() -> Executable:
    """Write the progress of running jobs; returns the 1-based position of each claim that was not skipped.

    Parameters: ``worker``, the arrays of `renew`, and ``claim_progress``, an array of JSON text.
    """
    locked = lock_owned(unnest_params("claim", {**CLAIM_KEY, "progress": Text()}, numbered=True))
    # updated_at is indexed. If it stays the same, PostgreSQL can update the row without touching any index.
    values = {"progress": cast(locked.c.progress, JSONB), "updated_at": JOB.c.updated_at}
    return update_joined(locked).values(values).returning(locked.c.n)


def still_owned() -> AnySelect:
    """Select the positions of the claims that still have an unexpired lease, without locking.

    This distinguishes rows that `renew` skipped from lost leases. Parameters: those of `renew`, except ``lease``.
    """
    statuses = claim_statuses()
    return statuses.with_only_columns(statuses.selected_columns.n).where(
        statuses.selected_columns.is_owned, _unexpired()
    )


def release() -> Executable:
    """Release the jobs that a worker has claimed without knowing it; returns the `REAPED` columns.

    This happens if a claim commits but its response is lost. Expired leases are left to the reaper, which counts them:
    such a job may have run and blocked the process. Parameters: ``worker``, and the arrays ``claim_id`` and
    ``claim_claimed_at`` of the claims that the worker does know.
    """
    known = unnest_params("claim", CLAIM_KEY)
    is_known = exists().where(known.c.id == JOB.c.id, known.c.claimed_at == JOB.c.claimed_at)
    return (
        update(JOB)
        .where(skip_locked(_has_lease(), JOB.c.locked_by == WORKER, ~is_known, name="orphaned"))
        .values(
            state=entering(Event.REQUEUED),
            attempts=func.greatest(JOB.c.attempts - 1, 0),
            locked_by=null(),
            locked_until=null(),
            updated_at=func.now(),
        )
        .returning(*REAPED)
    )


def expire_leases() -> Executable:
    """Let the leases of the workers in the array ``workers`` expire now, for the reaper; returns the ID of each job."""
    is_theirs = JOB.c.locked_by == any_(bindparam("workers", type_=TEXT_ARRAY))
    jobs = update(JOB).where(skip_locked(_has_lease(), is_theirs))
    return jobs.values(locked_until=func.now(), updated_at=func.now()).returning(JOB.c.id)


@cache
def reap(*conditions: ColumnElement[bool]) -> Executable:
    """Requeue up to ``chunk_size`` jobs whose lease has expired and that meet *conditions*.

    Returns the columns `REAPED` and ``owner``, the worker that had the lease.

    The arrays ``requeue_topic`` and ``requeue_limit`` have the ``max_requeues`` of each topic. A job that has reached
    its limit becomes dead instead, with the error "lease expired N times".

    From its second requeue on, a job waits for a random delay. Its maximum starts at ``first_delay`` seconds (by
    default 0), and doubles up to `MAX_REQUEUE_DELAY`. If ``burst`` is true, a job waits only after `ISOLATED_REQUEUES`,
    and then for the maximum.
    """
    jobs = expired_leases(*conditions).cte("expired")
    return update_joined(jobs).values(_reap_values(jobs.c.poisoned, jobs.c.delay)).returning(*REAPED, jobs.c.owner)


def expired_leases(*conditions: ColumnElement[bool]) -> AnySelect:
    """Select and lock up to ``chunk_size`` jobs whose lease has expired: (id, poisoned, owner, delay).

    A job is ``poisoned`` if it has reached its ``max_requeues``, and is to become dead instead of being requeued.
    """
    limits = unnest_params("requeue", {"topic": Text(), "limit": Integer()})
    limit = select(func.min(limits.c.limit)).where(limits.c.topic == JOB.c.topic).scalar_subquery()
    poisoned = (JOB.c.requeues >= limit).is_(true()).label("poisoned")
    return (
        select(JOB.c.id, poisoned, JOB.c.locked_by.label("owner"), _requeue_delay().label("delay"))
        .where(leased(), JOB.c.locked_until < func.now(), *conditions)
        .order_by(JOB.c.locked_until, JOB.c.id)
        .limit(bindparam("chunk_size", type_=Integer))
        .with_for_update(skip_locked=True, key_share=True)
    )


def expired_jobs(*conditions: ColumnElement[bool]) -> AnySelect:
    """Select and lock the IDs of up to ``chunk_size`` expired jobs that are waiting and meet *conditions*."""
    return (
        select(JOB.c.id)
        .where(leaving(Event.CLAIMED), JOB.c.expires_at <= func.now(), *conditions)
        .order_by(JOB.c.expires_at)
        .limit(bindparam("chunk_size", type_=Integer))
        .with_for_update(skip_locked=True, key_share=True)
    )


@cache
def cancel_expired(*conditions: ColumnElement[bool]) -> Executable:
    """Cancel the `expired_jobs`; returns the `REAPED` columns."""
    jobs = expired_jobs(*conditions).cte("expired")
    cancel = cancel_where(in_array(JOB.c.id, select(jobs.c.id)))
    return cancel.values(last_error=JOB_EXPIRED.error).returning(*REAPED)


def _has_lease() -> ColumnElement[bool]:
    return leased() & (JOB.c.locked_until >= func.now())


def _unexpired() -> ColumnElement[bool]:
    """Match the jobs whose lease has not expired, in a form that no index can serve.

    With a plain comparison, the planner might scan all of ``job_leased`` for each claim instead of using its ID.
    """
    return func.coalesce(JOB.c.locked_until, MIN_TIMESTAMP) >= func.now()


def _requeue_delay() -> ColumnElement[float]:
    """Return the seconds for which a requeued job waits before it is ready again; `reap` describes the rule.

    Without jitter, a job that kills its process would be claimed with the same neighbours again, and take them down
    each time. A burst cannot wait for delays, and runs such jobs one at a time instead.
    """
    factor = func.power(2, func.least(JOB.c.requeues - 1, _MAX_DOUBLINGS))
    longest = func.least(bindparam("first_delay", 0.0, type_=Double) * factor, MAX_REQUEUE_DELAY)
    in_burst = case((JOB.c.requeues >= ISOLATED_REQUEUES, longest), else_=0)
    is_burst = bindparam("burst", False, type_=Boolean)
    return case((is_burst, in_burst), (JOB.c.requeues > 0, func.random() * longest), else_=0)


def _reap_values(poisoned: ColumnElement[bool], delay: ColumnElement[float]) -> dict[str, Any]:
    """Return the values to write for an expired lease: a requeue, or a failure if *poisoned*."""
    # Plain SQL may have set requeues to the maximum integer; an overflow would fail the whole chunk.
    error = func.concat("lease expired ", cast(JOB.c.requeues, BigInteger) + 1, " times")
    due = func.greatest(func.now() + delay * SECOND, JOB.c.available_at)  # an integration may have stored a later time
    return {
        "state": case((poisoned, entering(Event.DEAD)), else_=entering(Event.REQUEUED)),
        "requeues": case((poisoned, JOB.c.requeues), else_=func.least(JOB.c.requeues, MAX_INTEGER - 1) + 1),
        "available_at": per_row(case((poisoned, JOB.c.available_at), else_=due)),
        "locked_by": case((poisoned, JOB.c.locked_by), else_=null()),
        "locked_until": case((poisoned, JOB.c.locked_until), else_=null()),
        "last_error": per_row(case((poisoned, error), else_=JOB.c.last_error)),
        "errors": per_row(case((poisoned, append_error(error, error)), else_=JOB.c.errors)),
        "updated_at": func.now(),
    }
