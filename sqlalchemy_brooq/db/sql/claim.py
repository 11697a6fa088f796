"""Statements for the pump: write the outcomes of attempts (settle), and claim jobs.

`settle_and_claim` does both in one statement. No statement here waits for a lock: rows
that another transaction has locked are skipped.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import (
    CTE,
    Boolean,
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
    literal_column,
    null,
    or_,
    select,
    true,
    tuple_,
    update,
)
from sqlalchemy import bindparam as bind
from sqlalchemy.dialects.postgresql import JSONB

from sqlalchemy_brooq.config import MAX_INTEGER
from sqlalchemy_brooq.db.sql.common import (
    CLAIM_KEY,
    INTEGER_ARRAY,
    PROCESSING,
    TEXT_ARRAY,
    TIMESTAMP,
    TIMESTAMP_ARRAY,
    UUID_ARRAY,
    AnySelect,
    any_priority,
    clamp_timestamp,
    held,
    in_array,
    leaving,
    state_literal,
    unnest_params,
)
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import Event, JobState

#: The columns of an outcome. If ``state`` is NULL the job is ``done``, and all others are NULL as well: see `settle`.
OUTCOME: Final[dict[str, Any]] = {
    **CLAIM_KEY,
    "state": Text(),
    "delay": Interval(),
    "refund": Integer(),
    "error": Text(),
    "result": Text(),
}

#: The columns of a branch. A claim consists of branches: each takes up to ``limit`` jobs of one topic and priority. It
#: begins at the job (``after_at``, ``after_id``), and leaves out the first ``skip`` jobs from there.
BRANCH: Final[dict[str, Any]] = {
    "priority": INTEGER_ARRAY,
    "topic": TEXT_ARRAY,
    "limit": INTEGER_ARRAY,
    "skip": INTEGER_ARRAY,
    "after_at": TIMESTAMP_ARRAY,
    "after_id": UUID_ARRAY,
}

#: The columns of a level: a priority, and whether to search it without a test if any job is ready there.
LEVEL: Final[dict[str, Any]] = {"priority": INTEGER_ARRAY, "sure": Boolean()}

ZERO, ONE = literal_column("0", Integer()), literal_column("1", Integer())
NIL: Final = literal_column("'00000000-0000-0000-0000-000000000000'::uuid", Uuid())
EVER: Final = literal_column("'-infinity'::timestamptz", TIMESTAMP)

#: The columns that a claim returns. JSON is returned as text, so that a payload that can't be decoded fails only its
#: own attempt.
CLAIMED: Final = (
    JOB.c.id,
    JOB.c.topic,
    cast(JOB.c.payload, Text).label("payload"),
    JOB.c.attempts,
    JOB.c.requeues,
    JOB.c.priority,
    clamp_timestamp(JOB.c.created_at).label("created_at"),
    clamp_timestamp(JOB.c.available_at).label("available_at"),
    JOB.c.claimed_at,
    JOB.c.locked_until,
    cast(JOB.c.meta, Text).label("meta"),
)


def settle() -> Executable:
    """Write a batch of outcomes; returns one row with an array: the numbers, from 1, of the outcomes that were not
    written.

    Parameters: ``worker``, and for each column of `OUTCOME` an array ``outcome_<column>``. Outcomes are sorted by id,
    but those that are more than ``done`` come first: all arrays but ``id`` and ``claimed_at`` end with them.
    """
    missing, _ = _settling()
    return select(missing)


def claim(picked: AnySelect | None = None) -> Executable:
    """Claim up to ``want`` ready jobs; returns the columns `CLAIMED`, in the order in which the jobs are to run.

    Parameters: ``worker``, ``lease``, ``want``, for each column of `LEVEL` an array ``level_<column>``, and for each
    column of `BRANCH` an array ``branch_<column>``, with the branches in the order in which they are searched.

    Args:
        picked: Selects and locks the ids to claim; `candidates` by default.
    """
    claimed = _claiming(candidates() if picked is None else picked)
    return select(*claimed.c).order_by(*_running_order(claimed))


def claim_one(*, ready: bool) -> Executable:
    """Claim the job ``job_id`` if it waits; returns the same as `claim`. Parameters: ``job_id``, ``worker`` and
    ``lease``.

    Args:
        ready: Whether to claim it only if it is ready.
    """
    now = [JOB.c.available_at <= func.now()] if ready else []
    waits = (JOB.c.id == bind("job_id", type_=Uuid), leaving(Event.CLAIMED), *now)
    return claim(select(JOB.c.id).where(*waits).with_for_update(skip_locked=True, key_share=True))


def settle_and_claim() -> Executable:
    """`settle` and `claim` in one statement: each row has the columns of `claim`, and after them that of `settle`.

    If no job was claimed there is one row, with NULL in the columns of `claim`.
    """
    missing, settled = _settling()
    claimed = _claiming(candidates())
    answer = select(missing).subquery("answer")
    return (
        select(*claimed.c, answer.c.missing)
        .select_from(answer.outerjoin(claimed, true()))
        .order_by(*_running_order(claimed))
        .add_cte(settled)
    )


def claim_statuses() -> AnySelect:
    """Select (n, held, state) for claims whose outcomes were not written. ``held`` is true if the claim still holds
    the job.

    Claims whose job was claimed again are left out. They are recognized by ``claimed_at``, which only a claim changes.
    Parameters: ``worker``, and the arrays ``claim_id`` and ``claim_claimed_at``.
    """
    claim = unnest_params("claim", CLAIM_KEY, numbered=True)
    is_held = held(claim.c.id, bind("worker", type_=Text), claim.c.claimed_at).label("held")
    same = and_(JOB.c.id == claim.c.id, JOB.c.claimed_at == claim.c.claimed_at)
    return select(claim.c.n, is_held, JOB.c.state).select_from(claim.join(JOB, same))


def _settling() -> tuple[ColumnElement[Any], CTE]:
    """Return the numbers of the outcomes that were not written, and the CTE that writes the others."""
    outcome = select(unnest_params("outcome", OUTCOME, numbered=True)).cte("outcome")
    row = (
        select(JOB.c.id.label("row_id"))
        .where(held(outcome.c.id, bind("worker", type_=Text), outcome.c.claimed_at))
        .with_for_update(skip_locked=True, key_share=True)
        .lateral("row")
    )
    locked = select(outcome, row.c.row_id).join(row, true()).cte("locked").prefix_with("MATERIALIZED")
    settled = (
        update(JOB)
        .where(JOB.c.id == locked.c.row_id, in_array(JOB.c.id, select(locked.c.row_id)))
        .values(_written(locked.c))
        .returning(locked.c.n)
        .cte("settled")
    )
    unwritten = select(outcome.c.n).where(~exists().where(settled.c.n == outcome.c.n))
    return func.array(unwritten.scalar_subquery()).label("missing"), settled


def _written(outcome: Any) -> dict[str, Any]:
    """Return the values that *outcome* writes. ``failed`` and ``pending`` clear the lease; terminal rows keep it as
    a trace.
    """
    fails = outcome["state"] == state_literal(JobState.FAILED)
    goes_on = or_(fails, outcome["state"] == state_literal(JobState.PENDING))
    return {
        "state": func.coalesce(outcome["state"], state_literal(JobState.DONE)),
        "attempts": func.greatest(JOB.c.attempts - func.coalesce(outcome["refund"], ZERO), ZERO),
        "available_at": case((fails, func.now() + outcome["delay"]), else_=JOB.c.available_at),
        "locked_by": case((goes_on, null()), else_=JOB.c.locked_by),
        "locked_until": case((goes_on, null()), else_=JOB.c.locked_until),
        "last_error": func.coalesce(outcome["error"], JOB.c.last_error),
        "result": func.coalesce(cast(outcome["result"], JSONB), JOB.c.result),
        "updated_at": func.now(),
    }


def _claiming(ids: AnySelect) -> CTE:
    """Return the CTE that claims the jobs that *ids* selects and locks.

    *ids* has a LIMIT, so it is a CTE, which runs once. PostgreSQL may run ``IN (SELECT … LIMIT)`` again for each row.
    """
    picked = ids.cte("picked").prefix_with("MATERIALIZED")
    return (
        update(JOB)
        .where(in_array(JOB.c.id, select(picked.c.id)))
        .values(
            state=PROCESSING,
            attempts=func.least(JOB.c.attempts, literal_column(str(MAX_INTEGER - 1), Integer())) + ONE,
            locked_by=bind("worker", type_=Text),
            locked_until=func.now() + bind("lease", type_=Interval),
            # Part of the fence, so each claim needs another time. Two transactions may have the same now().
            claimed_at=func.clock_timestamp(),
            updated_at=func.now(),
        )
        .returning(*CLAIMED)
        .cte("claimed")
    )


def candidates() -> AnySelect:
    """Select and lock the ids of the jobs to claim.

    Branches are searched one after the other, until ``want`` jobs are locked. The outer LIMIT then ends the nested
    loop, so no other row is locked. A topic may have two branches at a priority: the second one has to ``skip`` the
    jobs that the first one has locked, since SKIP LOCKED skips only rows that other transactions have locked.

    Priorities at which no job of any topic is ready are left out first: with many topics they have many branches.
    """
    branch = unnest_params("branch", BRANCH)
    after = tuple_(func.coalesce(branch.c.after_at, EVER), func.coalesce(branch.c.after_id, NIL))
    candidate = (
        select(JOB.c.id)
        .where(
            leaving(Event.CLAIMED),
            JOB.c.topic == branch.c.topic,
            JOB.c.priority == branch.c.priority,
            JOB.c.available_at <= func.now(),
            tuple_(JOB.c.available_at, JOB.c.id) >= after,
        )
        .order_by(JOB.c.available_at, JOB.c.id)
        .offset(func.coalesce(branch.c.skip, ZERO))
        .limit(branch.c.limit)
        .with_for_update(skip_locked=True, key_share=True)
        .lateral("candidate")
    )
    return (
        select(candidate.c.id)
        .select_from(branch.join(candidate, true()))
        .where(in_array(branch.c.priority, ready_priorities()))
        .limit(bind("want", type_=Integer))
    )


def ready_priorities() -> AnySelect:
    """Select the priorities to search: those that are ``sure``, and those at which a job of any topic is ready."""
    level = unnest_params("level", LEVEL)
    # Not EXISTS, which ignores ORDER BY: without that the planner may read the table instead of the index.
    first = (
        select(JOB.c.id)
        .where(
            leaving(Event.CLAIMED),
            JOB.c.priority == level.c.priority,
            any_priority(),
            JOB.c.available_at <= func.now(),
            ~level.c.sure,
        )
        .order_by(JOB.c.available_at, JOB.c.id)
        .limit(ONE)
        .lateral("first")
    )
    return (
        select(level.c.priority)
        .select_from(level.outerjoin(first, true()))
        .where(or_(level.c.sure, first.c.id.is_not(None)))
    )


def _running_order(claimed: CTE) -> tuple[ColumnElement[Any], ...]:
    """Return the order in which claimed jobs run. The rows of an UPDATE … RETURNING have no order."""
    return claimed.c.priority.desc(), claimed.c.available_at, claimed.c.id
