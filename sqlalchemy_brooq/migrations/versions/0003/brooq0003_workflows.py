"""Add the columns, indexes and tables of version 0.2.0.

It only adds, so version 0.1.0 can still use the tables. The new columns have no default, so no table is rewritten.
"""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects.postgresql import ARRAY, JSONB

from sqlalchemy_brooq.migrations.helpers import begin, is_applied, is_skipped
from sqlalchemy_brooq.migrations.online import AddColumn, DropColumn, OnlineDDL, extend_tables

revision = "brooq0003"
down_revision = "brooq0002"
branch_labels = None
depends_on = None

COLUMNS: list[tuple[str, str, Any]] = [
    ("brooq_dependency", "position", sa.Integer()),
    ("brooq_schedule", "earlier_job_ids", ARRAY(sa.Uuid())),
    ("job", "unique_key", sa.Text()),
    ("job", "receiving", JSONB()),
    ("brooq_schedule", "on_failure", sa.Text()),
    ("job", "on_failure", sa.Text()),
    ("job", "hook_id", sa.Uuid()),
    ("brooq_pause", "paused_by", sa.Text()),
    ("brooq_pause", "reason", sa.Text()),
]
INDEXES: list[tuple[str, list[str], str, bool]] = [
    (
        "job_unique",
        ["topic", "unique_key"],
        "unique_key IS NOT NULL AND state NOT IN ('done', 'dead', 'canceled')",
        True,
    ),
    ("job_hook_due", ["id"], "on_failure IS NOT NULL AND hook_id IS NULL AND state IN ('dead', 'canceled')", False),
]
"""The partial indexes of ``job``: name, columns, condition, and whether it is unique. Each uses a new column."""


def upgrade() -> None:
    """Add everything. The comment comes last, so that an interrupted upgrade is not taken for a complete one."""
    if is_skipped(op.get_context()) or is_applied(op, revision):
        return
    schema = begin(op, since=down_revision)
    # Not in OnlineDDL, because Citus does not distribute a table that a DO block creates. This locks no existing table.
    for table in _tables(sa.MetaData(schema)):
        op.execute(sa.schema.CreateTable(table, if_not_exists=True))
        for index in table.indexes:
            op.execute(sa.schema.CreateIndex(index, if_not_exists=True))
    extend_tables(op, [*map(AddColumn, _columns(schema))], _indexes(schema), since=down_revision)
    op.execute(OnlineDDL(_set_mark(schema, f"{revision} (compatible with {down_revision})")))


def downgrade() -> None:
    """Drop the tables, and the columns with their indexes."""
    if is_skipped(op.get_context()):
        return
    schema = begin(op, since=revision)
    drop_tables = [sa.schema.DropTable(table, if_exists=True) for table in _tables(sa.MetaData(schema))]
    op.execute(OnlineDDL(*map(DropColumn, _columns(schema)), *drop_tables, _set_mark(schema, down_revision)))


def _tables(metadata: sa.MetaData) -> list[sa.Table]:
    sa.Table(
        "brooq_message",
        metadata,
        sa.Column("job_id", sa.Uuid(), nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("value", JSONB(), nullable=False, server_default=sa.text("'null'::jsonb")),
        sa.Column("timed_out", sa.Boolean(), nullable=False, server_default=sa.text("false")),
        sa.Column("resolved", sa.Boolean(), nullable=False, server_default=sa.text("false")),
        sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.func.now()),
        sa.PrimaryKeyConstraint("job_id", "name", name="brooq_message_pkey"),
        sa.Index("brooq_message_unresolved", "name", "job_id", postgresql_where=sa.text("NOT resolved")),
    )
    sa.Table(
        "brooq_override",
        metadata,
        sa.Column("topic", sa.Text(), nullable=False),
        sa.Column("rate_limit", sa.Text()),
        sa.Column("global_concurrency", sa.Integer()),
        sa.Column("changed_by", sa.Text()),
        sa.Column("reason", sa.Text()),
        sa.Column("changed_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.func.now()),
        sa.PrimaryKeyConstraint("topic", name="brooq_override_pkey"),
    )
    sa.Table(
        "brooq_hold",
        metadata,
        sa.Column("topic", sa.Text(), nullable=False),
        sa.Column("held_until", sa.DateTime(timezone=True), nullable=False),
        sa.PrimaryKeyConstraint("topic", "held_until", name="brooq_hold_pkey"),
    )
    sa.Table(
        "brooq_key",
        metadata,
        sa.Column("key_hash", sa.BigInteger(), nullable=False),
        sa.Column("topic", sa.Text(), nullable=False),
        sa.Column("free_at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("is_hold", sa.Boolean(), nullable=False),
        sa.PrimaryKeyConstraint("key_hash", "topic", "free_at", "is_hold", name="brooq_key_pkey"),
        sa.Index("brooq_key_free", "topic", "is_hold", "free_at"),
    )
    sa.Table(
        "brooq_wait",
        metadata,
        sa.Column("job_id", sa.Uuid(), nullable=False),
        sa.Column("name", sa.Text(), nullable=False),
        sa.Column("expires_at", sa.DateTime(timezone=True), nullable=False),
        sa.PrimaryKeyConstraint("job_id", "name", name="brooq_wait_pkey"),
    )
    return list(metadata.tables.values())


def _columns(schema: str | None) -> list[sa.Column[Any]]:
    tables = (sa.Table(table, sa.MetaData(schema), sa.Column(name, type_)) for table, name, type_ in COLUMNS)
    return [table.c[0] for table in tables]


def _indexes(schema: str | None) -> list[sa.Index]:
    indexes = [
        sa.Index(name, *map(sa.text, columns), unique=is_unique, postgresql_where=sa.text(condition))
        for name, columns, condition, is_unique in INDEXES
    ]
    sa.Table("job", sa.MetaData(schema), *indexes)
    return indexes


def _set_mark(schema: str | None, mark: str) -> sa.schema.SetTableComment:
    return sa.schema.SetTableComment(sa.Table("job", sa.MetaData(schema), comment=f"sqlalchemy-brooq: {mark}"))
