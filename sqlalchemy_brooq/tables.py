"""Where this library's tables live: in PostgreSQL, and in the schema given to `set_schema`."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import DDL, Connection, Dialect, MetaData, Table, event
from sqlalchemy.dialects.postgresql.base import PGDialect
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import DDLCompiler, SQLCompiler, StrSQLCompiler

from sqlalchemy_brooq.errors import ConfigError, LifecycleError
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.compat import add_table

TABLE_PREFIX: Final = "brooq_"
"""The prefix of all tables except ``job``."""
_MAX_NAME_BYTES: Final = 63

metadata = MetaData()
_used = False


class MovableTable(Table):
    """A table whose schema can change until it is first used.

    The ORM makes shallow copies of a table, for example for ``select(Job)``. The schema is kept in a dict that these
    copies share, so that statements and relationships that were built earlier follow `set_schema`.
    """

    inherit_cache = True

    @property
    def schema(self) -> str | None:
        """The name of the schema, or ``None`` for the default one."""
        return self._shared.get("schema")

    @schema.setter
    def schema(self, name: str | None) -> None:
        self._shared["schema"] = name

    @property
    def _shared(self) -> dict[str, str | None]:
        shared: dict[str, str | None] = vars(self).setdefault("shared", {})
        return shared


class TableDDL(DDL):
    """A ``DDL`` statement about the table ``%(fullname)s``. Plain ``DDL`` escapes a ``%`` in the schema name twice."""


def set_schema(name: str) -> None:
    """Use the schema *name* for this library's tables in this process. The application's tables are not affected.

    Call it before the first job is enqueued or queried, in a module that the application, its workers and alembic's
    ``env.py`` all import. Repeating the call with the same name does nothing. It does not create the schema.

    Args:
        name: The exact name, without quotes. A ``schema_translate_map`` can map it to another one.

    Raises:
        ConfigError: *name* is not a valid schema name.
        LifecycleError: The tables were already used, or another schema was set.
    """
    if not isinstance(name, str) or not 0 < len(name.encode()) <= _MAX_NAME_BYTES or "\0" in name:
        raise ConfigError([f"schema name must be a string of 1 to {_MAX_NAME_BYTES} bytes, got {short_repr(name)}"])
    # A subclass of Job may have added one of the application's tables.
    tables = [table for table in metadata.tables.values() if table.name == "job" or table.name.startswith(TABLE_PREFIX)]
    current = tables[0].schema
    if current == name:
        return
    if current is not None:
        raise LifecycleError(
            f"cannot set the schema {name!r}: it is already set to {current!r}; call set_schema() once"
        )
    if _used:
        raise LifecycleError(
            f"cannot set the schema {name!r}: the job table was already used; call set_schema() before you enqueue or"
            " query jobs or start a worker"
        )
    for table in tables:
        metadata.remove(table)
        table.schema = str.__str__(name)  # drivers treat a StrEnum differently
        table.fullname = table.key
        add_table(metadata, table)


def is_postgresql(dialect: Dialect) -> bool:
    """Return whether *dialect* is PostgreSQL's or derived from it."""
    return isinstance(dialect, PGDialect)


def require_postgresql(dialect: Dialect) -> None:
    """Raise `LifecycleError` for another database."""
    if not is_postgresql(dialect):
        raise LifecycleError(
            f"sqlalchemy-brooq requires PostgreSQL, but this database is {dialect.name}: use a PostgreSQL URL, or run"
            " `brooq-worker dev` to get a local server"
        )


def use_tables(dialect: Dialect) -> None:
    """Check *dialect*, and make the schema final: from now on, SQLAlchemy's caches may hold SQL that names it."""
    global _used  # noqa: PLW0603
    require_postgresql(dialect)
    _used = True


@compiles(MovableTable)
def _compile_table(table: Table, compiler: SQLCompiler, **options: Any) -> str:
    # SQLAlchemy calls this for everything but the target of an INSERT, so the producer calls `use_tables` itself.
    if not isinstance(compiler, StrSQLCompiler):
        use_tables(compiler.dialect)
    return str(compiler.visit_table(table, **options))  # type: ignore[no-untyped-call]


@compiles(TableDDL)
def _compile_table_ddl(ddl: Any, compiler: DDLCompiler, **_: Any) -> str:
    return str(ddl.statement % {"fullname": compiler.preparer.format_table(ddl.target)})


@event.listens_for(metadata, "before_create")
def _before_create(_metadata: MetaData, connection: Connection, **_: Any) -> None:
    require_postgresql(connection.dialect)
