"""Statements that store and read the steps of a job."""

from __future__ import annotations

from sqlalchemy import bindparam, cast, func, select
from sqlalchemy.dialects.postgresql import JSONB, insert
from sqlalchemy.sql.expression import Executable
from sqlalchemy.types import Text

from sqlalchemy_brooq.db.sql.common import JOB_ID, TIMESTAMP, WORKER, held, materialized
from sqlalchemy_brooq.models import JOB, STEP

_COLUMNS = (STEP.c.name, cast(STEP.c.value, Text).label("value"), STEP.c.created_at, func.now().label("now"))


def load_steps() -> Executable:
    """Select (name, value, created_at, now) of the steps of the job ``job_id``. The value is JSON text."""
    return select(*_COLUMNS).where(STEP.c.job_id == JOB_ID)


def save_step() -> Executable:
    """Insert a step unless it exists, and return the stored one as `load_steps` does.

    Returns no row if the lease is lost or the job is locked. With a weaker lock than FOR SHARE, the reaper could
    requeue the job before the step commits. Parameters: ``id``, ``worker``, ``claimed_at``, ``step`` and ``json``.
    """
    row = (
        select(JOB.c.id, bindparam("step", type_=Text), cast(bindparam("json", type_=Text), JSONB))
        .where(held(bindparam("id"), WORKER, bindparam("claimed_at", type_=TIMESTAMP)))
        .with_for_update(read=True, skip_locked=True)
    )
    return (
        insert(STEP)
        .from_select(["job_id", "name", "value"], materialized(row))
        .on_conflict_do_update(index_elements=["job_id", "name"], set_={"value": STEP.c.value})
        .returning(*_COLUMNS)
    )
