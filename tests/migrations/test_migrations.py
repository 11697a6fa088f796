"""Running the revisions: by `migrate`, by several at once, as SQL, and with alembic from a checkout."""

from __future__ import annotations

import subprocess
import sys
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, inspect, text
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.orm import Session

from sqlalchemy_brooq import ConfigError, Job, SchemaMismatch, metadata
from sqlalchemy_brooq.db.schema import REVISIONS, check_schema
from sqlalchemy_brooq.migrations import (
    VERSION_TABLE,
    MigrationResult,
    migrate,
    migration_sql,
)
from sqlalchemy_brooq.models import REVISION
from tests.support.alembic_chains import fill
from tests.support.catalogs import contents, run_sql
from tests.support.commands import environment
from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT

# What it does.


def test_an_empty_database_gets_the_newest_revision(empty_engine: Engine) -> None:
    result = migrate(empty_engine)

    assert result.changed
    assert (result.before, result.after, result.managed_elsewhere) == (None, REVISION, False)
    assert "\n" not in result.message
    with empty_engine.connect() as connection:
        check_schema(connection)
        assert connection.scalars(text(f"SELECT version_num FROM {VERSION_TABLE}")).all() == [REVISION]


def test_a_current_database_is_left_as_it_is(empty_engine: Engine) -> None:
    migrate(empty_engine)
    fill(empty_engine)
    before = contents(empty_engine)

    again = migrate(empty_engine, to=REVISION)

    assert not again.changed
    assert again.message.startswith("nothing to do")
    assert contents(empty_engine) == before


@pytest.mark.parametrize("jobs", [0, 500])
def test_going_back_to_base_leaves_nothing(empty_engine: Engine, jobs: int) -> None:
    before = contents(empty_engine)
    migrate(empty_engine)
    fill(empty_engine, jobs)

    result = migrate(empty_engine, to="base")

    assert (result.before, result.after) == (REVISION, None)
    assert contents(empty_engine) == before
    assert not migrate(empty_engine, to="base").changed
    assert migrate(empty_engine).changed


def test_a_failing_migration_changes_nothing_and_gives_the_lock_back(empty_engine: Engine) -> None:
    run_sql(empty_engine, "CREATE TABLE elsewhere (id int); CREATE INDEX job_terminal ON elsewhere (id)")
    before = contents(empty_engine)

    with pytest.raises(ProgrammingError, match="job_terminal"):
        migrate(empty_engine)

    assert contents(empty_engine) == before
    run_sql(empty_engine, "DROP INDEX job_terminal")
    assert migrate(empty_engine, lock_timeout=timedelta(0)).changed


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_the_engines_isolation_level_does_not_matter(empty_database_url: URL, level: str) -> None:
    engine = create_engine(empty_database_url, isolation_level=level, pool_size=1, max_overflow=0)
    run_sql(engine, "CREATE TABLE elsewhere (id int); CREATE INDEX job_terminal ON elsewhere (id)")
    before = contents(engine)

    with pytest.raises(ProgrammingError, match="job_terminal"):
        migrate(engine)
    assert contents(engine) == before
    run_sql(engine, "DROP INDEX job_terminal")
    assert migrate(engine).changed

    with engine.connect() as connection:
        driver: Any = connection.connection.driver_connection
        assert ("AUTOCOMMIT" if driver.autocommit else connection.get_isolation_level()) == level
        assert (
            connection.scalar(
                text(f"SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND {IN_CURRENT_DATABASE}")
            )
            == 0
        )
    engine.dispose()


# What it leaves alone.


def test_a_table_that_another_chain_manages_is_left_alone(empty_engine: Engine) -> None:
    metadata.create_all(empty_engine)
    before = contents(empty_engine)

    for to in ("head", REVISION, "base"):
        result = migrate(empty_engine, to=to)

        assert result.managed_elsewhere
        assert not result.changed
        assert "`alembic upgrade head`" in result.message
    assert contents(empty_engine) == before


@pytest.mark.parametrize("statement", ["CREATE TABLE job AS SELECT 1 AS id", "CREATE VIEW job AS SELECT 1 AS id"])
def test_somebody_elses_job_is_refused_and_kept(empty_engine: Engine, statement: str) -> None:
    run_sql(empty_engine, statement)
    before = contents(empty_engine)

    for to in ("head", "base"):
        with pytest.raises(SchemaMismatch, match="does not belong to sqlalchemy-brooq"):
            migrate(empty_engine, to=to)

    assert contents(empty_engine) == before
    with empty_engine.connect() as connection:
        assert connection.scalars(text("SELECT id FROM job")).all() == [1]


def test_a_newer_table_is_refused(empty_engine: Engine) -> None:
    migrate(empty_engine)
    run_sql(
        empty_engine,
        f"COMMENT ON TABLE job IS 'sqlalchemy-brooq: brooq9999'; UPDATE {VERSION_TABLE} SET version_num = 'brooq9999'",
    )

    with pytest.raises(SchemaMismatch, match="brooq9999"):
        migrate(empty_engine, to="base")

    assert inspect(empty_engine).has_table("job")


@pytest.mark.parametrize(
    ("meddling", "found"),
    [
        ("DROP TABLE job", "there is no table job"),
        ("COMMENT ON TABLE job IS NULL", "has no version mark"),
        ("COMMENT ON TABLE job IS 'sqlalchemy-brooq: brooq9999'", "is at revision brooq9999"),
    ],
)
def test_a_table_that_is_not_what_was_recorded_is_refused(empty_engine: Engine, meddling: str, found: str) -> None:
    migrate(empty_engine)
    run_sql(empty_engine, meddling)

    with pytest.raises(SchemaMismatch, match=rf"{VERSION_TABLE} records {REVISION}, but .*{found}"):
        migrate(empty_engine)


@pytest.mark.parametrize("to", ["heads", "+1", "-1", "brooq", "brooq0000", "", "BASE"])
def test_an_unknown_revision_is_refused_before_any_connection(to: str) -> None:
    for run in (lambda: migrate("postgresql://nobody@nowhere.invalid/x", to=to), lambda: migration_sql(to)):
        with pytest.raises(ConfigError, match=f"unknown revision .*: expected head, {', '.join(REVISIONS)} or base"):
            run()


# As SQL.


def test_migrate_goes_on_from_where_the_sql_ended(empty_engine: Engine) -> None:
    before = contents(empty_engine)

    run_sql(empty_engine, migration_sql())

    assert migrate(empty_engine) == MigrationResult(REVISION, REVISION, message=migrate(empty_engine).message)
    run_sql(empty_engine, migration_sql("base"))
    assert contents(empty_engine) == before


# Imports.


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        "import alembic, sqlalchemy_brooq.migrations",
        "import sqlalchemy_brooq.migrations, alembic",
        "import sqlalchemy_brooq.migrations, alembic.command, alembic.config",
        "import alembic.command, sqlalchemy_brooq.migrations",
        "import sys, sqlalchemy_brooq, sqlalchemy_brooq.migrations; assert 'alembic' not in sys.modules",
        "import sys, sqlalchemy_brooq.migrations; assert not {'psycopg', 'psycopg2', 'asyncpg'} & set(sys.modules)",
    ],
)
def test_the_library_and_alembic_are_imported_in_any_order(program: str) -> None:
    command = [sys.executable, "-W", "error", "-c", program]
    answer = subprocess.run(
        command, cwd=ROOT, env=environment({}), capture_output=True, text=True, check=False, timeout=WAIT_TIMEOUT
    )

    assert answer.returncode == 0, answer.stderr


def test_the_models_job_can_be_stored_in_a_migrated_table(empty_engine: Engine) -> None:
    migrate(empty_engine)
    with Session(empty_engine) as session:
        job = Job("email.send", {"to": "you"})
        session.add(job)
        session.commit()

        assert session.get_one(Job, job.id).state == "pending"
