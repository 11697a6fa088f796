"""The supporting tables. They have no foreign keys, which would slow down settling and deleting every job."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import sqlalchemy as sa
from sqlalchemy import Index, func, text
from sqlalchemy.dialects.postgresql import JSONB

from sqlalchemy_brooq.models.base import MovableTable, metadata

LIMIT: Final = MovableTable(
    "brooq_limit",
    metadata,
    sa.Column("topic", sa.Text, primary_key=True),
    sa.Column("spent_until", sa.DateTime(timezone=True)),
)
"""One row per topic with limits. Locking it serializes the topic's claims, and ``spent_until`` is its token bucket."""

PAUSE: Final = MovableTable(
    "brooq_pause",
    metadata,
    sa.Column("topic", sa.Text, primary_key=True),
    sa.Column("paused_at", sa.DateTime(timezone=True), nullable=False, server_default=func.now()),
    sa.Column("paused_by", sa.Text),
    sa.Column("reason", sa.Text),
)
"""The paused topics."""

HOLD: Final = MovableTable(
    "brooq_hold",
    metadata,
    sa.Column("topic", sa.Text, primary_key=True),
    sa.Column("held_until", sa.DateTime(timezone=True), primary_key=True),
)
"""The holds on whole topics. Every claim reads all of these rows, so the holds on single keys are in `KEY` instead."""

KEY: Final = MovableTable(
    "brooq_key",
    metadata,
    sa.Column("key_hash", sa.BigInteger, primary_key=True),
    sa.Column("topic", sa.Text, primary_key=True),
    sa.Column("free_at", sa.DateTime(timezone=True), primary_key=True),
    sa.Column("is_hold", sa.Boolean, primary_key=True),
    Index("brooq_key_free", "topic", "is_hold", "free_at"),
)
"""Each row says that no job of a concurrency key starts before ``free_at``, because of a hold or of its rate limit."""

OVERRIDE: Final = MovableTable(
    "brooq_override",
    metadata,
    sa.Column("topic", sa.Text, primary_key=True),
    sa.Column("rate_limit", sa.Text),
    sa.Column("global_concurrency", sa.Integer),
    sa.Column("changed_by", sa.Text),
    sa.Column("reason", sa.Text),
    sa.Column("changed_at", sa.DateTime(timezone=True), nullable=False, server_default=func.now()),
)
"""The limits from `set_limits`. They are not in ``brooq_limit``, where an uncommitted change would block claims."""

DEPENDENCY: Final = MovableTable(
    "brooq_dependency",
    metadata,
    sa.Column("job_id", sa.Uuid, primary_key=True),
    sa.Column("parent_id", sa.Uuid, primary_key=True),
    sa.Column("required", sa.Boolean, nullable=False, server_default=text("true")),
    sa.Column("position", sa.Integer),
    Index("brooq_dependency_parent", "parent_id", postgresql_where=text("job_id <> parent_id")),
)
"""The parents of each job. ``required`` is true for ``depends_on`` and false for ``after``.

``position`` is the order in which they were listed.
"""


class StepKind(StrEnum):
    """What a row of ``brooq_step`` records, and so what its ``data`` is."""

    RESULT = "result"
    """The return value of a step."""
    FAILURE = "failure"
    """The final failure of a step: an object with the ``error``, and whether the task has ``handled`` it.

    The ``job_id`` and the ``attempt`` in which the step failed are optional keys.
    """
    RETRIED = "retried"
    """A handled failure whose step ``retry_steps`` repeats. If the step fails again, that failure is handled too."""
    SLEEP = "sleep"
    """A sleep that began at ``created_at``: an object with the seconds in ``sleep``."""
    MESSAGE = "message"
    """The value of a message that the task has received."""
    CURSOR = "cursor"
    """The `BatchCursor` of a job that works in batches."""


STEP: Final = MovableTable(
    "brooq_step",
    metadata,
    sa.Column("job_id", sa.Uuid, primary_key=True),
    sa.Column("name", sa.Text, primary_key=True),
    sa.Column("data", JSONB, nullable=False),
    sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, server_default=func.now()),
    sa.Column("kind", sa.Text, primary_key=True, server_default=text("'result'::text")),
)
"""The results of steps, and the other records of what a job has done; see `StepKind`."""

MESSAGE: Final = MovableTable(
    "brooq_message",
    metadata,
    sa.Column("job_id", sa.Uuid, primary_key=True),
    sa.Column("name", sa.Text, primary_key=True),
    sa.Column("value", JSONB, nullable=False, server_default=text("'null'::jsonb")),
    sa.Column("timed_out", sa.Boolean, nullable=False, server_default=text("false")),
    sa.Column("resolved", sa.Boolean, nullable=False, server_default=text("false")),
    sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, server_default=func.now()),
    # In the order of the primary key, outdated statistics could make the planner read all of that index instead.
    Index("brooq_message_unresolved", "name", "job_id", postgresql_where=text("NOT resolved")),
)
"""The messages that were sent to jobs. A row with ``timed_out`` records that a message did not arrive in time."""

WAIT: Final = MovableTable(
    "brooq_wait",
    metadata,
    sa.Column("job_id", sa.Uuid, primary_key=True),
    sa.Column("name", sa.Text, primary_key=True),
    sa.Column("expires_at", sa.DateTime(timezone=True), nullable=False),
)
"""The deadline of each message for which a job has had to wait."""

WORKERS: Final = MovableTable(
    "brooq_worker",
    metadata,
    sa.Column("name", sa.Text, primary_key=True),
    sa.Column("host", sa.Text, nullable=False),
    sa.Column("version", sa.Text, nullable=False),
    sa.Column("topics", JSONB, nullable=False),
    sa.Column("limits", JSONB, nullable=False),
    sa.Column("slots", sa.Integer, nullable=False),
    sa.Column("started_at", sa.DateTime(timezone=True), nullable=False, server_default=func.now()),
    sa.Column("seen_at", sa.DateTime(timezone=True), nullable=False, server_default=func.now()),
    sa.Column("expires_at", sa.DateTime(timezone=True), nullable=False),
    sa.Column("hung", JSONB, nullable=False, server_default=text("'{}'::jsonb")),
)
"""The live workers, for display only. `db.sql.workers` describes the contents of ``hung`` and ``limits``."""
