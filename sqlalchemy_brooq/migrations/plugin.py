"""The former entry point of the alembic plugin, for environments that have not been reinstalled yet."""

from sqlalchemy_brooq.plugins.alembic_brooq import setup  # noqa: F401
