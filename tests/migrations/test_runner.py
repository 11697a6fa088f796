"""``migrate()``, ``stamp()`` and ``migration_sql()``."""

from __future__ import annotations

import subprocess
import sys
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, inspect, text
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.schema import CreateSchema

from sqlalchemy_brooq import ConfigError, Job, SchemaMismatch, metadata
from sqlalchemy_brooq.db.schema import REVISIONS, check_schema
from sqlalchemy_brooq.migrations import VERSION_TABLE, MigrationResult, database_url, migrate, migration_sql, stamp
from sqlalchemy_brooq.models import REVISION
from tests.support.alembic_chains import add_jobs
from tests.support.catalogs import LIBRARY_TABLES, list_objects, run_sql
from tests.support.commands import environment
from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.waiting import WAIT_TIMEOUT


def test_empty_database_is_migrated_to_head(empty_engine: Engine) -> None:
    result = migrate(empty_engine)

    assert result.changed
    assert (result.before, result.after, result.managed_elsewhere) == (None, REVISION, False)
    assert "\n" not in result.message
    with empty_engine.connect() as connection:
        check_schema(connection)
        assert connection.scalars(text(f"SELECT version_num FROM {VERSION_TABLE}")).all() == [REVISION]


def test_current_database_is_unchanged(empty_engine: Engine) -> None:
    migrate(empty_engine)
    add_jobs(empty_engine)
    before = list_objects(empty_engine)

    again = migrate(empty_engine, to=REVISION)

    assert not again.changed
    assert again.message.startswith("nothing to do")
    assert list_objects(empty_engine) == before


@pytest.mark.parametrize("jobs", [0, 500])
def test_downgrade_to_base_removes_everything(empty_engine: Engine, jobs: int) -> None:
    before = list_objects(empty_engine)
    migrate(empty_engine)
    add_jobs(empty_engine, jobs)

    result = migrate(empty_engine, to="base")

    assert (result.before, result.after) == (REVISION, None)
    assert list_objects(empty_engine) == before
    assert not migrate(empty_engine, to="base").changed
    assert migrate(empty_engine).changed


def test_failure_rolls_back_and_releases_lock(empty_engine: Engine) -> None:
    run_sql(empty_engine, "CREATE TABLE elsewhere (id int); CREATE INDEX job_terminal ON elsewhere (id)")
    before = list_objects(empty_engine)

    with pytest.raises(ProgrammingError, match="job_terminal"):
        migrate(empty_engine)

    assert list_objects(empty_engine) == before
    run_sql(empty_engine, "DROP INDEX job_terminal")
    assert migrate(empty_engine, lock_timeout=timedelta(0)).changed


@pytest.mark.slow
@pytest.mark.parametrize("level", ["AUTOCOMMIT", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_engine_isolation_level_is_ignored(empty_database_url: URL, level: str) -> None:
    engine = create_engine(empty_database_url, isolation_level=level, pool_size=1, max_overflow=0)
    run_sql(engine, "CREATE TABLE elsewhere (id int); CREATE INDEX job_terminal ON elsewhere (id)")
    before = list_objects(engine)

    with pytest.raises(ProgrammingError, match="job_terminal"):
        migrate(engine)
    assert list_objects(engine) == before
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


def test_table_managed_elsewhere_is_unchanged(empty_engine: Engine) -> None:
    metadata.create_all(empty_engine)
    before = list_objects(empty_engine)

    for to in ("head", REVISION, "base"):
        result = migrate(empty_engine, to=to)

        assert result.managed_elsewhere
        assert not result.changed
        assert "`alembic upgrade head`" in result.message
    assert list_objects(empty_engine) == before


@pytest.mark.parametrize("statement", ["CREATE TABLE job AS SELECT 1 AS id", "CREATE VIEW job AS SELECT 1 AS id"])
def test_unrelated_job_table_is_rejected(empty_engine: Engine, statement: str) -> None:
    run_sql(empty_engine, statement)
    before = list_objects(empty_engine)

    for to in ("head", "base"):
        with pytest.raises(SchemaMismatch, match="does not belong to sqlalchemy-brooq"):
            migrate(empty_engine, to=to)

    assert list_objects(empty_engine) == before
    with empty_engine.connect() as connection:
        assert connection.scalars(text("SELECT id FROM job")).all() == [1]


def test_newer_table_is_rejected(empty_engine: Engine) -> None:
    migrate(empty_engine)
    run_sql(
        empty_engine,
        f"COMMENT ON TABLE job IS 'sqlalchemy-brooq: brooq9999'; UPDATE {VERSION_TABLE} SET version_num = 'brooq9999'",
    )

    with pytest.raises(SchemaMismatch, match="brooq9999"):
        migrate(empty_engine, to="base")

    assert inspect(empty_engine).has_table("job")


@pytest.mark.parametrize(
    ("statement", "found"),
    [
        ("DROP TABLE job", "there is no table job"),
        ("COMMENT ON TABLE job IS NULL", f"does not belong to .* restore its comment 'sqlalchemy-brooq: {REVISION}'"),
        ("COMMENT ON TABLE job IS 'sqlalchemy-brooq: brooq9999'", "is at revision brooq9999"),
    ],
)
def test_version_table_mismatch_is_rejected(empty_engine: Engine, statement: str, found: str) -> None:
    migrate(empty_engine)
    run_sql(empty_engine, statement)

    with pytest.raises(SchemaMismatch, match=rf"{VERSION_TABLE} records {REVISION}, but .*{found}"):
        migrate(empty_engine)


@pytest.mark.parametrize("to", ["heads", "+1", "-1", "brooq", "brooq0000", "", "BASE"])
def test_unknown_revision_is_rejected_before_connecting(to: str) -> None:
    for run in (lambda: migrate("postgresql://nobody@nowhere.invalid/x", to=to), lambda: migration_sql(to)):
        with pytest.raises(ConfigError, match=f"unknown revision .*: expected head, {', '.join(REVISIONS)} or base"):
            run()


def test_migrate_continues_after_offline_sql(empty_engine: Engine) -> None:
    before = list_objects(empty_engine)

    run_sql(empty_engine, migration_sql())

    assert migrate(empty_engine) == MigrationResult(REVISION, REVISION, message=migrate(empty_engine).message)
    run_sql(empty_engine, migration_sql("base"))
    assert list_objects(empty_engine) == before


@pytest.mark.slow
def test_import_loads_no_alembic_pydantic_or_driver() -> None:
    script = """
import sys, sqlalchemy_brooq.migrations
assert not {"alembic", "pydantic", "psycopg", "psycopg2", "asyncpg"} & set(sys.modules)
from sqlalchemy.orm import Session
assert Session().dispatch.transient_to_pending, "the session listeners are missing"
import alembic.command, alembic.config
"""
    subprocess.run([sys.executable, "-W", "error", "-c", script], env=environment({}), check=True, timeout=WAIT_TIMEOUT)


def test_migrated_table_stores_job(empty_engine: Engine) -> None:
    migrate(empty_engine)
    with Session(empty_engine) as session:
        job = Job("email.send", {"to": "you"})
        session.add(job)
        session.commit()

        assert session.get_one(Job, job.id).state == "pending"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tenant", "Tenant-1", "o'brien", 'te"nant', "select", "100%", "a b:c"])
def test_translated_schema(empty_engine: Engine, name: str) -> None:
    with empty_engine.begin() as connection:
        connection.execute(CreateSchema(name))
    before = list_objects(empty_engine)
    translated = empty_engine.execution_options(schema_translate_map={None: name})

    assert migrate(translated).changed
    assert migrate(translated).message.startswith("nothing to do")

    assert sorted(inspect(empty_engine).get_table_names(schema=name)) == sorted([VERSION_TABLE, *LIBRARY_TABLES])
    assert inspect(empty_engine).get_table_names() == []
    with translated.connect() as connection:
        check_schema(connection)
        assert connection.scalar(text("SELECT reloptions FROM pg_class WHERE relname = 'job'"))
    assert migrate(translated, to="base").changed
    assert list_objects(empty_engine) == before


def test_table_is_created_in_first_schema_of_search_path(empty_engine: Engine) -> None:
    run_sql(empty_engine, "CREATE SCHEMA tenant")
    url = empty_engine.url.update_query_dict({"options": "-c search_path=tenant,public"})

    assert migrate(url).changed
    assert migrate(empty_engine).changed
    assert migrate(url).message.startswith("nothing to do")

    assert sorted(inspect(empty_engine).get_table_names(schema="tenant")) == sorted([VERSION_TABLE, *LIBRARY_TABLES])
    assert migrate(url, to="base").changed
    assert sorted(inspect(empty_engine).get_table_names(schema="public")) == sorted([VERSION_TABLE, *LIBRARY_TABLES])


def test_hiding_existing_table_requires_explicit_schema(
    empty_engine: Engine,
) -> None:
    run_sql(empty_engine, "CREATE SCHEMA queue")
    migrate(empty_engine.execution_options(schema_translate_map={None: "queue"}))
    url = empty_engine.url.update_query_dict({"options": "-c search_path=public,queue"})
    both = create_engine(url, poolclass=NullPool)

    with pytest.raises(SchemaMismatch, match=r"`--schema queue` to migrate .* `--schema public` to create a second"):
        migrate(both)
    assert inspect(empty_engine).get_table_names() == []

    assert migrate(both.execution_options(schema_translate_map={None: "public"})).changed


def test_search_path_without_existing_schema_is_rejected(empty_engine: Engine) -> None:
    url = empty_engine.url.update_query_dict({"options": "-c search_path=nowhere"})

    with pytest.raises(SchemaMismatch, match="search_path"):
        migrate(url)


def test_password_with_special_characters(empty_engine: Engine) -> None:
    password = "p@ss%w:rd/%(x)s%%"  # noqa: S105
    given = empty_engine.url.set(password=password, drivername="postgres")
    arrived: list[Any] = []

    def connecting(_dialect: object, _record: object, _args: object, parameters: dict[str, Any]) -> None:
        arrived.append(parameters.get("password"))

    event.listen(Engine, "do_connect", connecting)
    try:
        assert migrate(given.render_as_string(hide_password=False)).changed
        assert not migrate(given).changed
    finally:
        event.remove(Engine, "do_connect", connecting)

    assert arrived == [password, password]


@pytest.mark.parametrize("scheme", ["postgres", "postgresql", "postgresql+psycopg"])
def test_driver_defaults_to_psycopg(scheme: str) -> None:
    assert database_url(f"{scheme}://u@h/d").drivername == "postgresql+psycopg"


@pytest.mark.parametrize(
    ("database", "reason"),
    [
        ("mysql://u:s3cret@h/d", "mysql"),
        ("sqlite://", "sqlite"),
        ("s3cret", "invalid database URL"),
        ("postgresql://u:s3cret@h:port/d", "invalid database URL"),
        ("postgresql+asyncpg://u:s3cret@h/d", "asynchronous"),
        (create_engine("sqlite://"), "sqlite"),
        (create_async_engine("postgresql+psycopg://u:s3cret@h/d"), "AsyncEngine"),
        (None, "NoneType"),
    ],
)
def test_invalid_database_is_rejected_without_leaking_password(database: Any, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason) as raised:
        migrate(database)

    assert "s3cret" not in str(raised.value)


def test_stamp_lets_migrate_manage_table(empty_engine: Engine) -> None:
    before = list_objects(empty_engine)
    metadata.create_all(empty_engine)

    result = stamp(empty_engine)

    assert (result.before, result.after, result.changed) == (REVISION, REVISION, False)
    assert result.message.startswith(f"recorded {REVISION} in {VERSION_TABLE}")
    assert "\n" not in result.message
    assert migrate(empty_engine).message.startswith("nothing to do")
    assert migrate(empty_engine, to="base").changed
    assert list_objects(empty_engine) == before


def test_stamp_base_drops_only_version_table(empty_engine: Engine) -> None:
    migrate(empty_engine)
    add_jobs(empty_engine, 3)

    result = stamp(empty_engine, to="base")

    assert result.message.startswith(f"dropped {VERSION_TABLE}")
    assert set(inspect(empty_engine).get_table_names()) == LIBRARY_TABLES
    assert migrate(empty_engine).managed_elsewhere
    assert not stamp(empty_engine, to="base").changed
    with empty_engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM job")) == 3


def test_stamp_repairs_version_table(empty_engine: Engine) -> None:
    migrate(empty_engine)
    run_sql(empty_engine, f"UPDATE {VERSION_TABLE} SET version_num = 'brooq0000'")

    stamp(empty_engine, to=REVISION)

    assert migrate(empty_engine).message.startswith("nothing to do")


@pytest.mark.parametrize(
    ("statement", "found"),
    [
        ("SELECT 1", "there is no table job in the schema 'public'"),
        ("CREATE TABLE job (id int)", "does not belong to sqlalchemy-brooq"),
        ("CREATE TABLE job (id int); COMMENT ON TABLE job IS 'sqlalchemy-brooq: brooq9999'", "revision brooq9999"),
    ],
)
def test_stamp_rejects_missing_or_unknown_table(empty_engine: Engine, statement: str, found: str) -> None:
    run_sql(empty_engine, statement)

    for to in ("head", REVISION):
        with pytest.raises(SchemaMismatch, match=f"{found}.*: there is nothing to record"):
            stamp(empty_engine, to=to)

    assert not inspect(empty_engine).has_table(VERSION_TABLE)


def test_stamp_respects_translated_schema(empty_engine: Engine) -> None:
    run_sql(empty_engine, "CREATE SCHEMA tenant")
    translated = empty_engine.execution_options(schema_translate_map={None: "tenant"})
    metadata.create_all(translated)

    stamp(translated)

    assert sorted(inspect(empty_engine).get_table_names(schema="tenant")) == sorted([VERSION_TABLE, *LIBRARY_TABLES])
