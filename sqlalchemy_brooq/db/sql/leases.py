"""Statements for the heartbeat, which renews leases, and the reaper, which requeues jobs whose lease has expired."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import (
    BigInteger,
    ColumnElement,
    Executable,
    Integer,
    Interval,
    Text,
    Uuid,
    and_,
    case,
    cast,
    exists,
    func,
    null,
    select,
    true,
    update,
)
from sqlalchemy import bindparam as bind

from sqlalchemy_brooq.config import MAX_INTEGER
from sqlalchemy_brooq.db.sql.common import CLAIM_KEY, AnySelect, entering, held, in_array, leased, unnest_params
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import Event

#: The columns that are returned for a job that was requeued.
REAPED: Final = (JOB.c.id, JOB.c.topic, JOB.c.attempts, JOB.c.state)


def _live() -> ColumnElement[bool]:
    """Match leases that have not expired. An expired lease is never renewed."""
    return JOB.c.locked_until >= func.now()


def renew() -> Executable:
    """Renew leases; returns (n, locked_until) of the renewed ones. ``n`` is the claim's number in the arrays, from
    1.

    Rows that another transaction has locked are skipped. Parameters: ``worker``, ``lease``, and the arrays ``claim_id``
    and ``claim_claimed_at``, sorted by id.
    """
    claim = unnest_params("claim", CLAIM_KEY, numbered=True)
    row = (
        select(JOB.c.id.label("row_id"))
        .where(held(claim.c.id, bind("worker", type_=Text), claim.c.claimed_at), _live())
        .with_for_update(skip_locked=True, key_share=True)
        .lateral("row")
    )
    locked = select(claim.c.n, row.c.row_id).select_from(claim.join(row, true())).cte("locked")
    return (
        update(JOB)
        .where(JOB.c.id == locked.c.row_id, in_array(JOB.c.id, select(locked.c.row_id)))
        .values(locked_until=func.now() + bind("lease", type_=Interval), updated_at=func.now())
        .returning(locked.c.n, JOB.c.locked_until)
    )


def still_held() -> AnySelect:
    """Select the numbers of the claims that still hold their jobs, as far as other transactions have committed.

    After `renew` it tells rows that were skipped from leases that are lost. Parameters as for `renew`, but no
    ``lease``.
    """
    claim = unnest_params("claim", CLAIM_KEY, numbered=True)
    return (
        select(claim.c.n)
        .select_from(claim)
        .join(JOB, and_(held(claim.c.id, bind("worker", type_=Text), claim.c.claimed_at), _live()))
    )


def release() -> Executable:
    """Requeue the jobs that are claimed by a worker which doesn't know of them; returns the columns `REAPED`.

    This happens if a claim commits, but the connection breaks before the worker gets the answer. An expired lease is
    left to the reaper, which counts it: the job may have run, and blocked this process. Parameters: ``worker``, and the
    arrays ``claim_id`` and ``claim_claimed_at`` of the claims that the worker knows.
    """
    known = unnest_params("claim", CLAIM_KEY)
    is_known = exists().where(known.c.id == JOB.c.id, known.c.claimed_at == JOB.c.claimed_at)
    unknown = (
        select(JOB.c.id)
        .where(leased(), _live(), JOB.c.locked_by == bind("worker", type_=Text), ~is_known)
        .with_for_update(skip_locked=True, key_share=True)
        .cte("unknown")
    )
    return (
        update(JOB)
        .where(in_array(JOB.c.id, select(unknown.c.id)))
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

    The arrays ``guard_topic`` and ``guard_limit`` have the ``max_requeues`` of topics: if a job was requeued that often
    already, it fails with the error "lease expired N times", and is dead.
    """
    found = expired(*conditions).cte("expired")
    return (
        update(JOB)
        .where(JOB.c.id == found.c.id, in_array(JOB.c.id, select(found.c.id)))
        .values(_ended(found.c.poisoned))
        .returning(*REAPED, found.c.held_by)
    )


def reap_one() -> Executable:
    """`reap` for the job ``job_id``."""
    return reap(JOB.c.id == bind("job_id", type_=Uuid))


def expired(*conditions: ColumnElement[bool]) -> AnySelect:
    """Select and lock the jobs that `reap` requeues: (id, poisoned, held_by).

    ``poisoned`` is true if the job is to be dead, and ``held_by`` is its worker.
    """
    guard = unnest_params("guard", {"topic": Text(), "limit": Integer()})
    limit = select(func.min(guard.c.limit)).where(guard.c.topic == JOB.c.topic).scalar_subquery()
    return (
        select(JOB.c.id, (JOB.c.requeues >= limit).is_(true()).label("poisoned"), JOB.c.locked_by.label("held_by"))
        .where(leased(), JOB.c.locked_until < func.now(), *conditions)
        .order_by(JOB.c.locked_until, JOB.c.id)
        .limit(bind("batch", type_=Integer))
        .with_for_update(skip_locked=True, key_share=True)
    )


def _ended(poisoned: ColumnElement[bool]) -> dict[str, Any]:
    """Return the values to write for an expired lease: a requeue, or a failure if *poisoned*."""
    # Plain SQL may have written the largest integer: adding to it must not make the whole statement fail.
    times = func.concat("lease expired ", cast(JOB.c.requeues, BigInteger) + 1, " times")
    return {
        "state": case((poisoned, entering(Event.DEAD)), else_=entering(Event.REQUEUED)),
        "requeues": case((poisoned, JOB.c.requeues), else_=func.least(JOB.c.requeues, MAX_INTEGER - 1) + 1),
        "available_at": case((poisoned, JOB.c.available_at), else_=func.now()),
        "locked_by": case((poisoned, JOB.c.locked_by), else_=null()),
        "locked_until": case((poisoned, JOB.c.locked_until), else_=null()),
        "last_error": case((poisoned, times), else_=JOB.c.last_error),
        "updated_at": func.now(),
    }
