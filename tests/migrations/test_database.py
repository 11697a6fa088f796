"""Which database and which schema a migration goes to, and what it refuses to go to."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine, event, inspect, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.schema import CreateSchema

from sqlalchemy_brooq import ConfigError, SchemaMismatch
from sqlalchemy_brooq.db.schema import check_schema
from sqlalchemy_brooq.migrations import (
    VERSION_TABLE,
    database_url,
    migrate,
)
from tests.support.catalogs import contents, run_sql


@pytest.mark.parametrize("name", ["tenant", "Tenant-1", "o'brien", 'te"nant', "select", "100%", "a b:c"])
def test_a_translated_schema_gets_a_table_of_its_own(empty_engine: Engine, name: str) -> None:
    with empty_engine.begin() as connection:
        connection.execute(CreateSchema(name))
    before = contents(empty_engine)
    elsewhere = empty_engine.execution_options(schema_translate_map={None: name})

    assert migrate(elsewhere).changed
    assert migrate(elsewhere).message.startswith("nothing to do")

    assert sorted(inspect(empty_engine).get_table_names(schema=name)) == sorted([VERSION_TABLE, "job"])
    assert inspect(empty_engine).get_table_names() == []
    with elsewhere.connect() as connection:
        check_schema(connection)
        assert connection.scalar(text("SELECT reloptions FROM pg_class WHERE relname = 'job'"))
    assert migrate(elsewhere, to="base").changed
    assert contents(empty_engine) == before


def test_the_first_schema_of_the_search_path_gets_a_table_of_its_own(empty_engine: Engine) -> None:
    run_sql(empty_engine, "CREATE SCHEMA tenant")
    url = empty_engine.url.update_query_dict({"options": "-c search_path=tenant,public"})

    assert migrate(url).changed
    assert migrate(empty_engine).changed
    assert migrate(url).message.startswith("nothing to do")

    assert sorted(inspect(empty_engine).get_table_names(schema="tenant")) == sorted([VERSION_TABLE, "job"])
    assert migrate(url, to="base").changed
    assert sorted(inspect(empty_engine).get_table_names(schema="public")) == sorted([VERSION_TABLE, "job"])


def test_a_second_table_hides_the_one_that_the_search_path_finds_only_if_its_schema_is_named(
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


def test_a_search_path_that_leads_nowhere_is_refused(empty_engine: Engine) -> None:
    url = empty_engine.url.update_query_dict({"options": "-c search_path=nowhere"})

    with pytest.raises(SchemaMismatch, match="search_path"):
        migrate(url)


def test_a_password_may_have_any_character(empty_engine: Engine) -> None:
    password = "p@ss%w:rd/%(x)s%%"  # noqa: S105 - made up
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
def test_a_url_that_names_no_driver_means_psycopg(scheme: str) -> None:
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
def test_what_is_no_postgresql_is_refused_without_showing_the_password(database: Any, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason) as raised:
        migrate(database)

    assert "s3cret" not in str(raised.value)
