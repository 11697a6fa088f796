"""Decides what alembic's autogenerate and ``alembic check`` do with the table ``job``.

These commands compare an application's database with its models. If `brooq.metadata` is not among the models, they
would propose to drop ``job``; if it is, and the table doesn't exist, they would propose to create it without its
storage settings. Alembic asks this module through `plugin` or through ``include_object``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from sqlalchemy import MetaData, Table

from sqlalchemy_brooq.db.schema import (
    REVISIONS,
    SchemaState,
    SchemaStatus,
    schema_state,
    state_from_comment,
    translated_schema,
    version_location,
)
from sqlalchemy_brooq.migrations.helpers import schema_option
from sqlalchemy_brooq.migrations.runner import VERSION_TABLE
from sqlalchemy_brooq.models import JOB, REVISION

if TYPE_CHECKING:
    from alembic.migration import MigrationContext
    from alembic.util import CommandError


def include_object(object_: Any, name: str | None, type_: str, reflected: bool, compare_to: Any) -> bool:
    """Exclude this library's tables from autogenerate: ``context.configure(include_object=brooq.include_object)``.

    This is needed for alembic before 1.18. Later versions load a plugin that does the same. The application's tables
    are compared as always.

    Args:
        object_: The object in question. Alembic passes this and the other arguments.
        name: The object's name.
        type_: The object's type. Only ``"table"`` is examined; for others, the result is ``True``.
        reflected: Whether the object was found in the database and not in the metadata.
        compare_to: The object of the same name on the other side, or ``None``.

    Returns:
        Whether autogenerate should compare the object.

    Raises:
        alembic.util.CommandError: The comparison would propose to change this library's table, or to turn another table
            of that name into it.
    """
    if type_ != "table":
        return True
    return included(object_, name, reflected=reflected, compare_to=compare_to, migration=_migration_under_way())


def included(
    table: Table,
    name: str | None,
    *,
    reflected: bool,
    compare_to: Table | None,
    migration: MigrationContext | None,
) -> bool:
    """Return whether autogenerate should compare *table*.

    Args:
        table: A table of the metadata or, if *reflected*, a table that exists only in the database.
        name: The table's name.
        reflected: Whether the table is missing in the metadata.
        compare_to: The table of that name in the database, or ``None``.
        migration: The context of the comparison, if known.

    Raises:
        alembic.util.CommandError: Only one of *table* and *compare_to* is this library's, or they are of different
            revisions.
    """
    if reflected:
        return name != VERSION_TABLE and not is_ours(table)
    if is_ours(table):
        return _is_comparable(table, compare_to, migration)
    if compare_to is not None and is_ours(compare_to):
        raise _error(
            f"the table {name} in the database is sqlalchemy-brooq's, and a model of yours has the same name: "
            "give it another name or schema, as it would be rewritten"
        )
    return True


def is_ours(table: Table) -> bool:
    """Return whether *table* has this library's version mark."""
    return table.name == JOB.name and state_from_comment(table.comment).verdict is not SchemaStatus.FOREIGN


def refuse_twins(targets: Iterable[MetaData]) -> None:
    """Raise ``CommandError`` if another table among the *targets* has the name and schema of this library's table."""
    tables = [table for target in targets for table in target.tables.values()]
    for ours in filter(is_ours, tables):
        if any(other.key == ours.key and other is not ours for other in tables):
            raise _error(
                f"two of the target_metadata have a table {ours.key}, yours and sqlalchemy-brooq's: leave out "
                "brooq.metadata, and name another schema than that of your table by the option brooq_schema"
            )


def _migration_under_way() -> MigrationContext | None:
    """Return the context of the running alembic environment, or ``None``: ``compare_metadata()`` works without one."""
    from alembic import context

    try:
        return context.get_context()
    except (NameError, AttributeError):  # before the first environment, and after the last
        return None


def _is_comparable(table: Table, compare_to: Table | None, migration: MigrationContext | None) -> bool:
    """Return whether this library's *table*, which is among the targets, should be compared with the database's."""
    if migration is not None and migration.dialect.name != "postgresql":
        raise _error(
            f"brooq.metadata is among the target_metadata, and this database is {migration.dialect.name}: "
            "sqlalchemy-brooq works on postgresql alone, so leave it out"
        )
    if compare_to is not None:
        state = state_from_comment(compare_to.comment, table.schema)
    else:
        state = _state_elsewhere(table, migration) or SchemaState(SchemaStatus.MISSING, schema=table.schema)
    if state.verdict is SchemaStatus.MISSING:
        raise _error(_missing(state))
    if state.problem is not None:
        raise _error(state.problem)
    return compare_to is not None


def _state_elsewhere(table: Table, migration: MigrationContext | None) -> SchemaState | None:
    """Return the state of the table in the schema that the migrations use, or ``None`` if that is the schema of
    *table*.
    """
    connection = migration.connection if migration is not None else None
    if migration is None or connection is None or table.schema is not None:
        return None
    schema = schema_option(migration) or translated_schema(connection)
    return schema_state(connection, schema) if schema is not None else None


def _missing(state: SchemaState) -> str:
    return (
        f"{state.found}, and autogenerate can't write all of it (storage settings are missing): list "
        f"{' and '.join(map(version_location, REVISIONS))} in version_locations, then `alembic merge heads` and "
        f"`alembic upgrade head`; or call brooq.migrations.upgrade(op, to={REVISION!r}) in a revision of yours; or run "
        "`brooq-worker migrate`"
    )


def _error(text: str) -> CommandError:
    from alembic.util import CommandError

    return CommandError(text)
