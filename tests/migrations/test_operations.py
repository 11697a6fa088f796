"""``upgrade()`` and ``downgrade()``, called from the application's own revisions."""

from __future__ import annotations

from pathlib import Path

import pytest
from alembic import command
from alembic.migration import MigrationContext
from alembic.operations import Operations
from alembic.util import CommandError
from sqlalchemy import Engine

from sqlalchemy_brooq import migrations
from sqlalchemy_brooq.db import schema
from sqlalchemy_brooq.db.schema import schema_state
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.migrations.operations import alembic_config
from tests.support.alembic_chains import Chain
from tests.support.alembic_projects import NEWEST, NEXT
from tests.support.catalogs import drift, list_objects, run_sql, tables
from tests.support.commands import invoke

pytestmark = pytest.mark.extended


def test_downgrade_starts_from_revision_in_database(empty_engine: Engine) -> None:
    before = list_objects(empty_engine)

    with empty_engine.begin() as connection:
        op = Operations(MigrationContext.configure(connection))
        migrations.upgrade(op, to=NEWEST)
        migrations.downgrade(op, to="brooq0001")
        with pytest.raises(CommandError, match="use upgrade"):
            migrations.downgrade(op, to="brooq0002")
        migrations.upgrade(op, to=NEWEST, since="brooq0001")
        migrations.downgrade(op)

    assert list_objects(empty_engine) == before


# Offline mode


def test_offline_downgrade_requires_since() -> None:
    op = Operations(MigrationContext.configure(dialect_name="postgresql", opts={"as_sql": True}))

    with pytest.raises(CommandError, match="since="):
        migrations.downgrade(op)


def test_offline_upgrade_to_later_revision_requires_since(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.migrations.operations.REVISIONS", (*schema.REVISIONS, NEXT))
    op = Operations(MigrationContext.configure(dialect_name="postgresql", opts={"as_sql": True}))

    with pytest.raises(CommandError) as raised:
        migrations.upgrade(op, to=NEXT)

    assert f"call upgrade(op, to='{NEXT}', since='base') to create the table, " in str(raised.value)
    assert f"or pass since='{NEWEST}' to upgrade it from that revision" in str(raised.value)


# Errors


def test_unrelated_job_table_is_rejected(empty_engine: Engine) -> None:
    run_sql(empty_engine, "CREATE TABLE job (id int)")

    with empty_engine.begin() as connection:
        op = Operations(MigrationContext.configure(connection))
        for call in (lambda op: migrations.upgrade(op, to=NEWEST), migrations.downgrade):
            with pytest.raises(CommandError, match="does not belong to sqlalchemy-brooq"):
                call(op)

    assert tables(empty_engine) == {"job"}


@pytest.mark.parametrize(
    ("table_exists", "since", "reason"),
    [
        (False, NEWEST, f"there is no table job in the schema 'public', which does not match since='{NEWEST}'"),
        (True, "base", f"is at revision {NEWEST}, which does not match since='base'"),
    ],
)
def test_wrong_since_is_rejected(empty_engine: Engine, table_exists: bool, since: str, reason: str) -> None:
    if table_exists:
        migrate(empty_engine)

    with empty_engine.begin() as connection, pytest.raises(CommandError, match=reason):
        migrations.upgrade(Operations(MigrationContext.configure(connection)), to=NEWEST, since=since)


def test_downgrade_without_table_is_rejected(empty_engine: Engine) -> None:
    with empty_engine.begin() as connection, pytest.raises(CommandError, match="there is no table job"):
        migrations.downgrade(Operations(MigrationContext.configure(connection)))


def test_downgrade_to_same_revision_is_rejected(empty_engine: Engine) -> None:
    migrate(empty_engine)

    with empty_engine.begin() as connection, pytest.raises(CommandError, match="must be older than"):
        migrations.downgrade(Operations(MigrationContext.configure(connection)), to=NEWEST, since=NEWEST)


def test_upgrade_to_older_revision_is_rejected(empty_engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    migrate(empty_engine)
    run_sql(empty_engine, f"COMMENT ON TABLE job IS 'sqlalchemy-brooq: {NEXT}'")
    names = (*schema.REVISIONS, NEXT)
    monkeypatch.setattr(schema, "REVISIONS", names)
    monkeypatch.setattr("sqlalchemy_brooq.migrations.operations.REVISIONS", names)

    with empty_engine.begin() as connection, pytest.raises(CommandError, match=f"newer than {NEWEST}: use downgrade"):
        migrations.upgrade(Operations(MigrationContext.configure(connection)), to=NEWEST)


def test_internal_environment_cannot_be_used_directly() -> None:
    with pytest.raises(CommandError, match="brooq-worker init"):
        command.upgrade(alembic_config(), "head")


@pytest.mark.parametrize("to", ["head", "base", "brooq9999"])
def test_unknown_revision_is_rejected(empty_engine: Engine, to: str) -> None:
    with empty_engine.connect() as connection:
        op = Operations(MigrationContext.configure(connection))
        with pytest.raises(CommandError, match=f"unknown revision to='{to.replace('+', '.')}': .* has brooq0001"):
            migrations.upgrade(op, to=to)
        with pytest.raises(CommandError, match="unknown revision since='head'"):
            migrations.downgrade(op, since="head")


# Revisions that init writes


@pytest.mark.parametrize("previous", ["base", "brooq0002"])
def test_revision_in_the_error_works_without_ini_file(tmp_path: Path, empty_engine: Engine, previous: str) -> None:
    result = invoke("init", cwd=tmp_path)
    assert result.code == 1
    code = result.err.partition("\n\n")[2].replace('PREVIOUS = "base"', f"PREVIOUS = {previous!r}")
    chain = Chain(tmp_path / "db", empty_engine, f"revision, down_revision = 'a1', None\n{code}", locations=())
    migrate(empty_engine, to=previous)

    assert NEWEST in chain.sql()
    chain.upgrade()
    with empty_engine.connect() as connection:
        assert drift(connection) == []
        connection.rollback()
        chain.downgrade()
        assert (schema_state(connection).revision or "base") == previous
