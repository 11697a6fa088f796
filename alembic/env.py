"""The alembic environment for developing this library: ``alembic upgrade head``, ``check`` and ``revision``.

It connects to ``DATABASE_URL``; ``--sql`` needs no database. Only this library's tables are compared, so the database
may hold other tables. Like an application's environment, it uses alembic's default version table.
"""

from __future__ import annotations

import os
from typing import Any

from alembic import context
from alembic.runtime.migration import MigrationInfo
from alembic.util import CommandError
from sqlalchemy import NullPool, create_engine

from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.migrations import database_url
from sqlalchemy_brooq.models import metadata


def include_name(name: str | None, kind: str, _parents: object) -> bool:
    """Compare only this library's tables."""
    return kind != "table" or name in metadata.tables


def print_step(*, step: MigrationInfo, **_rest: Any) -> None:
    """Print a completed step, which alembic only logs."""
    action = "upgraded to" if step.is_upgrade else "downgraded from"
    context.config.print_stdout(f"{action} {step.up_revision_id}")


def run_migrations_online() -> None:
    """Run the migrations on ``DATABASE_URL``."""
    value = os.environ.get("DATABASE_URL")
    if not value:
        raise CommandError("DATABASE_URL is not set: expected postgresql://user:password@localhost/database")
    try:
        engine = create_engine(database_url(value), poolclass=NullPool)
    except ConfigError as error:
        raise CommandError(f"DATABASE_URL is invalid: {error}") from error
    with engine.connect() as connection:
        context.configure(
            connection=connection,
            target_metadata=metadata,
            include_name=include_name,
            # While a revision is being written, the model is ahead of the table, which the plugin would reject.
            autogenerate_plugins=["alembic.autogenerate.*", "~alembic.autogenerate.brooq"],
            compare_server_default=True,
            on_version_apply=print_step,  # type: ignore[arg-type] # alembic passes keywords
        )
        with context.begin_transaction():
            context.run_migrations()


def run_migrations_offline() -> None:
    """Write the SQL instead of running it."""
    context.configure(dialect_name="postgresql", literal_binds=True, dialect_opts={"paramstyle": "named"})
    with context.begin_transaction():
        context.run_migrations()


if context.is_offline_mode():
    run_migrations_offline()
else:
    run_migrations_online()
