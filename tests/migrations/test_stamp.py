"""Recording a revision without running any: whose the table is from then on."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine, inspect, text

from sqlalchemy_brooq import SchemaMismatch, metadata
from sqlalchemy_brooq.migrations import (
    VERSION_TABLE,
    migrate,
    stamp,
)
from sqlalchemy_brooq.models import REVISION
from tests.support.alembic_chains import fill
from tests.support.catalogs import contents, run_sql


def test_a_stamped_table_is_migrates_from_then_on(empty_engine: Engine) -> None:
    before = contents(empty_engine)
    metadata.create_all(empty_engine)

    result = stamp(empty_engine)

    assert (result.before, result.after, result.changed) == (REVISION, REVISION, False)
    assert result.message.startswith(f"recorded {REVISION} in {VERSION_TABLE}")
    assert "\n" not in result.message
    assert migrate(empty_engine).message.startswith("nothing to do")
    assert migrate(empty_engine, to="base").changed
    assert contents(empty_engine) == before


def test_a_stamp_of_base_forgets_the_table_and_leaves_it(empty_engine: Engine) -> None:
    migrate(empty_engine)
    fill(empty_engine, 3)

    result = stamp(empty_engine, to="base")

    assert result.message.startswith(f"dropped {VERSION_TABLE}")
    assert inspect(empty_engine).get_table_names() == ["job"]
    assert migrate(empty_engine).managed_elsewhere
    assert not stamp(empty_engine, to="base").changed
    with empty_engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM job")) == 3


def test_a_stamp_mends_a_record_that_is_not_true(empty_engine: Engine) -> None:
    migrate(empty_engine)
    run_sql(empty_engine, f"UPDATE {VERSION_TABLE} SET version_num = 'brooq0000'")

    stamp(empty_engine, to=REVISION)

    assert migrate(empty_engine).message.startswith("nothing to do")


@pytest.mark.parametrize(
    ("statement", "found"),
    [
        ("SELECT 1", "there is no table job in the schema 'public'"),
        ("CREATE TABLE job (id int)", "has no version mark"),
        ("CREATE TABLE job (id int); COMMENT ON TABLE job IS 'sqlalchemy-brooq: brooq9999'", "revision brooq9999"),
    ],
)
def test_a_stamp_records_nothing_but_a_table_that_this_version_knows(
    empty_engine: Engine, statement: str, found: str
) -> None:
    run_sql(empty_engine, statement)

    for to in ("head", REVISION):
        with pytest.raises(SchemaMismatch, match=f"{found}.*: there is nothing to record"):
            stamp(empty_engine, to=to)

    assert not inspect(empty_engine).has_table(VERSION_TABLE)


def test_a_stamp_goes_where_migrate_goes(empty_engine: Engine) -> None:
    run_sql(empty_engine, "CREATE SCHEMA tenant")
    elsewhere = empty_engine.execution_options(schema_translate_map={None: "tenant"})
    metadata.create_all(elsewhere)

    stamp(elsewhere)

    assert sorted(inspect(empty_engine).get_table_names(schema="tenant")) == [VERSION_TABLE, "job"]
