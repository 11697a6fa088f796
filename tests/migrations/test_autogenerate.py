"""Autogenerate and ``alembic check`` never propose changes to the job table, and compare other tables as usual."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import alembic
import pytest
from alembic import autogenerate
from alembic.migration import MigrationContext
from sqlalchemy import Column, Engine, ForeignKey, Integer, MetaData, Table
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.schema import REVISIONS
from sqlalchemy_brooq.migrations import migrate
from tests.support.alembic_chains import CUSTOMER, Chain, customer_metadata, merged_chain
from tests.support.alembic_projects import NEWEST, NEXT, PLUGIN, PLUGIN_DISABLED
from tests.support.catalogs import run_sql
from tests.support.commands import environment
from tests.support.migration_steps import SETUP_HINTS, assert_check_fails, detect_changes
from tests.support.waiting import WAIT_TIMEOUT

pytestmark = pytest.mark.extended


# The job table is ignored


@pytest.mark.parametrize(
    "targets",
    [
        [brooq.metadata, customer_metadata()],
        customer_metadata(),
    ],
    ids=["brooq first", "no brooq"],
)
def test_no_changes_for_job_table(
    tmp_path: Path, empty_engine: Engine, protection: dict[str, Any], targets: Any
) -> None:
    options = {**protection, "compare_server_default": True}

    assert detect_changes(merged_chain(tmp_path / "chain", empty_engine, targets, options)) == []


@pytest.mark.parametrize(("with_brooq", "include_schemas"), [(True, False), (True, True), (False, True)])
def test_no_changes_with_schema_option(
    tmp_path: Path, empty_engine: Engine, protection: dict[str, Any], with_brooq: bool, include_schemas: bool
) -> None:
    run_sql(empty_engine, "CREATE SCHEMA queue")
    options = {**protection, "include_schemas": include_schemas}
    targets = [brooq.metadata, customer_metadata()] if with_brooq else customer_metadata()

    assert detect_changes(merged_chain(tmp_path / "chain", empty_engine, targets, options, brooq_schema="queue")) == []


# The application's tables are compared


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "order_"

    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[Any] = mapped_column(ForeignKey(brooq.Job.id))
    job: Mapped[brooq.Job] = relationship(brooq.Job)


@pytest.mark.parametrize(
    "with_brooq",
    [
        True,
        pytest.param(
            False,
            marks=pytest.mark.skipif(
                alembic.__version__ in {"1.18.0", "1.18.1", "1.18.2"},
                reason="this alembic fails on any foreign key to a table outside of the targets",
            ),
        ),
    ],
)
def test_table_with_foreign_key_to_job_is_compared(
    tmp_path: Path, empty_engine: Engine, protection: dict[str, Any], with_brooq: bool
) -> None:
    brooq_targets = [brooq.metadata] if with_brooq else []
    chain = merged_chain(
        tmp_path / "chain", empty_engine, [*brooq_targets, customer_metadata(), Base.metadata], protection
    )

    assert [(change[0], change[1].name) for change in detect_changes(chain)] == [("add_table", "order_")]
    Base.metadata.tables["order_"].create(empty_engine)
    assert detect_changes(chain) == []
    chain.options["target_metadata"] = [*brooq_targets, customer_metadata()]
    assert [(change[0], change[1].name) for change in detect_changes(chain)] == [("remove_table", "order_")]
    run_sql(empty_engine, "ALTER TABLE customer ADD COLUMN name text")
    assert {change[0] for change in detect_changes(chain)} == {"remove_table", "remove_column"}


def test_unrelated_job_table_is_compared(tmp_path: Path, empty_engine: Engine, protection: dict[str, Any]) -> None:
    app_metadata = customer_metadata()
    Table("job", app_metadata, Column("id", Integer, primary_key=True), comment="the jobs of our staff")
    options = {"target_metadata": app_metadata, **protection}
    chain = Chain(tmp_path / "chain", empty_engine, CUSTOMER, locations=(), options=options)
    chain.upgrade()

    assert [(change[0], change[1].name) for change in detect_changes(chain)] == [("add_table", "job")]
    app_metadata.create_all(empty_engine)
    assert detect_changes(chain) == []
    run_sql(empty_engine, "ALTER TABLE job ADD COLUMN name text")
    assert [change[0] for change in detect_changes(chain)] == ["remove_column"]
    chain.options["target_metadata"] = customer_metadata()
    assert [change[0] for change in detect_changes(chain)] == ["remove_table"]


def test_application_filter_still_applies(tmp_path: Path, empty_engine: Engine) -> None:
    def include_object(_object: Any, name: str | None, *_rest: Any) -> bool:
        return name != "legacy"

    chain = merged_chain(tmp_path / "chain", empty_engine, customer_metadata(), {"include_object": include_object})
    run_sql(empty_engine, "CREATE TABLE legacy (id int); CREATE TABLE stray (id int)")

    assert [(change[0], change[1].name) for change in detect_changes(chain)] == [("remove_table", "stray")]


# Loading the plugin


def test_table_is_kept_without_private_filter_list(
    tmp_path: Path, empty_engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    migrate(empty_engine)
    monkeypatch.setattr("sqlalchemy_brooq.migrations.autogenerate.OBJECT_FILTERS", "_missing")
    run_sql(empty_engine, "CREATE TABLE stray (id int)")

    with empty_engine.connect() as connection:
        changes = autogenerate.compare_metadata(MigrationContext.configure(connection), MetaData())

    assert [(change[0], change[1].name) for change in changes] == [("remove_table", "stray")]


def test_include_object_works_without_environment(empty_engine: Engine) -> None:
    migrate(empty_engine)
    options = {"include_object": brooq.include_object, **PLUGIN_DISABLED}

    with empty_engine.connect() as connection:
        context = MigrationContext.configure(connection, opts=options)

        assert autogenerate.compare_metadata(context, MetaData()) == []


def test_importing_alembic_loads_only_plugin() -> None:
    script = f"""
import sys, alembic.command, alembic.config
from alembic.runtime import plugins
assert "{PLUGIN}" in plugins._all_plugins
assert "sqlalchemy_brooq" not in sys.modules

from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import MetaData, NullPool, create_engine
with create_engine("sqlite://", poolclass=NullPool).connect() as connection:
    connection.exec_driver_sql("CREATE TABLE brooq_alembic_version (id int)")
    assert compare_metadata(MigrationContext.configure(connection), MetaData()) == []
"""
    subprocess.run([sys.executable, "-W", "error", "-c", script], env=environment({}), check=True, timeout=WAIT_TIMEOUT)


# Mismatches are errors, not proposed changes


def test_job_table_is_not_converted_to_application_model(
    tmp_path: Path, empty_engine: Engine, protection: dict[str, Any]
) -> None:
    app_metadata = customer_metadata()
    Table("job", app_metadata, Column("id", Integer, primary_key=True))

    chain = merged_chain(tmp_path / "chain", empty_engine, app_metadata, protection)

    assert_check_fails(chain, "table job belongs to sqlalchemy-brooq", "give your model another table name")


def test_older_table_is_error(
    tmp_path: Path, empty_engine: Engine, protection: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    chain = merged_chain(tmp_path / "chain", empty_engine, [brooq.metadata, customer_metadata()], protection)
    monkeypatch.setattr("sqlalchemy_brooq.db.schema.REVISION", NEXT)
    monkeypatch.setattr("sqlalchemy_brooq.db.schema.REVISIONS", (*REVISIONS, NEXT))

    assert_check_fails(
        chain,
        f"is at revision {NEWEST}",
        f"needs {NEXT}",
        *SETUP_HINTS,
    )


def test_two_job_tables_in_targets_is_error(tmp_path: Path, empty_engine: Engine) -> None:
    app_metadata = customer_metadata()
    Table("job", app_metadata, Column("id", Integer, primary_key=True))

    chain = merged_chain(tmp_path / "chain", empty_engine, [brooq.metadata, app_metadata], {})

    assert_check_fails(chain, "target_metadata has two tables named job", "set_schema", "brooq_schema")
