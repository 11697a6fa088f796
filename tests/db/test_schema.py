"""The table's definition and the schema check."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import RFC_4122, UUID

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from alembic.script import ScriptDirectory
from sqlalchemy import Connection, Engine, MetaData, text
from sqlalchemy.exc import IntegrityError

import sqlalchemy_brooq
import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import SchemaMismatch, metadata
from sqlalchemy_brooq.db import schema
from sqlalchemy_brooq.db.schema import REVISIONS, SchemaStatus, check_schema, schema_state, version_location
from sqlalchemy_brooq.migrations import migrate, migration_sql
from sqlalchemy_brooq.migrations.operations import alembic_config
from sqlalchemy_brooq.models import REVISION, VERSION_MARK
from tests.support.alembic_chains import CONVENTION
from tests.support.catalogs import catalog, models_catalog
from tests.support.processes import ROOT


@pytest.fixture
def connection(engine: Engine) -> Iterator[Connection]:
    with engine.connect() as connection:
        yield connection


def test_migrated_table_matches_model(empty_engine: Engine) -> None:
    expected = models_catalog(empty_engine)

    migrate(empty_engine)

    with empty_engine.connect() as connection:
        assert catalog(connection) == expected
    assert len(expected["columns"]) == len(metadata.tables["job"].columns)
    assert len(expected["indexes"]) == len(metadata.tables["job"].indexes) + 1


@pytest.mark.extended
def test_offline_sql_matches_model(empty_engine: Engine) -> None:
    expected = models_catalog(empty_engine)

    with empty_engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql(migration_sql())

    with empty_engine.connect() as connection:
        assert catalog(connection) == expected


@pytest.mark.extended
def test_naming_convention_is_ignored(empty_engine: Engine) -> None:
    expected = models_catalog(empty_engine)
    options = {"target_metadata": MetaData(naming_convention=CONVENTION)}
    newest_first = list(ScriptDirectory.from_config(alembic_config()).walk_revisions())

    with empty_engine.begin() as connection, Operations.context(MigrationContext.configure(connection, opts=options)):
        for script in reversed(newest_first):
            script.module.upgrade()

    with empty_engine.connect() as connection:
        assert catalog(connection) == expected


def test_server_defaults_match_model(connection: Connection) -> None:
    printed = {row[1]: row[7] for row in catalog(connection)["columns"] if row[7] is not None}
    written = {
        column.name: str(column.server_default.arg)  # type: ignore[attr-defined] # every one is a DefaultClause
        for column in metadata.tables["job"].columns
        if column.server_default is not None
    }

    assert printed == written


def test_schema_check_knows_all_revisions() -> None:
    shipped = [script.revision for script in ScriptDirectory.from_config(alembic_config()).walk_revisions()]

    assert tuple(reversed(shipped)) == REVISIONS
    assert REVISIONS[-1] == REVISION
    assert metadata.tables["job"].comment == f"{VERSION_MARK}{REVISION}"


def test_revisions_are_in_their_version_locations() -> None:
    package = Path(sqlalchemy_brooq.__file__).parent
    checkout = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["alembic"]["version_locations"]

    assert checkout == sorted(set(map(version_location, REVISIONS)))
    for script in ScriptDirectory.from_config(alembic_config()).walk_revisions():
        directory = version_location(script.revision).removeprefix("sqlalchemy_brooq:")
        assert Path(script.path).parent == package / directory


def test_column_defaults(connection: Connection) -> None:
    statement = text("""INSERT INTO job (topic, payload) VALUES ('a.b', '{"n": 1}') RETURNING *""")

    row = connection.execute(statement).mappings().one()

    now = connection.scalar(text("SELECT now()"))
    assert {name: value for name, value in row.items() if value is not None and name != "id"} == {
        "topic": "a.b",
        "payload": {"n": 1},
        "priority": 0,
        "state": "pending",
        "attempts": 0,
        "requeues": 0,
        "available_at": now,
        "created_at": now,
        "updated_at": now,
    }


def test_default_ids_are_ordered_uuid7(connection: Connection) -> None:
    insert = text("INSERT INTO job (topic, payload) VALUES ('a', '{}') RETURNING id")
    next_millisecond = text("SELECT pg_sleep(0.001), clock_timestamp()")

    ids: list[UUID] = []
    before = connection.execute(next_millisecond).one()[1]
    for _ in range(20):
        ids.append(connection.scalars(insert).one())
        after = connection.execute(next_millisecond).one()[1]

    assert {(job_id.version, job_id.variant) for job_id in ids} == {(7, RFC_4122)}
    assert ids == sorted(set(ids))
    assert before - timedelta(milliseconds=1) <= uuid_timestamp(ids[0]) <= uuid_timestamp(ids[-1]) <= after


def uuid_timestamp(job_id: UUID) -> datetime:
    return datetime.fromtimestamp((job_id.int >> 80) / 1000, UTC)


@pytest.mark.parametrize(
    ("column", "value", "constraint"),
    [
        ("state", "'cancelled'", "job_state"),
        ("state", "'processing'", "job_lease"),
        ("priority", "3", "job_priority"),
        ("priority", "-3", "job_priority"),
    ],
)
def test_check_constraints(connection: Connection, column: str, value: str, constraint: str) -> None:
    with pytest.raises(IntegrityError, match=constraint):
        connection.execute(text(f"INSERT INTO job (topic, {column}) VALUES ('a', {value})"))


def test_idempotency_key_is_unique_per_topic(connection: Connection) -> None:
    insert = text("INSERT INTO job (topic, idempotency_key) VALUES (:topic, :key)")
    for topic, key in [("a", "k"), ("b", "k"), ("a", None), ("a", None), ("a", " ")]:
        connection.execute(insert, {"topic": topic, "key": key})

    with pytest.raises(IntegrityError, match="job_idempotency"):
        connection.execute(insert, {"topic": "a", "key": "k"})


def test_missing_table_error_names_commands(empty_engine: Engine) -> None:
    with empty_engine.connect() as connection, pytest.raises(SchemaMismatch) as raised:
        check_schema(connection)

    assert_one_line(raised.value, "missing", REVISION)


@pytest.mark.parametrize(
    "statement",
    [
        "CREATE TABLE job (id int)",
        "CREATE VIEW job AS SELECT 1",
    ],
)
def test_unrelated_relation_is_foreign(empty_engine: Engine, statement: str) -> None:
    with empty_engine.connect() as connection:
        connection.exec_driver_sql(statement)
        assert schema_state(connection).status is SchemaStatus.FOREIGN
        with pytest.raises(SchemaMismatch) as raised:
            check_schema(connection)

    assert_one_line(raised.value, "does not belong to sqlalchemy-brooq", REVISION)


@pytest.mark.parametrize("schema_name", [None, "public"])
def test_error_explains_how_to_restore_comment(engine: Engine, schema_name: str | None) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("COMMENT ON TABLE job IS NULL")
        with pytest.raises(SchemaMismatch, match="if a restore or Citus dropped the comment") as raised:
            check_schema(connection, schema_name)

        connection.exec_driver_sql(str(raised.value).split("`")[1])

        check_schema(connection, schema_name)


def test_table_with_other_comment_is_foreign(empty_engine: Engine) -> None:
    with empty_engine.connect() as connection:
        connection.exec_driver_sql("CREATE TABLE job (id int); COMMENT ON TABLE job IS 'the jobs of our staff'")

        assert schema_state(connection).status is SchemaStatus.FOREIGN


def test_older_revision(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schema, "REVISION", "brooq9998")
    monkeypatch.setattr(schema, "REVISIONS", (*REVISIONS, "brooq9998"))

    with pytest.raises(SchemaMismatch) as raised:
        check_schema(connection)

    assert schema_state(connection).status is SchemaStatus.OLDER
    assert_one_line(raised.value, REVISION, "brooq9998")


def test_unknown_revision_is_newer(connection: Connection) -> None:
    connection.exec_driver_sql("COMMENT ON TABLE job IS 'sqlalchemy-brooq: brooq9999'")

    with pytest.raises(SchemaMismatch) as raised:
        check_schema(connection)

    assert schema_state(connection).status is SchemaStatus.NEWER
    assert f"`alembic downgrade {REVISION}`" in str(raised.value)
    assert f"`brooq-worker migrate --to {REVISION}`" in str(raised.value)
    assert "brooq9999" in str(raised.value)
    assert "\n" not in str(raised.value)


def test_explicit_schema_is_checked(connection: Connection) -> None:
    connection.exec_driver_sql("""CREATE SCHEMA "o'brien" CREATE TABLE job (id int)""")

    assert schema_state(connection, "o'brien").status is SchemaStatus.FOREIGN
    assert schema_state(connection, "nowhere").status is SchemaStatus.MISSING
    assert schema_state(connection, "public").status is SchemaStatus.CURRENT
    with pytest.raises(SchemaMismatch, match="in the schema 'nowhere'"):
        check_schema(connection, "nowhere")


def test_schema_translate_map_is_used(engine: Engine) -> None:
    tenant_engine = engine.execution_options(schema_translate_map={None: "tenant"})

    with tenant_engine.connect() as connection:
        assert schema_state(connection).status is SchemaStatus.MISSING


def test_search_path_is_used(connection: Connection) -> None:
    connection.exec_driver_sql("CREATE SCHEMA tenant CREATE TABLE job (id int)")

    connection.exec_driver_sql("SET search_path = tenant, public")
    assert schema_state(connection).status is SchemaStatus.FOREIGN
    connection.exec_driver_sql("SET search_path = nowhere, public")
    assert schema_state(connection).status is SchemaStatus.CURRENT


def assert_one_line(error: SchemaMismatch, *words: str) -> None:
    message = str(error)
    assert "\n" not in message
    for word in (*words, "`alembic upgrade head`", "`brooq-worker migrate`"):
        assert word in message


def test_missing_table_of_a_tenant_suggests_set_schema(engine: Engine) -> None:
    tenant = engine.execution_options(schema_translate_map={None: "acme"})

    with pytest.raises(brooq.SchemaMismatch, match=r"set_schema\(\) or pass --schema"):
        brooq.Queue(tenant).enqueue(brooq.Job("t"))
    with tenant.connect() as connection, pytest.raises(brooq.SchemaMismatch, match="set_schema"):
        check_schema(connection)
