"""Protect the job table from alembic's autogenerate and ``alembic check``.

Without `brooq.metadata` among the targets, alembic would propose to drop the table. With it, alembic would propose to
create a missing table without its storage parameters. This module is called by the ``alembic_brooq`` plugin, or through
`include_object`.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import MetaData, Table

from sqlalchemy_brooq.db.schema import SchemaState, SchemaStatus, schema_state, state_from_comment, translated_schema
from sqlalchemy_brooq.migrations.helpers import command_error, is_skipped, schema_option
from sqlalchemy_brooq.models import JOB, TABLE_PREFIX, is_postgresql
from sqlalchemy_brooq.util.compat import OBJECT_FILTERS

if TYPE_CHECKING:
    from alembic.autogenerate.api import AutogenContext
    from alembic.migration import MigrationContext
    from alembic.operations.ops import UpgradeOps

_JOB_COLUMNS: Final = frozenset(
    {"topic", "payload", "state", "attempts", "requeues", "available_at", "claimed_at", "locked_by", "locked_until"}
)
"""Columns that every revision of the job table has. They identify it in a copy from ``pg_dump --no-comments``."""


def include_object(object_: Any, name: str | None, type_: str, reflected: bool, compare_to: Any) -> bool:
    """Exclude this library's tables from autogenerate: ``context.configure(include_object=brooq.include_object)``.

    This is needed only if the environment turns off alembic's plugins, one of which does the same. The application's
    tables are compared as usual.

    Args:
        object_: The object in question. Alembic passes this and the other arguments.
        name: The object's name.
        type_: The object's type, such as ``"table"``.
        reflected: Whether the object was found in the database and not in the metadata.
        compare_to: The object of the same name on the other side, or ``None``.

    Returns:
        Whether autogenerate should compare the object.

    Raises:
        alembic.util.CommandError: The comparison would propose to change this library's table, or to turn another table
            of that name into it.
    """
    from alembic import context

    try:
        migration = context.get_context()
    except (NameError, AttributeError):  # compare_metadata() also works outside of an environment
        migration = None
    return _include(migration, object_, name, type_, reflected, compare_to)


def install_filter(context: AutogenContext) -> None:
    """Add the equivalent of `include_object` to the filters of a comparison."""
    targets = [context.metadata] if isinstance(context.metadata, MetaData) else context.metadata or ()
    tables = [table for target in targets for table in target.tables.values()]
    for job_table in filter(_is_job_table, tables):
        if any(other.key == job_table.key and other is not job_table for other in tables):
            raise command_error(
                f"target_metadata has two tables named {job_table.key}: call brooq.set_schema() with a schema other "
                "than that of your table, and use the same one if you set brooq_schema"
            )
    # The list is private to alembic. If a future version lacks it, `remove_drops` still protects the table.
    if isinstance(filters := getattr(context, OBJECT_FILTERS, None), list):
        filters.append(partial(_include, context.migration_context))


def remove_drops(operations: UpgradeOps) -> None:
    """Remove the operations that would drop this library's tables and their indexes."""
    from alembic.operations.ops import DropTableOp, ModifyTableOps

    for drop in [op for op in operations.ops if isinstance(op, DropTableOp) and _is_library_table(op.to_table())]:
        for op in [op for op in operations.ops if isinstance(op, DropTableOp | ModifyTableOps)]:
            if (op.schema, op.table_name) == (drop.schema, drop.table_name):
                operations.ops.remove(op)


def _include(
    migration: MigrationContext | None, object_: Any, name: str | None, type_: str, reflected: bool, compare_to: Any
) -> bool:
    if type_ == "foreign_key_constraint" and migration and not reflected and not is_postgresql(migration.dialect):
        return not _is_library_table(object_.referred_table)  # SQLite omits foreign keys to another schema
    return type_ != "table" or _include_table(migration, object_, name, reflected, compare_to)


def _include_table(
    migration: MigrationContext | None, table: Table, name: str | None, reflected: bool, compare_to: Table | None
) -> bool:
    if reflected:
        return not _is_library_table(table)
    if _is_job_table(table):
        if (migration and is_skipped(migration)) or (compare_to is not None and _has_lost_its_mark(compare_to)):
            return False
        _check_up_to_date(table, compare_to, migration)
        # A newer, compatible table differs from the model.
        return compare_to is not None and compare_to.comment == table.comment
    if table.metadata is JOB.metadata and _is_library_table(table):
        return False  # the revision of the job table covers the other tables too
    if compare_to is not None and (_is_job_table(compare_to) or _has_lost_its_mark(compare_to)):
        raise command_error(f"table {name} belongs to sqlalchemy-brooq; give your model another table name or schema")
    return True


def _is_job_table(table: Table) -> bool:
    return table.name == JOB.name and state_from_comment(table.comment).status is not SchemaStatus.FOREIGN


def _has_lost_its_mark(table: Table) -> bool:
    return table.name == JOB.name and not _is_job_table(table) and _JOB_COLUMNS.issubset(table.columns.keys())


def _is_library_table(table: Table) -> bool:
    return table.name.startswith(TABLE_PREFIX) or _is_job_table(table) or _has_lost_its_mark(table)


def _check_up_to_date(table: Table, reflected: Table | None, migration: MigrationContext | None) -> None:
    """Raise ``CommandError`` unless the database has a job table that this version can use."""
    state = SchemaState(SchemaStatus.MISSING, schema=table.schema)
    if reflected is not None:
        state = state_from_comment(reflected.comment, table.schema)
    elif migration and migration.connection and table.schema == JOB.schema:
        # The table may be in a schema that alembic did not search.
        schema = schema_option(migration) or translated_schema(migration.connection)
        state = schema_state(migration.connection, schema) if schema else state
    if state.status is SchemaStatus.MISSING:
        fix = "run `brooq-worker init` and `alembic upgrade head`, or run `brooq-worker migrate`"
        raise command_error(f"{state.found}, and autogenerate cannot create it: {fix}")
    if state.problem is not None:
        raise command_error(state.problem)
