"""Add the columns and tables for expiry, schedules, flow control, workflows and diagnostics.

The new columns have no default, so ``job`` is not rewritten. It is locked while the new indexes are built, each of
which reads it once.
"""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects.postgresql import ARRAY, JSONB

from sqlalchemy_brooq.migrations.helpers import begin, is_skipped

revision = "brooq0002"
down_revision = "brooq0001"
branch_labels = None
depends_on = None

TIMESTAMP = sa.DateTime(timezone=True)
NOW = sa.text("now()")
FINISHED = "('done', 'dead', 'canceled')"
KEY_HASH = "hashtextextended(concurrency_key, 0::bigint)"
KEYED = f"{KEY_HASH} IS NOT NULL AND state NOT IN ('processing', 'done', 'dead', 'canceled')"
DUE_AT = (
    "CASE WHEN cron IS DISTINCT FROM planned_cron OR every IS DISTINCT FROM planned_every"
    " OR timezone IS DISTINCT FROM planned_timezone OR paused IS DISTINCT FROM planned_paused THEN fired_until"
    " WHEN NOT paused THEN next_at ELSE NULL::timestamp with time zone END"
)

JOB_COLUMNS: dict[str, Any] = {
    "expires_at": TIMESTAMP,
    "concurrency_key": sa.Text(),
    "debounce_key": sa.Text(),
    "waits_for": sa.Uuid(),
    "awaited": sa.Boolean(),
    "errors": JSONB(),
    "progress": JSONB(),
}


def upgrade() -> None:
    """Extend the ``job`` table, and create the other tables."""
    if is_skipped(op.get_context()):
        return
    schema = begin(op, since=down_revision)
    for name, type_ in JOB_COLUMNS.items():
        op.add_column("job", sa.Column(name, type_), schema=schema)
    blocked = "waits_for IS NULL OR available_at >= to_timestamp(221845392000)"  # the year 9000
    op.create_check_constraint(op.f("job_blocked"), "job", blocked, schema=schema)
    for name, elements in _tables().items():
        op.create_table(name, *elements, schema=schema)
    _create_indexes(schema)
    op.create_table_comment("job", f"sqlalchemy-brooq: {revision}", schema=schema)


def downgrade() -> None:
    """Drop the new tables and columns. Blocked jobs are canceled, because nothing would release them."""
    if is_skipped(op.get_context()):
        return
    schema = begin(op, since=revision)
    job = sa.table("job", *map(sa.column, ("state", "last_error", "updated_at")), schema=schema)
    op.execute(
        job.update()
        .where(sa.text(f"waits_for IS NOT NULL AND state NOT IN {FINISHED}"))
        .values(
            state=sa.text("'canceled'"), last_error=sa.text("'dependencies removed by a downgrade'"), updated_at=NOW
        )
    )
    for name in JOB_COLUMNS:
        op.drop_column("job", name, schema=schema)  # with the indexes and constraints that use it
    for name in _tables():
        op.drop_table(name, schema=schema)
    op.create_table_comment("job", f"sqlalchemy-brooq: {down_revision}", schema=schema)


def _tables() -> dict[str, list[Any]]:
    return {
        "brooq_schedule": [
            sa.Column("name", sa.Text()),
            sa.Column("topic", sa.Text(), nullable=False),
            sa.Column("payload", JSONB(), server_default=sa.text("'{}'::jsonb"), nullable=False),
            sa.Column("cron", sa.Text()),
            sa.Column("every", sa.Interval()),
            sa.Column("timezone", sa.Text(), server_default="UTC", nullable=False),
            sa.Column("priority", sa.SmallInteger(), server_default=sa.text("0"), nullable=False),
            sa.Column("missed", sa.Text(), server_default="latest", nullable=False),
            sa.Column("catch_up", sa.Interval(), server_default="1 day", nullable=False),
            sa.Column("overlap", sa.Text(), server_default="allow", nullable=False),
            sa.Column("paused", sa.Boolean(), server_default=sa.text("false"), nullable=False),
            sa.Column("headers", JSONB()),
            sa.Column("next_at", TIMESTAMP, server_default=sa.text("statement_timestamp()"), nullable=False),
            sa.Column("last_job_id", sa.Uuid()),
            sa.Column("last_error", sa.Text()),
            sa.Column("declared_at", TIMESTAMP),
            sa.Column("declarations", ARRAY(sa.Text())),
            sa.Column("job_options", JSONB()),
            sa.Column("fired_until", TIMESTAMP, server_default=sa.text("statement_timestamp()"), nullable=False),
            sa.Column("planned_cron", sa.Text()),
            sa.Column("planned_every", sa.Interval()),
            sa.Column("planned_timezone", sa.Text()),
            sa.Column("planned_paused", sa.Boolean()),
            sa.Column("due_at", TIMESTAMP, sa.Computed(DUE_AT, persisted=True)),
            sa.PrimaryKeyConstraint("name", name=op.f("brooq_schedule_pkey")),
        ],
        "brooq_limit": [
            sa.Column("topic", sa.Text()),
            sa.Column("spent_until", TIMESTAMP),
            sa.PrimaryKeyConstraint("topic", name=op.f("brooq_limit_pkey")),
        ],
        "brooq_pause": [
            sa.Column("topic", sa.Text()),
            sa.Column("paused_at", TIMESTAMP, server_default=NOW, nullable=False),
            sa.PrimaryKeyConstraint("topic", name=op.f("brooq_pause_pkey")),
        ],
        "brooq_dependency": [
            sa.Column("job_id", sa.Uuid()),
            sa.Column("parent_id", sa.Uuid()),
            sa.Column("required", sa.Boolean(), server_default=sa.text("true"), nullable=False),
            sa.PrimaryKeyConstraint("job_id", "parent_id", name=op.f("brooq_dependency_pkey")),
        ],
        "brooq_step": [
            sa.Column("job_id", sa.Uuid()),
            sa.Column("name", sa.Text()),
            sa.Column("value", JSONB(), nullable=False),
            sa.Column("created_at", TIMESTAMP, server_default=NOW, nullable=False),
            sa.PrimaryKeyConstraint("job_id", "name", name=op.f("brooq_step_pkey")),
        ],
        "brooq_worker": [
            sa.Column("name", sa.Text()),
            sa.Column("host", sa.Text(), nullable=False),
            sa.Column("version", sa.Text(), nullable=False),
            sa.Column("topics", JSONB(), nullable=False),
            sa.Column("limits", JSONB(), nullable=False),
            sa.Column("slots", sa.Integer(), nullable=False),
            sa.Column("started_at", TIMESTAMP, server_default=NOW, nullable=False),
            sa.Column("seen_at", TIMESTAMP, server_default=NOW, nullable=False),
            sa.Column("expires_at", TIMESTAMP, nullable=False),
            sa.PrimaryKeyConstraint("name", name=op.f("brooq_worker_pkey")),
        ],
    }


def _create_indexes(schema: str | None) -> None:
    def create(name: str, columns: list[Any], where: str, *, table: str = "job", unique: bool = False) -> None:
        op.create_index(op.f(name), table, columns, unique=unique, schema=schema, postgresql_where=sa.text(where))

    op.create_index(op.f("brooq_schedule_due"), "brooq_schedule", ["due_at"], schema=schema)
    create("job_expiring", ["expires_at"], "expires_at IS NOT NULL AND state IN ('pending', 'failed')")

    key = sa.text(KEY_HASH)
    create("job_key_ready", ["topic", "priority", key, "available_at", "id"], f"{KEYED} AND priority >= -2")
    create("job_key_order", ["topic", key, "created_at", "id"], f"{KEYED} AND priority <= 2")

    debouncing = "debounce_key IS NOT NULL AND state = 'pending' AND claimed_at IS NULL"
    create("job_debounce", ["topic", "debounce_key"], debouncing, unique=True)

    create("job_waiting", ["waits_for", "id"], f"waits_for IS NOT NULL AND state NOT IN {FINISHED}")
    create("job_awaited", ["id"], f"awaited AND state IN {FINISHED}")
    create("brooq_dependency_parent", ["parent_id"], "job_id <> parent_id", table="brooq_dependency")
