"""Add ``brooq_step.kind`` and ``brooq_worker.hung`` for version 0.5.0, and convert the rows of earlier versions.

Older workers would take a converted failure for a result. So the column ``value`` is renamed to ``data``, which makes
their first read of steps fail. No table that a producer needs to enqueue, send or cancel is locked against writes.
"""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import op
from sqlalchemy.dialects.postgresql import JSONB

from sqlalchemy_brooq.migrations.helpers import begin, is_applied, is_skipped
from sqlalchemy_brooq.migrations.online import AddColumn, DropColumn, OnlineDDL, TableStatement

revision = "brooq0004"
down_revision = "brooq0003"
branch_labels = None
depends_on = None

# Rows change only while the table has a primary key, which logical replication requires.
UPGRADE_STEPS = [
    "ALTER TABLE {table} RENAME COLUMN value TO data",
    "ALTER TABLE {table} DROP CONSTRAINT brooq_step_pkey",
    "ALTER TABLE {table} ADD CONSTRAINT brooq_step_pkey PRIMARY KEY (job_id, name, kind)",
    # Before 0.4.0, a step could have both a failure and a result. Only the result was read.
    """DELETE FROM {table} AS failure WHERE length(name) > 255 AND starts_with(name, 'error:')
        AND EXISTS (SELECT FROM {table} WHERE job_id = failure.job_id AND name = substr(failure.name, 256))""",
    # The failures of 0.3.0 lack the key "handled".
    """UPDATE {table} SET kind = 'failure', name = substr(name, 256), data = '{"handled": true}' || data
        WHERE length(name) > 255 AND starts_with(name, 'error:')""",
    """UPDATE {table} SET kind = 'message', name = substr(name, 256)
        WHERE length(name) > 255 AND starts_with(name, 'received:')""",
    "UPDATE {table} SET kind = 'cursor', name = 'batches' WHERE name = ''",
    """UPDATE {table} SET kind = 'sleep' WHERE kind = 'result' AND data -> 'sleep' IS NOT NULL
        AND CAST(data AS text) ~ '^[{]"sleep": [0-9]{1,10}[.][0-9]+[}]$'""",
]
DOWNGRADE_STEPS = [
    "ALTER TABLE {table} RENAME COLUMN data TO value",
    "DELETE FROM {table} WHERE kind = 'retried'",
    "UPDATE {table} SET name = rpad('error:', 255) || name WHERE kind = 'failure'",
    "UPDATE {table} SET name = rpad('received:', 255) || name WHERE kind = 'message'",
    "UPDATE {table} SET name = '' WHERE kind = 'cursor'",
    "ALTER TABLE {table} DROP CONSTRAINT brooq_step_pkey",
    "ALTER TABLE {table} ADD CONSTRAINT brooq_step_pkey PRIMARY KEY (job_id, name)",
]
FILL_MISSING_VALUES = {
    "brooq_message": """UPDATE {table} SET value = '{"handled": true}' WHERE timed_out AND value = 'null'""",
    "brooq_dependency": """UPDATE {table} AS edge SET position = ranked.position FROM (
        SELECT job_id, parent_id, row_number() OVER (PARTITION BY job_id ORDER BY position, parent_id) - 1 AS position
        FROM {table} WHERE job_id IN (SELECT job_id FROM {table} WHERE position IS NULL)
    ) AS ranked WHERE (edge.job_id, edge.parent_id) = (ranked.job_id, ranked.parent_id)""",
}
"""Completes the timeouts from before 0.4.0 and the dependencies of 0.1.0. A downgrade can keep these values."""


def upgrade() -> None:
    """Convert the steps and set the comment in one statement, which is atomic even in autocommit mode."""
    if is_skipped(op.get_context()) or is_applied(op, revision):
        return
    schema = begin(op, since=down_revision)
    for name, sql in FILL_MISSING_VALUES.items():
        op.execute(TableStatement(sa.Table(name, sa.MetaData(schema)), sql))
    hung, kind = _columns(schema)
    conversion = [TableStatement(kind.table, sql) for sql in UPGRADE_STEPS]
    op.execute(OnlineDDL(AddColumn(hung), AddColumn(kind), *conversion, _set_mark(schema, revision)))


def downgrade() -> None:
    """Convert the steps back to the format of version 0.4.0, and drop the columns."""
    if is_skipped(op.get_context()):
        return
    schema = begin(op, since=revision)
    hung, kind = _columns(schema)
    conversion = [TableStatement(kind.table, sql) for sql in DOWNGRADE_STEPS]
    mark = _set_mark(schema, f"{down_revision} (compatible with brooq0002)")
    op.execute(OnlineDDL(DropColumn(hung), *conversion, DropColumn(kind), mark))


def _columns(schema: str | None) -> tuple[sa.Column[Any], sa.Column[Any]]:
    hung = sa.Column("hung", JSONB(), nullable=False, server_default=sa.text("'{}'::jsonb"))
    kind = sa.Column("kind", sa.Text(), nullable=False, server_default=sa.text("'result'::text"))
    sa.Table("brooq_worker", sa.MetaData(schema), hung)
    sa.Table("brooq_step", sa.MetaData(schema), kind)
    return hung, kind


def _set_mark(schema: str | None, mark: str) -> sa.schema.SetTableComment:
    return sa.schema.SetTableComment(sa.Table("job", sa.MetaData(schema), comment=f"sqlalchemy-brooq: {mark}"))
