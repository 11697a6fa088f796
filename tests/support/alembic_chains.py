"""Minimal alembic environments with an application's revisions, run through alembic's Python API."""

from __future__ import annotations

import textwrap
from io import StringIO
from pathlib import Path
from typing import Any, Final

from alembic import command
from alembic.config import Config
from sqlalchemy import Column, Connection, Engine, Integer, MetaData, Table

from tests.support.alembic_projects import LIBRARY_LOCATIONS, NEWEST
from tests.support.catalogs import run_sql

CUSTOMER: Final = """
    import sqlalchemy as sa
    from alembic import op

    revision, down_revision = "customer", None


    def upgrade():
        op.create_table("customer", sa.Column("id", sa.Integer, primary_key=True))


    def downgrade():
        op.drop_table("customer")
    """
EMPTY: Final = """
    revision, down_revision = "customer", None


    def upgrade():
        pass


    def downgrade():
        pass
    """
MERGE: Final = f"""
    revision, down_revision = "merge", ("customer", "{NEWEST}")


    def upgrade():
        pass


    def downgrade():
        pass
    """
ORDER: Final = """
    import sqlalchemy as sa
    from alembic import op

    revision, down_revision = "order", "merge"


    def upgrade():
        op.create_table("order_", sa.Column("id", sa.Integer, primary_key=True))


    def downgrade():
        op.drop_table("order_")
    """

CONVENTION: Final = {
    "ix": "ix_%(table_name)s_%(column_0_N_name)s",
    "ck": "ck_%(table_name)s_%(constraint_name)s",
    "pk": "pk_%(table_name)s",
}
"""An application's naming convention."""

_ENV: Final = """
    from alembic import context
    from sqlalchemy import Connection

    attributes = context.config.attributes


    def run(**arguments):
        context.configure(**arguments, **attributes["options"])
        with context.begin_transaction():
            context.run_migrations()


    if context.is_offline_mode():
        run(dialect_name="postgresql", literal_binds=True, dialect_opts={"paramstyle": "named"})
    elif isinstance(attributes["database"], Connection):
        run(connection=attributes["database"])
    else:
        with attributes["database"].connect() as connection:
            run(connection=connection)
    """


def add_jobs(engine: Engine, jobs: int = 500) -> None:
    run_sql(
        engine, f"INSERT INTO job (topic, idempotency_key) SELECT 'a', n::text FROM generate_series(1, {jobs}) AS n"
    )


class Chain:
    """An alembic environment with the attributes revisions.

    Args:
        directory: Where to create it.
        database: An ``Engine``, or a ``Connection`` to use directly.
        revisions: The source of each of the application's revisions.
        locations: Additional ``version_locations``.
        options: Arguments for ``context.configure()``.
        config: Alembic configuration options.
    """

    def __init__(
        self,
        directory: Path,
        database: Engine | Connection,
        *revisions: str,
        locations: tuple[str, ...] = LIBRARY_LOCATIONS,
        options: dict[str, Any] | None = None,
        config: dict[str, str] | None = None,
    ) -> None:
        self._versions = directory / "versions"
        self._versions.mkdir(parents=True)
        (directory / "env.py").write_text(textwrap.dedent(_ENV))
        for number, revision in enumerate(revisions):
            (self._versions / f"r{number}.py").write_text(textwrap.dedent(revision))
        self.database = database
        self.options = options or {}
        self._config = {
            "script_location": str(directory),
            "path_separator": "newline",
            "version_locations": "\n".join([str(self._versions), *locations]),
            **(config or {}),
        }

    def config(self) -> Config:
        config = Config(output_buffer=StringIO())
        for name, value in self._config.items():
            config.set_main_option(name, value)
        config.attributes.update(database=self.database, options=self.options)
        return config

    def upgrade(self, to: str = "head") -> None:
        command.upgrade(self.config(), to)

    def downgrade(self, to: str = "base") -> None:
        command.downgrade(self.config(), to)

    def stamp(self, revision: str) -> None:
        command.stamp(self.config(), revision)

    def check(self) -> None:
        command.check(self.config())

    def sql(self, to: str = "head") -> str:
        """Return the offline SQL for an upgrade, or for a downgrade if *to* is a ``start:end`` range."""
        config = self.config()
        (command.downgrade if ":" in to else command.upgrade)(config, to, sql=True)
        buffer = config.output_buffer
        assert isinstance(buffer, StringIO)
        return buffer.getvalue()


def customer_metadata(metadata: MetaData | None = None) -> MetaData:
    """Return the application's metadata, which matches the `CUSTOMER` revision."""
    metadata = metadata if metadata is not None else MetaData()
    Table("customer", metadata, Column("id", Integer, primary_key=True))
    return metadata


def merged_chain(directory: Path, engine: Engine, targets: Any, options: dict[str, Any], **config: str) -> Chain:
    """Return a chain that includes the library's revisions, upgraded to its head."""
    chain = Chain(directory, engine, CUSTOMER, MERGE, options={"target_metadata": targets, **options}, config=config)
    chain.upgrade()
    return chain
