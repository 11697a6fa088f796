"""Statements that enqueue the ``on_failure`` jobs of dead and canceled jobs. `worker.services.hooks` explains them."""

from __future__ import annotations

from functools import cache
from typing import Any

from sqlalchemy import bindparam, func, insert, select, true
from sqlalchemy.sql.expression import Executable
from sqlalchemy.types import Integer, Uuid

from sqlalchemy_brooq.db.sql.common import (
    IN_CHUNK,
    UUID_ARRAY,
    json_object,
    materialized,
    needs_hook,
    skip_locked,
    unnest_params,
    update_joined,
)
from sqlalchemy_brooq.db.sql.dependencies import with_new_edges
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import HOOK_FOR, INHERITED_META


@cache
def failed_jobs() -> Executable:
    """Select the IDs above ``after_id`` of up to ``chunk_size`` jobs whose hook is due, in order."""
    due = select(JOB.c.id).where(needs_hook(), JOB.c.id > bindparam("after_id", type_=Uuid))
    return due.order_by(JOB.c.id).limit(bindparam("chunk_size", type_=Integer))


@cache
def assign_hooks() -> Executable:
    """Set ``hook_id`` of the failed jobs in the array ``job_id`` to the new IDs in the array ``job_hook_id``.

    Jobs that are locked or already have a hook are skipped. Returns (id, hook_id) of each updated job.
    """
    given = select(unnest_params("job", {"id": UUID_ARRAY, "hook_id": UUID_ARRAY})).cte("given")
    is_due = skip_locked(IN_CHUNK, needs_hook().is_(true()))  # IS TRUE: by ID
    assigned = update_joined(given).where(is_due).values(hook_id=given.c.hook_id, updated_at=JOB.c.updated_at)
    return assigned.returning(JOB.c.id, JOB.c.hook_id)


@cache
def insert_hooks() -> Executable:
    """Insert the hook of each failed job in the array ``job_id``, with the ID from `assign_hooks`; returns (id, topic).

    The `edge_parameters` are inserted too, which make each failed job the parent of its hook.

    The payload is copied on the server, because decoding it in Python could change a number.
    """
    meta = json_object(**{HOOK_FOR: JOB.c.id}, **{key: JOB.c.meta[key] for key in INHERITED_META})
    values: dict[str, Any] = {
        "id": JOB.c.hook_id,
        "topic": JOB.c.on_failure,
        "priority": JOB.c.priority,
        "payload": JOB.c.payload,
        "meta": func.jsonb_strip_nulls(meta),
    }
    rows = materialized(select(*values.values()).where(IN_CHUNK))
    hooks = insert(JOB).from_select(list(values), rows, include_defaults=False)
    return with_new_edges(hooks.returning(JOB.c.id, JOB.c.topic))
