"""Upgrading a populated database to the newest revision and back, through each migration path."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from sqlalchemy import Engine, MetaData, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.cli.database import migrate_command
from sqlalchemy_brooq.db.schema import REVISIONS
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.models import library_tables
from tests.support.alembic_chains import CONVENTION, EMPTY, MERGE, Chain
from tests.support.alembic_projects import NEWEST
from tests.support.catalogs import catalog, drift, list_objects, run_sql, tables
from tests.support.psql import psql
from tests.support.rows import insert_jobs

Steps = tuple[Callable[[], Any], Callable[[], Any]]
"""The upgrade and the downgrade of a database that is at an older revision."""

CALL = """
    import sqlalchemy_brooq as brooq
    from alembic import op

    revision, down_revision = {to!r}, {since!r}

    def upgrade():
        brooq.migrations.upgrade(op, to={to!r})

    def downgrade():
        brooq.migrations.downgrade(op, to={since!r}, since={to!r})
    """


def merged(engine: Engine, directory: Path, start: str) -> Steps:
    first = MERGE.replace(NEWEST, start)
    second = MERGE.replace('"merge"', '"second"').replace('"customer"', '"merge"')
    options = {"target_metadata": MetaData(naming_convention=CONVENTION)}
    chain = Chain(directory, engine, EMPTY, first, second, options=options)
    chain.upgrade("merge")
    return chain.upgrade, lambda: chain.downgrade(f"{NEWEST}@{start}")


def called(engine: Engine, directory: Path, start: str) -> Steps:
    revisions = CALL.format(to=start, since=None), CALL.format(to=NEWEST, since=start)
    chain = Chain(directory, engine, *revisions, locations=())
    chain.upgrade(start)
    return chain.upgrade, lambda: chain.downgrade(start)


def standalone(engine: Engine, directory: Path, start: str) -> Steps:
    migrate(engine, to=start)
    return lambda: migrate(engine), lambda: migrate(engine, to=start)


def offline(engine: Engine, directory: Path, start: str) -> Steps:
    def apply(options: str) -> None:
        psql(engine.url, CliRunner().invoke(migrate_command, f"--sql {options}", catch_exceptions=False).stdout)

    apply(f"--to {start}")
    return lambda: apply(f"--from {start}"), lambda: apply(f"--from {NEWEST} --to {start}")


PATHS = [merged, called, standalone, offline]
MigrationPath = Callable[[Engine, Path, str], Steps]


def stored_rows(engine: Engine) -> list[Any]:
    """Return the values of each row, with its file and version, which a rewrite or an update would change."""
    query = "SELECT pg_relation_filenode('job'), xmin::text, jsonb_strip_nulls(to_jsonb(job)) FROM job ORDER BY id"
    with engine.connect() as connection:
        return list(connection.execute(text(query)))


def definition(engine: Engine) -> tuple[Any, ...]:
    columns = "SELECT table_name, column_name FROM information_schema.columns WHERE table_schema = 'public'"
    with engine.connect() as connection:
        return catalog(connection), list_objects(engine), set(connection.execute(text(columns)))


@pytest.mark.parametrize("start", REVISIONS[:-1])
@pytest.mark.parametrize("path", PATHS)
def test_jobs_survive_upgrade_and_downgrade(
    empty_engine: Engine, tmp_path: Path, path: MigrationPath, start: str
) -> None:
    upgrade, downgrade = path(empty_engine, tmp_path, start)
    for state in brooq.JobState:
        insert_jobs(empty_engine, state)
    rows, before = stored_rows(empty_engine), definition(empty_engine)

    upgrade()
    assert stored_rows(empty_engine) == rows
    with empty_engine.connect() as connection:
        assert drift(connection) == []

    downgrade()
    assert stored_rows(empty_engine) == rows
    assert definition(empty_engine) == before


def test_downgrade_cancels_blocked_jobs(engine: Engine) -> None:
    insert_jobs(engine, "pending", waits_for="gen_random_uuid()", available_at="'9999-01-01Z'")

    migrate(engine, to="brooq0001")

    assert [values["state"] for *_, values in stored_rows(engine)] == ["canceled"]


def test_translated_schema_gets_all_tables(engine: Engine) -> None:
    run_sql(engine, 'CREATE SCHEMA "Tenant 1"')
    translated = engine.execution_options(schema_translate_map={None: "Tenant 1"})

    migrate(translated)
    assert tables(engine, "Tenant 1") >= {table.name for table in library_tables()}
    migrate(translated, to="base")

    assert tables(engine, "Tenant 1") == set()
    with engine.connect() as connection:
        assert drift(connection) == []


def test_from_requires_sql() -> None:
    assert "--from requires --sql" in CliRunner().invoke(migrate_command, "--from brooq0001").output
