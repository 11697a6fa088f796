"""``migrate()``, ``stamp()`` and ``migration_sql()``."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from sqlalchemy_brooq import ConfigError, SchemaMismatch, metadata
from sqlalchemy_brooq.db.schema import REVISIONS
from sqlalchemy_brooq.migrations import VERSION_TABLE, MigrationResult, migrate, migration_sql, stamp
from sqlalchemy_brooq.models import REVISION
from tests.support.catalogs import list_objects, run_sql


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
