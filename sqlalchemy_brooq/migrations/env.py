"""The alembic environment of `migrate`. Alembic executes this file; nothing imports it.

The caller passes a connection in the configuration's attributes, so no URL has to be escaped for an INI file.
"""

from alembic import context
from alembic.util import CommandError

from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.db.sql.common import set_lock_timeout
from sqlalchemy_brooq.migrations.runner import VERSION_TABLE

attributes = context.config.attributes

if context.is_offline_mode():
    context.configure(
        dialect_name="postgresql",
        literal_binds=True,
        dialect_opts={"paramstyle": "named"},
        version_table=VERSION_TABLE,
        version_table_schema=attributes.get("schema"),
    )
elif "connection" in attributes:
    context.configure(attributes["connection"], version_table=VERSION_TABLE, version_table_schema=attributes["schema"])
else:
    raise CommandError("this environment is internal: run `brooq-worker migrate` or `brooq-worker init`")

with context.begin_transaction():
    if timeout := attributes.get("lock_timeout"):
        context.get_bind().execute(set_lock_timeout(), {"limit": f"{server_timeout(timeout)}ms"})
    context.run_migrations()
