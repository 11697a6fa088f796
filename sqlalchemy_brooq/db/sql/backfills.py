"""Statements for the cursor of a backfill, a job that works in batches. The cursor is a row of ``brooq_step``."""

from __future__ import annotations

from typing import Final

from sqlalchemy import bindparam, cast, func, literal_column, null, select, update
from sqlalchemy.dialects.postgresql import JSONB, insert
from sqlalchemy.sql.expression import Executable
from sqlalchemy.types import Text

from sqlalchemy_brooq.db.sql.common import (
    JOB_ID,
    TIMESTAMP,
    WORKER,
    AnySelect,
    entering,
    owned,
    skip_locked,
)
from sqlalchemy_brooq.db.sql.steps import kind_literal, of_kind, renewed_attempts
from sqlalchemy_brooq.models import JOB, STEP, StepKind
from sqlalchemy_brooq.states import Event

_NAME: Final = literal_column("'batches'", Text())
IS_CURSOR: Final = of_kind(StepKind.CURSOR) & (STEP.c.name == _NAME)  # the name completes the primary key


def load_cursor() -> AnySelect:
    """Select the cursor of the job ``job_id`` as JSON text; no row before its first batch has committed."""
    return select(cast(STEP.c.data, Text)).where(STEP.c.job_id == JOB_ID, IS_CURSOR)


def save_cursor() -> Executable:
    """Store the JSON text ``json`` as the cursor of the job ``id``. The transaction must have passed the fence."""
    kind, data = kind_literal(StepKind.CURSOR), cast(bindparam("json", type_=Text), JSONB)
    row = insert(STEP).inline().values(job_id=bindparam("id"), name=_NAME, kind=kind, data=data)
    return row.on_conflict_do_update(index_elements=STEP.primary_key, set_={"data": row.excluded.data})


def requeue_for_next_batch() -> Executable:
    """Make a running job pending again after a batch, behind the ready jobs of its topic and with its attempts reset.

    The row count is 0 if the lease is lost or another transaction has locked the job. Parameters: ``worker``,
    ``job_id``, ``outcome_claimed_at``, and ``outcome_progress``, which is JSON text or NULL.
    """
    fence = owned(JOB_ID, WORKER, bindparam("outcome_claimed_at", type_=TIMESTAMP))
    ended_at = func.statement_timestamp()  # now() is when the batch began
    return (
        update(JOB)
        .where(skip_locked(fence))
        .values(
            state=entering(Event.REQUEUED),
            **renewed_attempts(is_running=False),
            available_at=ended_at,
            locked_by=null(),
            locked_until=null(),
            progress=func.coalesce(cast(bindparam("outcome_progress", type_=Text), JSONB), JOB.c.progress),
            updated_at=ended_at,
        )
    )
