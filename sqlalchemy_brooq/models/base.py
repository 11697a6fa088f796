"""The declarative base and the metadata of this library's tables, and the schema that contains them."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, ClassVar, Final

import sqlalchemy as sa
from sqlalchemy import DDL, Connection, Dialect, MetaData, Table, event
from sqlalchemy.dialects.postgresql.base import PGDialect
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.orm import DeclarativeBase
from sqlalchemy.sql.compiler import DDLCompiler, SQLCompiler, StrSQLCompiler

from sqlalchemy_brooq.errors import ConfigError, LifecycleError
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.compat import compile_table, move_table

TABLE_PREFIX: Final = "brooq_"
"""The prefix of all tables except ``job``."""
_MAX_SCHEMA_BYTES: Final = 63

_tables_used = False


class MovableTable(Table):
    """A table whose schema can change until it is first used.

    The ORM makes shallow copies of a table, for example for ``select(Job)``. The schema is kept in a dict that these
    copies share, so that statements and relationships that were built earlier follow `set_schema`.
    """

    inherit_cache = True
    _shared: Mapping[str, str | None] = {"schema": None}

    @property
    def schema(self) -> str | None:
        """The name of the schema, or ``None`` for the default one."""
        return self._shared["schema"]

    @schema.setter
    def schema(self, name: str | None) -> None:
        vars(self).setdefault("_shared", {})["schema"] = name


@compiles(MovableTable)
def _compile_table(table: Table, compiler: SQLCompiler, **options: Any) -> str:
    # SQLAlchemy calls this for everything but the target of an INSERT, so the producer calls `use_tables` itself.
    if not isinstance(compiler, StrSQLCompiler):
        use_tables(compiler.dialect)
    return compile_table(compiler, table, **options)


class TableDDL(DDL):
    """A ``DDL`` statement about the table ``%(fullname)s``. Plain ``DDL`` escapes a ``%`` in the schema name twice."""


@compiles(TableDDL)
def _compile_table_ddl(ddl: Any, compiler: DDLCompiler, **_: Any) -> str:
    return str(ddl.statement % {"fullname": compiler.preparer.format_table(ddl.target)})


class Base(DeclarativeBase):
    """The declarative base of this library's own tables."""

    __table_cls__ = MovableTable
    type_annotation_map: ClassVar[dict[Any, Any]] = {str: sa.Text, datetime: sa.DateTime(timezone=True)}


metadata = Base.metadata


@event.listens_for(metadata, "before_create")
def _before_create(_metadata: MetaData, connection: Connection, **_: Any) -> None:
    require_postgresql(connection.dialect)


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
    if not isinstance(name, str) or not 0 < len(name.encode()) <= _MAX_SCHEMA_BYTES or "\0" in name:
        raise ConfigError([f"schema name must be a string of 1 to {_MAX_SCHEMA_BYTES} bytes, got {short_repr(name)}"])
    tables = library_tables()
    current = tables[0].schema
    if current == name:
        return
    if current is not None:
        raise LifecycleError(
            f"cannot set the schema {name!r}: it is already set to {current!r}; call set_schema() once"
        )
    if _tables_used:
        raise LifecycleError(
            f"cannot set the schema {name!r}: the job table was already used; call set_schema() before you enqueue or"
            " query jobs or start a worker"
        )
    for table in tables:
        move_table(table, str.__str__(name))  # drivers treat a StrEnum differently


def library_tables() -> list[Table]:
    """Return this library's tables, ``job`` first. A subclass of `Job` may have added others to the metadata."""
    return [table for table in metadata.tables.values() if table.name == "job" or table.name.startswith(TABLE_PREFIX)]


def is_postgresql(dialect: Dialect) -> bool:
    """Return whether *dialect* is PostgreSQL's or derived from it."""
    return isinstance(dialect, PGDialect)


def require_postgresql(dialect: Dialect) -> None:
    """Raise `LifecycleError` for another database."""
    if not is_postgresql(dialect):
        raise LifecycleError(
            f"sqlalchemy-brooq requires PostgreSQL, but this database is {dialect.name}: use a PostgreSQL URL. To get"
            " a local server, run `brooq-worker dev`, or use the pytest fixture brooq_engine in tests"
        )


def use_tables(dialect: Dialect) -> None:
    """Raise unless *dialect* is PostgreSQL, and record that the tables are in use, so that `set_schema` now raises.

    From now on, SQLAlchemy's caches may contain SQL with the name of the current schema.
    """
    global _tables_used  # noqa: PLW0603
    require_postgresql(dialect)
    _tables_used = True
