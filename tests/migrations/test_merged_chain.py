"""The library's revisions merged into an application's chain, online and offline."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from alembic.util import CommandError
from sqlalchemy import Engine, MetaData, NullPool, create_engine, text

from sqlalchemy_brooq import metadata
from sqlalchemy_brooq.db.schema import check_schema
from sqlalchemy_brooq.migrations import migrate
from tests.support.alembic_chains import CONVENTION, CUSTOMER, MERGE, ORDER, Chain, add_jobs
from tests.support.alembic_projects import NEWEST
from tests.support.catalogs import LIBRARY_TABLES, catalog, drift, list_objects, models_catalog, run_sql, tables
from tests.support.psql import psql

pytestmark = pytest.mark.extended


REVISIONS = (CUSTOMER, MERGE, ORDER)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"transaction_per_migration": True},
        {"target_metadata": [metadata, MetaData(naming_convention=CONVENTION)], "compare_server_default": True},
    ],
    ids=["one transaction", "transaction per migration", "brooq metadata"],
)
def test_upgrade_and_downgrade(tmp_path: Path, empty_engine: Engine, options: dict[str, Any]) -> None:
    expected = models_catalog(empty_engine)
    before = list_objects(empty_engine)
    chain = Chain(tmp_path / "chain", empty_engine, *REVISIONS, options=options)

    chain.upgrade()

    with empty_engine.connect() as connection:
        assert catalog(connection) == expected
        assert drift(connection) == []
    assert tables(empty_engine) == {"alembic_version", "customer", *LIBRARY_TABLES, "order_"}
    add_jobs(empty_engine, 500)
    chain.downgrade()
    run_sql(empty_engine, "DROP TABLE alembic_version")
    assert list_objects(empty_engine) == before


# Unrelated or missing tables


@pytest.mark.parametrize("transaction_per_migration", [False, True])
def test_upgrade_rejects_unrelated_job_table(
    tmp_path: Path, empty_engine: Engine, transaction_per_migration: bool
) -> None:
    run_sql(empty_engine, "CREATE TABLE job AS SELECT 7 AS id")
    options = {"transaction_per_migration": transaction_per_migration}
    chain = Chain(tmp_path / "chain", empty_engine, *REVISIONS, options=options)

    with pytest.raises(CommandError, match=r"the table job in the schema 'public' .*set brooq_schema") as raised:
        chain.upgrade()

    assert "\n" not in str(raised.value)
    with empty_engine.connect() as connection:
        assert connection.scalars(text("SELECT id FROM job")).all() == [7]


def test_downgrade_keeps_unrelated_job_table(tmp_path: Path, empty_engine: Engine) -> None:
    chain = Chain(tmp_path / "chain", empty_engine, *REVISIONS)
    chain.upgrade()
    run_sql(empty_engine, "DROP TABLE job; CREATE TABLE job AS SELECT 7 AS id")

    with pytest.raises(CommandError, match="does not belong to sqlalchemy-brooq"):
        chain.downgrade()

    with empty_engine.connect() as connection:
        assert connection.scalars(text("SELECT id FROM job")).all() == [7]


def test_stamp_adopts_table_created_by_migrate(tmp_path: Path, empty_engine: Engine) -> None:
    migrate(empty_engine)
    add_jobs(empty_engine, 3)
    chain = Chain(tmp_path / "chain", empty_engine, *REVISIONS)

    with pytest.raises(CommandError, match=f"`alembic stamp {NEWEST}`"):
        chain.upgrade()
    chain.stamp(NEWEST)
    chain.upgrade()

    assert tables(empty_engine) == {"alembic_version", "brooq_alembic_version", "customer", *LIBRARY_TABLES, "order_"}
    with empty_engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM job")) == 3


# Non-default schemas


def test_schema_option(tmp_path: Path, empty_engine: Engine) -> None:
    expected = models_catalog(empty_engine)
    run_sql(empty_engine, "CREATE SCHEMA queue; CREATE TABLE job AS SELECT 7 AS id")
    before = list_objects(empty_engine)
    chain = Chain(tmp_path / "chain", empty_engine, *REVISIONS, config={"brooq_schema": "queue"})

    chain.upgrade()

    assert tables(empty_engine) == {"alembic_version", "customer", "job", "order_"}
    assert tables(empty_engine, "queue") == LIBRARY_TABLES
    with empty_engine.connect() as connection:
        connection.exec_driver_sql("SET search_path = queue")
        moved = {part: [tuple(map(in_public, row)) for row in rows] for part, rows in catalog(connection).items()}
    assert moved == expected
    translated = empty_engine.execution_options(schema_translate_map={None: "queue"})
    with translated.connect() as connection:
        check_schema(connection)
        assert drift(connection) == []
    chain.downgrade()
    run_sql(empty_engine, "DROP TABLE alembic_version")
    assert list_objects(empty_engine) == before


def in_public(value: Any) -> Any:
    return value.replace(" ON queue.", " ON public.") if isinstance(value, str) else value


def test_missing_schema_is_rejected(tmp_path: Path, empty_engine: Engine) -> None:
    chain = Chain(tmp_path / "chain", empty_engine, *REVISIONS, config={"brooq_schema": "queue"})

    with pytest.raises(CommandError, match="the schema 'queue' named by brooq_schema does not exist"):
        chain.upgrade()

    assert tables(empty_engine) == set()


def test_table_later_in_search_path_is_ignored(tmp_path: Path, empty_engine: Engine) -> None:
    migrate(empty_engine)
    run_sql(empty_engine, "CREATE SCHEMA tenant")
    url = empty_engine.url.update_query_dict({"options": "-c search_path=tenant,public"})
    chain = Chain(tmp_path / "chain", create_engine(url, poolclass=NullPool), *REVISIONS)

    chain.upgrade()
    assert tables(empty_engine, "tenant") == {"alembic_version", "customer", *LIBRARY_TABLES, "order_"}
    run_sql(empty_engine, "DROP TABLE tenant.job")
    with pytest.raises(CommandError, match="there is no table job in the schema 'tenant'"):
        chain.downgrade()

    assert tables(empty_engine) == {"brooq_alembic_version", *LIBRARY_TABLES}


# Offline mode


@pytest.mark.parametrize(
    "options", [{}, {"transaction_per_migration": True}], ids=["one transaction", "transaction per migration"]
)
def test_offline_upgrade_and_downgrade(tmp_path: Path, empty_engine: Engine, options: dict[str, Any]) -> None:
    expected = models_catalog(empty_engine)
    before = list_objects(empty_engine)
    chain = Chain(tmp_path / "chain", empty_engine, *REVISIONS, options=options)

    psql(empty_engine.url, chain.sql())

    with empty_engine.connect() as connection:
        assert catalog(connection) == expected
    chain.upgrade()
    chain.downgrade("merge")
    psql(empty_engine.url, chain.sql("merge:base"))
    run_sql(empty_engine, "DROP TABLE IF EXISTS alembic_version")
    assert list_objects(empty_engine) == before


def test_offline_sql_respects_schema_option(tmp_path: Path, empty_engine: Engine) -> None:
    run_sql(empty_engine, "CREATE SCHEMA queue")
    chain = Chain(tmp_path / "chain", empty_engine, *REVISIONS, config={"brooq_schema": "queue"})

    psql(empty_engine.url, chain.sql())

    assert tables(empty_engine, "queue") == LIBRARY_TABLES
    with empty_engine.connect() as connection:
        assert drift(connection, "queue") == []


def test_external_transaction_is_respected(tmp_path: Path, empty_engine: Engine) -> None:
    with empty_engine.connect() as connection, connection.begin() as transaction:
        Chain(tmp_path / "undone", connection, *REVISIONS).upgrade()
        check_schema(connection)
        transaction.rollback()
    assert tables(empty_engine) == set()

    with empty_engine.begin() as connection:
        chain = Chain(tmp_path / "done", connection, *REVISIONS)
        chain.upgrade()
        chain.downgrade("merge")
    assert tables(empty_engine) == {"alembic_version", "customer", *LIBRARY_TABLES}
