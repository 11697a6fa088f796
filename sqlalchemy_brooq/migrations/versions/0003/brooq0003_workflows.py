"""Add the position of a job's parents, and the unfinished jobs of a schedule.

It only adds columns without a default, so no table is read or rewritten, and version 0.1.0 can still use them all.
"""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects.postgresql import ARRAY

from sqlalchemy_brooq.migrations.helpers import begin, is_applied, is_skipped
from sqlalchemy_brooq.migrations.online import AddColumn, DropColumn, OnlineDDL

revision = "brooq0003"
down_revision = "brooq0002"
branch_labels = None
depends_on = None

COLUMNS: list[tuple[str, str, Any]] = [
    ("brooq_dependency", "position", sa.Integer()),
    ("brooq_schedule", "earlier_job_ids", ARRAY(sa.Uuid())),
]


def upgrade() -> None:
    """Add the columns."""
    if is_skipped(op.get_context()) or is_applied(op, revision):
        return
    schema = begin(op, since=down_revision)
    mark = _set_mark(schema, f"{revision} (compatible with {down_revision})")
    op.execute(OnlineDDL(*map(AddColumn, _columns(schema)), mark))


def downgrade() -> None:
    """Drop the columns."""
    if is_skipped(op.get_context()):
        return
    schema = begin(op, since=revision)
    op.execute(OnlineDDL(*map(DropColumn, _columns(schema)), _set_mark(schema, down_revision)))


def _columns(schema: str | None) -> list[sa.Column[Any]]:
    tables = (sa.Table(table, sa.MetaData(schema), sa.Column(name, type_)) for table, name, type_ in COLUMNS)
    return [table.c[0] for table in tables]


def _set_mark(schema: str | None, mark: str) -> sa.schema.SetTableComment:
    return sa.schema.SetTableComment(sa.Table("job", sa.MetaData(schema), comment=f"sqlalchemy-brooq: {mark}"))
