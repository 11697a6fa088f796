"""DDL for tables that are in use.

A statement that waits for an exclusive lock blocks all later queries of the table. So `OnlineDDL` waits only briefly,
lets those queries through, and tries again. The loop runs on the server, so it also works in the SQL of offline mode.
An index has to read its table, so `extend_tables` builds it concurrently unless the table is small.

Released revisions import this module, so it must stay backward compatible.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Final, cast

from sqlalchemy import Column, Index, MetaData, Table
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.schema import CreateColumn, CreateIndex, DropIndex, ExecutableDDLElement, SetTableComment
from sqlalchemy.sql.compiler import DDLCompiler

from sqlalchemy_brooq.db.sql.catalog import exceeds_size
from sqlalchemy_brooq.migrations.helpers import Op, command_error, initial_revisions

SMALL_TABLE_ROWS: Final = 50_000
SMALL_TABLE_BYTES: Final = 32 * 2**20
"""A table within both limits is indexed in tens of milliseconds, so it is locked instead of indexed concurrently."""

# SHARE UPDATE EXCLUSIVE blocks neither reads nor writes, so that lock may wait long enough for PostgreSQL to cancel an
# autovacuum. The statements then wait 200 ms for each table's exclusive lock, while they hold those of earlier tables.
_BLOCK: Final = """\
DO $brooq$
DECLARE
    original text := current_setting('lock_timeout');
    total text := coalesce(nullif(original, '0'), '1min');
    deadline timestamptz := clock_timestamp() + CAST(total AS interval);
BEGIN
    PERFORM set_config('lock_timeout', total, true);
    LOCK TABLE {tables} IN SHARE UPDATE EXCLUSIVE MODE;
    PERFORM set_config('lock_timeout', '200ms', true);
    LOOP
        BEGIN
            {statements};
            EXIT;
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            IF clock_timestamp() >= deadline THEN
                RAISE lock_not_available USING
                    MESSAGE = 'another transaction kept using the tables of sqlalchemy-brooq for ' || total,
                    HINT = 'Find it in pg_stat_activity and end it, or raise lock_timeout. Then migrate again.';
            END IF;
        END;
        PERFORM pg_sleep(0.5);
    END LOOP;
    PERFORM set_config('lock_timeout', original, true);
END
$brooq$"""
# The row type identifies the table without its name in a string, which would need different escaping.
_IF_INVALID: Final = """\
IF EXISTS (
                SELECT FROM pg_index, pg_class AS i, pg_class AS t
                WHERE NOT indisvalid AND i.oid = indexrelid AND i.relname = '{index}'
                    AND t.oid = indrelid AND t.reltype = pg_typeof(CAST(NULL AS {table}))
            ) THEN {statement}; END IF"""


class AddColumn(ExecutableDDLElement):
    """Adds *column* to its table, unless it exists."""

    def __init__(self, column: Column[Any]) -> None:
        self.column = column


class DropColumn(ExecutableDDLElement):
    """Drops *column* from its table, if it exists."""

    def __init__(self, column: Column[Any]) -> None:
        self.column = column


class DropInvalidIndex(ExecutableDDLElement):
    """Drops *index* if a concurrent build has left it incomplete."""

    def __init__(self, index: Index) -> None:
        self.index = index


class TableStatement(ExecutableDDLElement):
    """Runs *sql*, in which ``{table}`` stands for *table*. Unlike ``DDL``, it allows a percent sign in the schema."""

    def __init__(self, table: Table, sql: str) -> None:
        self.table = table
        self.sql = sql


class OnlineDDL(ExecutableDDLElement):
    """Runs all of *statements* or none, and lets other queries through while it waits for its locks.

    It keeps trying for the session's ``lock_timeout``, or for a minute if there is none, and then fails as a lock
    timeout does. The locks are held until the transaction ends, so a slow statement must not follow a lock on ``job``.
    """

    def __init__(self, *statements: ExecutableDDLElement) -> None:
        self.statements = statements


def extend_tables(op: Op, changes: Sequence[ExecutableDDLElement], indexes: Sequence[Index], since: str) -> None:
    """Apply *changes* with `OnlineDDL`, and build *indexes*. An interrupted call can be repeated.

    If the table of the indexes may be large, this commits the migration's transaction to build them concurrently.

    Args:
        op: Alembic's ``op``.
        changes: Statements that can be repeated.
        indexes: New indexes of one existing table.
        since: The revision that is being upgraded.

    Raises:
        alembic.util.CommandError: The transaction has to be committed, but does not belong to alembic.
    """
    changes = [*changes, *map(DropInvalidIndex, indexes)]
    builds = [CreateIndex(index, if_not_exists=True) for index in indexes]
    if not indexes or not _may_be_large(op, cast(Table, indexes[0].table), since):
        op.execute(OnlineDDL(*changes, *builds))
        return
    for index in indexes:
        index.dialect_options["postgresql"]["concurrently"] = True
    with ExitStack() as stack:
        try:
            stack.enter_context(op.get_context().autocommit_block())
        except (AssertionError, AttributeError):  # alembic has no way to ask; the second is raised under `python -O`
            raise command_error(
                "table job is large, so its new indexes are built concurrently, which cannot be done in the "
                "transaction that env.py has begun. Give context.configure() a connection without a transaction "
                "(engine.connect() instead of engine.begin(), and commit() after any SET). Or first run `brooq-worker "
                "migrate --stamp`, `brooq-worker migrate` and `brooq-worker migrate --stamp --to base`"
            ) from None
        for statement in (OnlineDDL(*changes), *builds):
            op.execute(statement)


def _may_be_large(op: Op, table: Table, since: str) -> bool:
    context = op.get_context()
    if context.as_sql:  # a script that starts from an earlier revision has created the table, or locks it anyway
        return initial_revisions[context] == since
    return bool(op.get_bind().scalar(exceeds_size(table, SMALL_TABLE_ROWS, SMALL_TABLE_BYTES)))


@compiles(AddColumn)
def _compile_add_column(add: AddColumn, compiler: DDLCompiler, **_: Any) -> str:
    table = compiler.preparer.format_table(add.column.table)
    return f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {compiler.process(CreateColumn(add.column))}"


@compiles(DropColumn)
def _compile_drop_column(drop: DropColumn, compiler: DDLCompiler, **_: Any) -> str:
    table = compiler.preparer.format_table(drop.column.table)
    return f"ALTER TABLE {table} DROP COLUMN IF EXISTS {compiler.preparer.format_column(drop.column)}"


@compiles(DropInvalidIndex)
def _compile_drop_invalid_index(drop: DropInvalidIndex, compiler: DDLCompiler, **_: Any) -> str:
    table = cast(Table, drop.index.table)
    index = Index(drop.index.name)  # without CONCURRENTLY
    Table(table.name, MetaData(table.schema), index)
    statement = compiler.process(DropIndex(index)).strip()
    return _IF_INVALID.format(index=index.name, table=compiler.preparer.format_table(table), statement=statement)


@compiles(TableStatement)
def _compile_table_statement(statement: TableStatement, compiler: DDLCompiler, **_: Any) -> str:
    return statement.sql.replace("{table}", compiler.preparer.format_table(statement.table))


@compiles(OnlineDDL)
def _compile_online_ddl(ddl: OnlineDDL, compiler: DDLCompiler, **_: Any) -> str:
    tables = [each.column.table for each in ddl.statements if isinstance(each, AddColumn | DropColumn)]
    tables += [each.element for each in ddl.statements if isinstance(each, SetTableComment)]
    names = dict.fromkeys(map(compiler.preparer.format_table, tables))
    statements = ";\n            ".join(compiler.process(statement).strip() for statement in ddl.statements)
    return _BLOCK.format(tables=", ".join(names), statements=statements)
