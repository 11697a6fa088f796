"""What a revision does first: find the schema to work in, and check that the table there is the one that it changes.

Released revisions import this module and are never changed, so the functions here have to keep their meaning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from sqlalchemy import Connection, column, func, select, table

from sqlalchemy_brooq.db.schema import SchemaState, SchemaStatus, creation_schema, schema_state
from sqlalchemy_brooq.errors import SchemaMismatch

if TYPE_CHECKING:
    from alembic.migration import MigrationContext

SCHEMA_OPTION: Final = "brooq_schema"
"""The option of alembic's configuration that names the schema of ``job``."""


class Op(Protocol):
    """Alembic's ``op``: the module or an ``Operations`` object."""

    def get_context(self) -> MigrationContext:
        """Return the context of the running migration."""

    def get_bind(self) -> Connection:
        """Return the migration's connection."""


def begin(op: Op, since: str | None) -> str | None:
    """Check that the table has the revision *since*, and return the schema to pass to each operation.

    Offline, when SQL is written and no database can be read, nothing is checked.

    Args:
        op: Alembic's ``op``.
        since: The revision that the table must have; ``None`` if it must not exist yet.

    Returns:
        The value of the option ``brooq_schema``; ``None`` if it isn't set, which means the default schema.

    Raises:
        alembic.util.CommandError: The table is missing, isn't this library's, or has another revision. Nothing was
            changed.
    """
    from alembic.util import CommandError

    context = op.get_context()
    if context.dialect.name != "postgresql":
        raise CommandError(f"sqlalchemy-brooq works on postgresql alone, and this database is {context.dialect.name}")
    schema = schema_option(context)
    if not context.as_sql:
        state = state_in(op.get_bind(), schema)
        if (problem := _obstacle(state, since)) is not None:
            raise CommandError(problem)
    return schema


def schema_option(context: MigrationContext) -> str | None:
    """Return the value of the option ``brooq_schema``, or ``None`` if it isn't set."""
    config = context.config
    return (config.get_alembic_option(SCHEMA_OPTION) or None) if config is not None else None


def state_in(connection: Connection, schema: str | None) -> SchemaState:
    """Return the state of the table in *schema*; with ``None``, in the schema where ``CREATE TABLE job`` would
    create it.

    Raises:
        alembic.util.CommandError: There is no such schema.
    """
    from alembic.util import CommandError

    if schema is None:
        try:
            return schema_state(connection, creation_schema(connection))
        except SchemaMismatch as error:
            raise CommandError(str(error)) from None
    names = table("pg_namespace", column("nspname"), schema="pg_catalog").c.nspname
    if connection.scalar(select(func.count()).where(names == schema)) == 0:
        raise CommandError(
            f"the schema {schema!r}, which the option {SCHEMA_OPTION} names, doesn't exist: create it first"
        )
    return schema_state(connection, schema)


def _obstacle(state: SchemaState, since: str | None) -> str | None:
    """Return why a revision that builds on *since* can't run, in one line, or ``None`` if it can."""
    if state.revision == since and state.verdict is not SchemaStatus.FOREIGN:
        return None
    if state.verdict is SchemaStatus.FOREIGN:
        return (
            f"{state.found}, so it isn't touched: name another schema by the option {SCHEMA_OPTION}, "
            "or rename that table and its constraint job_pkey"
        )
    if since is None:
        return (
            f"{state.found}, and this revision would create it: if `brooq-worker migrate` made it, "
            f"take it over with `alembic stamp {state.revision}`; if another application's revisions did, "
            "leave it to them, and remove sqlalchemy-brooq's from yours"
        )
    return (
        f"{state.found}, but this revision builds on {since}: something else changed it; "
        "restore what is recorded, or correct the record with `alembic stamp`"
    )
