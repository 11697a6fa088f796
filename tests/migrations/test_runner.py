"""``migrate()``, ``stamp()`` and ``migration_sql()``."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest
from sqlalchemy import URL, Connection, Engine, NullPool, create_engine, event, inspect, text
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.schema import CreateSchema

from sqlalchemy_brooq import ConfigError, SchemaMismatch, metadata
from sqlalchemy_brooq.db.schema import REVISIONS, check_schema
from sqlalchemy_brooq.migrations import VERSION_TABLE, MigrationResult, migrate, migration_sql, stamp
from sqlalchemy_brooq.models import REVISION
from tests.support.catalogs import LIBRARY_TABLES, list_objects, run_sql
from tests.support.commands import environment
from tests.support.commit_faults import terminate_backend
from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.host import host_process
from tests.support.migration_steps import stored_rows
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT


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


@pytest.mark.parametrize("to", ["heads", "+1", ""])
def test_unknown_revision_is_rejected_before_connecting(to: str) -> None:
    for run in (lambda: migrate("postgresql://nobody@nowhere.invalid/x", to=to), lambda: migration_sql(to)):
        with pytest.raises(ConfigError, match=f"unknown revision .*: expected head, {', '.join(REVISIONS)} or base"):
            run()


@pytest.mark.extended
def test_migrate_continues_after_offline_sql(empty_engine: Engine) -> None:
    before = list_objects(empty_engine)

    run_sql(empty_engine, migration_sql())

    assert migrate(empty_engine) == MigrationResult(REVISION, REVISION, message=migrate(empty_engine).message)
    run_sql(empty_engine, migration_sql("base"))
    assert list_objects(empty_engine) == before


def test_search_path_without_existing_schema_is_rejected(empty_engine: Engine) -> None:
    url = empty_engine.url.update_query_dict({"options": "-c search_path=nowhere"})

    with pytest.raises(SchemaMismatch, match="search_path"):
        migrate(url)


@pytest.mark.parametrize(
    ("database", "reason"),
    [
        ("mysql://u:s3cret@h/d", "mysql"),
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


@pytest.mark.extended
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


@pytest.mark.extended
@pytest.mark.parametrize("level", ["AUTOCOMMIT", "SERIALIZABLE"])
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_import_loads_no_alembic_pydantic_or_driver() -> None:
    script = """
import sys, sqlalchemy_brooq.migrations
assert not {"alembic", "pydantic", "psycopg", "psycopg2", "asyncpg"} & set(sys.modules)
from sqlalchemy.orm import Session
assert Session().dispatch.transient_to_pending, "the session listeners are missing"
import alembic.command, alembic.config
"""
    subprocess.run([sys.executable, "-W", "error", "-c", script], env=environment({}), check=True, timeout=WAIT_TIMEOUT)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["Tenant-1", "o'brien", 'te"nant', "select", "100%", "a b:c"])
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


@pytest.mark.extended
def test_table_is_created_in_first_schema_of_search_path(empty_engine: Engine) -> None:
    run_sql(empty_engine, "CREATE SCHEMA tenant")
    url = empty_engine.url.update_query_dict({"options": "-c search_path=tenant,public"})

    assert migrate(url).changed
    assert migrate(empty_engine).changed
    assert migrate(url).message.startswith("nothing to do")

    assert sorted(inspect(empty_engine).get_table_names(schema="tenant")) == sorted([VERSION_TABLE, *LIBRARY_TABLES])
    assert migrate(url, to="base").changed
    assert sorted(inspect(empty_engine).get_table_names(schema="public")) == sorted([VERSION_TABLE, *LIBRARY_TABLES])


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
def test_stamp_repairs_version_table(empty_engine: Engine) -> None:
    migrate(empty_engine)
    run_sql(empty_engine, f"UPDATE {VERSION_TABLE} SET version_num = 'brooq0000'")

    stamp(empty_engine, to=REVISION)

    assert migrate(empty_engine).message.startswith("nothing to do")


@pytest.mark.extended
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


@pytest.mark.extended
def test_downgrade_cancels_blocked_jobs(engine: Engine) -> None:
    insert_jobs(engine, "pending", waits_for="gen_random_uuid()", available_at="'9999-01-01Z'")

    migrate(engine, to="brooq0001")

    assert [values["state"] for *_, values in stored_rows(engine)] == ["canceled"]


@pytest.mark.extended
def test_disconnect_after_the_commit_is_not_an_error(empty_engine: Engine) -> None:
    disconnects = []

    @event.listens_for(empty_engine, "before_cursor_execute")
    def disconnect(connection: Connection, _cursor: Any, statement: str, *_: Any) -> None:
        if "pg_advisory_unlock" in statement:
            disconnects.append(statement)
            terminate_backend(connection)

    with host_process():  # its handle_error listener raises the driver's errors
        assert migrate(empty_engine).changed

    assert disconnects
