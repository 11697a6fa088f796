"""DDL for tables that are in use.

A statement that waits for an exclusive lock blocks all later queries of the table. So `OnlineDDL` waits only briefly,
lets those queries through, and tries again. The loop runs on the server, so it also works in the SQL of offline mode.

Released revisions import this module, so it must stay backward compatible.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import Column, Table
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.schema import CreateColumn, ExecutableDDLElement, SetTableComment
from sqlalchemy.sql.compiler import DDLCompiler

# The first lock blocks neither reads nor writes. It may take long enough for PostgreSQL to cancel an autovacuum, which
# the short waits would not. Their timeout applies to each table, while the locks of the previous ones are held.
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


class AddColumn(ExecutableDDLElement):
    """Adds *column* to its table, unless it exists."""

    def __init__(self, column: Column[Any]) -> None:
        self.column = column


class DropColumn(ExecutableDDLElement):
    """Drops *column* from its table, if it exists."""

    def __init__(self, column: Column[Any]) -> None:
        self.column = column


class OnlineDDL(ExecutableDDLElement):
    """Runs all of *statements* or none, without blocking other queries for long. None of them may read a whole table.

    It keeps trying for the session's ``lock_timeout``, or for a minute if there is none, and then fails as a lock
    timeout does. The locks are held until the transaction ends.
    """

    def __init__(self, *statements: AddColumn | DropColumn | SetTableComment) -> None:
        self.statements = statements


@compiles(AddColumn)
def _compile_add_column(add: AddColumn, compiler: DDLCompiler, **_: Any) -> str:
    table = compiler.preparer.format_table(add.column.table)
    return f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {compiler.process(CreateColumn(add.column))}"


@compiles(DropColumn)
def _compile_drop_column(drop: DropColumn, compiler: DDLCompiler, **_: Any) -> str:
    table = compiler.preparer.format_table(drop.column.table)
    return f"ALTER TABLE {table} DROP COLUMN IF EXISTS {compiler.preparer.format_column(drop.column)}"


@compiles(OnlineDDL)
def _compile_online_ddl(ddl: OnlineDDL, compiler: DDLCompiler, **_: Any) -> str:
    tables = dict.fromkeys(compiler.preparer.format_table(_table_of(statement)) for statement in ddl.statements)
    statements = ";\n            ".join(compiler.process(statement) for statement in ddl.statements)
    return _BLOCK.format(tables=", ".join(tables), statements=statements)


def _table_of(statement: Any) -> Table:
    table: Table = statement.element if isinstance(statement, SetTableComment) else statement.column.table
    return table
