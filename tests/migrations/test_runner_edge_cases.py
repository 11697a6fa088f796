"""``migrate()`` and ``stamp()`` with other schemas, isolation levels and tables that do not match."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, event, inspect, text
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.schema import CreateSchema

from sqlalchemy_brooq import SchemaMismatch
from sqlalchemy_brooq.db.schema import check_schema
from sqlalchemy_brooq.migrations import VERSION_TABLE, migrate, stamp
from sqlalchemy_brooq.models import REVISION
from tests.support.catalogs import LIBRARY_TABLES, list_objects, run_sql
from tests.support.commands import environment
from tests.support.databases import IN_CURRENT_DATABASE
from tests.support.migration_steps import stored_rows
from tests.support.rows import insert_jobs
from tests.support.waiting import WAIT_TIMEOUT

pytestmark = pytest.mark.extended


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


def test_import_loads_no_alembic_pydantic_or_driver() -> None:
    script = """
import sys, sqlalchemy_brooq.migrations
assert not {"alembic", "pydantic", "psycopg", "psycopg2", "asyncpg"} & set(sys.modules)
from sqlalchemy.orm import Session
assert Session().dispatch.transient_to_pending, "the session listeners are missing"
import alembic.command, alembic.config
"""
    subprocess.run([sys.executable, "-W", "error", "-c", script], env=environment({}), check=True, timeout=WAIT_TIMEOUT)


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


def test_downgrade_cancels_blocked_jobs(engine: Engine) -> None:
    insert_jobs(engine, "pending", waits_for="gen_random_uuid()", available_at="'9999-01-01Z'")

    migrate(engine, to="brooq0001")

    assert [values["state"] for *_, values in stored_rows(engine)] == ["canceled"]
