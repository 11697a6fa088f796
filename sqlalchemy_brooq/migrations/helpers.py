"""Helpers for revisions: find the target schema, and check the state of the table before changing it.

Released revisions import this module and never change, so the functions that they call must stay backward compatible.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, Protocol
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Executable, inspect

from sqlalchemy_brooq.db.schema import (
    FOREIGN_TABLE_ADVICE,
    REVISIONS,
    SchemaState,
    SchemaStatus,
    creation_schema,
    schema_state,
    translated_schema,
)
from sqlalchemy_brooq.errors import SchemaMismatch
from sqlalchemy_brooq.models import JOB, is_postgresql

if TYPE_CHECKING:
    from alembic.migration import MigrationContext

SCHEMA_OPTION: Final = "brooq_schema"
"""The alembic configuration option that names the schema of the job table."""

initial_revisions: Final[WeakKeyDictionary[MigrationContext, str | None]] = WeakKeyDictionary()
"""For each running alembic command, the revision that the job table had when the command started."""


class Op(Protocol):
    """Alembic's ``op``: the module or an ``Operations`` object."""

    def get_context(self) -> MigrationContext:
        """Return the context of the running migration."""

    def get_bind(self) -> Connection:
        """Return the migration's connection."""

    def execute(self, sqltext: Executable) -> None:
        """Run a statement, or print it in offline mode."""


def is_skipped(context: MigrationContext) -> bool:
    """Return True, with a warning, if the database is not PostgreSQL. The caller must then do nothing."""
    if is_postgresql(context.dialect):
        return False
    # Created late, because the fileConfig() call in a typical env.py disables the loggers that exist by then.
    log = logging.getLogger("sqlalchemy_brooq.migrations")
    log.warning("sqlalchemy-brooq requires PostgreSQL; skipping its tables on %s", context.dialect.name)
    return True


def is_applied(op: Op, revision: str) -> bool:
    """Return whether the job table has *revision* or a later one, as after a crash before alembic recorded it."""
    return not op.get_context().as_sql and read_state(op).revision in REVISIONS[REVISIONS.index(revision) :]


def begin(op: Op, since: str | None) -> str | None:
    """Check that the table has the revision *since*, and return the schema to pass to each operation.

    In offline mode the table is not checked.

    Args:
        op: Alembic's ``op``.
        since: The revision that the table must have; ``None`` if it must not exist yet.

    Returns:
        The option ``brooq_schema``, or else the name given to ``set_schema``; ``None`` for the default schema.
        The ``schema_translate_map`` is already applied, because alembic's ``ALTER TABLE`` ignores it.

    Raises:
        alembic.util.CommandError: The table is missing, isn't this library's, or has another revision. Nothing was
            changed.
    """
    context = op.get_context()
    initial_revisions.setdefault(context, since)
    if context.as_sql:
        return schema_option(context) or JOB.schema
    _check_revision(read_state(op), since)
    return schema_option(context) or translated_schema(op.get_bind())


def schema_option(context: MigrationContext) -> str | None:
    """Return the value of the option ``brooq_schema``, or ``None`` if it isn't set."""
    config = context.config
    return (config.get_alembic_option(SCHEMA_OPTION) or None) if config is not None else None


def read_state(op: Op) -> SchemaState:
    """Return the state of the table in the target schema. Raise ``CommandError`` if that schema does not exist."""
    connection, schema = op.get_bind(), schema_option(op.get_context())
    if schema is None:
        try:
            return schema_state(connection, creation_schema(connection))
        except SchemaMismatch as error:
            raise command_error(str(error)) from None
    if not inspect(connection).has_schema(schema):
        raise command_error(f"the schema {schema!r} named by {SCHEMA_OPTION} does not exist; create it first")
    return schema_state(connection, schema)


def command_error(message: str) -> Exception:
    """Return a ``CommandError``, which alembic prints without a traceback."""
    from alembic.util import CommandError

    return CommandError(message)


def _check_revision(state: SchemaState, expected: str | None) -> None:
    if state.status is SchemaStatus.FOREIGN:
        raise command_error(f"{state.found}; {FOREIGN_TABLE_ADVICE}")
    if expected is None and state.revision is not None:
        raise command_error(
            f"{state.found}, but this revision would create it. If `brooq-worker migrate` created it, run `alembic "
            f"stamp {state.revision}`; if another application manages it, remove these revisions from your project"
        )
    if state.revision != expected:
        raise command_error(f"{state.found}, expected revision {expected}; restore the table or run `alembic stamp`")
