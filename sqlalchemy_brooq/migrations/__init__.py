"""The revisions of the ``job`` table, and the functions that run them.

- An application that uses alembic calls `upgrade` and `downgrade` from a revision that ``brooq-worker init`` writes, or
  lists all of these in ``version_locations``: ``sqlalchemy_brooq:migrations/versions``,
  ``sqlalchemy_brooq:migrations/versions/0003`` and ``sqlalchemy_brooq:migrations/versions/0004``.
- `migrate`, which ``brooq-worker migrate`` calls, uses this package's own alembic environment and version table.
  `stamp` lets it take over an existing table, and `migration_sql` returns its SQL.

Alembic is imported on demand, so that importing ``sqlalchemy_brooq`` does not load it.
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
