"""The revisions of the table ``job``, and the ways to run them.

- An application that uses alembic lists ``sqlalchemy_brooq:migrations/versions`` in ``version_locations``, or calls
  `upgrade` and `downgrade` in a revision of its own.
- `migrate`, which ``brooq-worker migrate`` calls, uses an alembic environment and a version table of this package.
  `stamp` lets it manage a table that was created otherwise, and `migration_sql` returns its SQL.

A worker never imports this package, as it never runs DDL. Alembic imports `plugin` while alembic itself is being
imported, so the modules here import alembic only inside of functions.
"""

from __future__ import annotations

from sqlalchemy_brooq.migrations.operations import downgrade, upgrade
from sqlalchemy_brooq.migrations.runner import (
    VERSION_TABLE,
    MigrationBlocked,
    MigrationResult,
    database_url,
    migrate,
    migration_sql,
    stamp,
)

__all__ = [
    "VERSION_TABLE",
    "MigrationBlocked",
    "MigrationResult",
    "database_url",
    "downgrade",
    "migrate",
    "migration_sql",
    "stamp",
    "upgrade",
]
