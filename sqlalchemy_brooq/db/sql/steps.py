"""Statements that store and read the steps of a job."""

from __future__ import annotations

from typing import Any

from sqlalchemy import bindparam, cast, func, select
from sqlalchemy.dialects.postgresql import JSONB, insert
from sqlalchemy.sql.expression import ColumnElement, Executable
from sqlalchemy.types import Text

from sqlalchemy_brooq.db.sql.common import JOB_ID, TIMESTAMP, WORKER, AnySelect, held, materialized
from sqlalchemy_brooq.models import JOB, STEP

_COLUMNS = (STEP.c.name, cast(STEP.c.value, Text).label("value"), STEP.c.created_at, func.now().label("now"))


def load_steps() -> Executable:
    """Select (name, value, created_at, now) of the steps of the job ``job_id``. The value is JSON text."""
    return select(*_COLUMNS).where(STEP.c.job_id == JOB_ID)


def save_step() -> Executable:
    """Insert a step unless it exists, and return the stored one as `load_steps` does.

    Parameters: ``step``, ``json``, and those of `while_held`.
    """
    row = while_held(bindparam("step", type_=Text), cast(bindparam("json", type_=Text), JSONB))
    return (
        insert(STEP)
        .from_select(["job_id", "name", "value"], row)
        .on_conflict_do_update(index_elements=["job_id", "name"], set_={"value": STEP.c.value})
        .returning(*_COLUMNS)
    )


def while_held(*values: ColumnElement[Any]) -> AnySelect:
    """Select a job's ID and *values* for an INSERT, or no row if the lease is lost or the job is locked.

    With a weaker lock than FOR SHARE, the reaper could requeue the job before the row commits. Parameters: ``id``,
    ``worker`` and ``claimed_at``.
    """
    fence = held(bindparam("id"), WORKER, bindparam("claimed_at", type_=TIMESTAMP))
    return materialized(select(JOB.c.id, *values).where(fence).with_for_update(read=True, skip_locked=True))
