"""The alembic environment of this package. Alembic runs this file; nothing imports it.

The caller passes a connection in the configuration's attributes. So no URL, and no password in one, has to be escaped
for an INI file.
"""

from __future__ import annotations

from alembic import context
from alembic.util import CommandError
from sqlalchemy import func, select

from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.migrations.runner import VERSION_TABLE


def run() -> None:
    """Run the revisions that the command asks for, or write their SQL."""
    if context.is_offline_mode():
        context.configure(
            dialect_name="postgresql",
            literal_binds=True,
            dialect_opts={"paramstyle": "named"},
            version_table=VERSION_TABLE,
        )
    else:
        given = context.config.attributes
        if "connection" not in given:
            raise CommandError(
                "this environment has no database of its own: use `brooq-worker migrate`,"
                " or list sqlalchemy_brooq:migrations/versions in your own version_locations"
            )
        context.configure(
            connection=given["connection"],
            version_table=VERSION_TABLE,
            version_table_schema=given["schema"],
        )
    with context.begin_transaction():
        _limit_waiting()
        context.run_migrations()


def _limit_waiting() -> None:
    """Set PostgreSQL's ``lock_timeout`` to what the caller asked for, until the end of the transaction."""
    limit = context.config.attributes.get("lock_timeout")
    if limit is not None:
        context.get_bind().execute(select(func.set_config("lock_timeout", str(server_timeout(limit)), True)))


run()
