"""The doctor looks at the table: each fault is found, and gone once the advice was followed."""

from __future__ import annotations

import shlex
from contextlib import suppress

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError

from sqlalchemy_brooq.admin.checks import Level, run_checks
from sqlalchemy_brooq.migrations import migrate
from tests.support.catalogs import run_sql
from tests.support.checks import found, the_problem
from tests.support.commands import invoke

pytestmark = pytest.mark.usefixtures("quick_echo")


def test_no_table_and_somebody_else_s_are_problems_after_which_the_table_is_not_looked_at(
    empty_database_url: URL,
) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)

    assert the_problem(engine, "schema").advice == ("run `alembic upgrade head`, or `brooq-worker migrate`",)
    run_sql(engine, "CREATE TABLE job (id int)")
    assert "does not belong to sqlalchemy-brooq" in the_problem(engine, "schema").text
    assert {one.check for one in run_checks(engine)} == {"database", "version", "clock", "schema", "wake-up"}


def test_a_table_of_a_newer_version(engine: Engine) -> None:
    run_sql(engine, "COMMENT ON TABLE job IS 'sqlalchemy-brooq: brooq9999'")

    assert "revision brooq9999" in the_problem(engine, "schema").text


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("ALTER TABLE job RESET (fillfactor)", "the setting fillfactor is missing"),
        (
            "ALTER TABLE job SET (autovacuum_vacuum_threshold = 9)",
            "autovacuum_vacuum_threshold is 9, expected 100",
        ),
        ("ALTER TABLE job ADD COLUMN tenant int NOT NULL", "no producer fills: nothing can be enqueued"),
        ("DROP INDEX job_ready_topic", "the index job_ready_topic is missing"),
        ("DROP INDEX job_idempotency", "the index job_idempotency is missing"),
        (
            "DROP INDEX job_leased; CREATE INDEX job_leased ON job (locked_by)",
            "and should be USING btree (locked_until)",
        ),
    ],
)
def test_a_change_of_the_table_is_mended_by_the_advice(engine: Engine, fault: str, said: str) -> None:
    for statement in fault.split("; "):
        run_sql(engine, statement)

    (problem,) = found(engine, topics=frozenset())
    assert said in problem.text
    for step in problem.advice:
        run_sql(engine, step.partition(", or ")[0])

    assert not any(one.level.needs_attention for one in found(engine, topics=frozenset()))


@pytest.mark.parametrize(
    "fault",
    [
        "ALTER TABLE job DROP CONSTRAINT job_state",
        "ALTER TABLE job ALTER COLUMN topic DROP NOT NULL",
        "ALTER TABLE job ALTER COLUMN priority TYPE int",
        "ALTER TABLE job ENABLE ROW LEVEL SECURITY",
        "ALTER TABLE job SET UNLOGGED",
    ],
)
def test_a_change_that_no_statement_mends_is_a_problem_all_the_same(engine: Engine, fault: str) -> None:
    run_sql(engine, fault)

    assert "put it back" in the_problem(engine, "schema").advice[0]


@pytest.mark.parametrize(
    "own",
    [
        "CREATE INDEX mine ON job (created_at)",
        "ALTER TABLE job ADD COLUMN tenant int",
        "ALTER TABLE job ADD CONSTRAINT mine CHECK (attempts < 100)",
    ],
)
def test_what_is_the_consumer_s_own_is_no_problem(engine: Engine, own: str) -> None:
    run_sql(engine, own)

    (finding,) = found(engine, topics=frozenset())
    assert finding.level is Level.NOTE


def test_an_index_that_is_not_valid_is_mended_by_the_advice(engine: Engine) -> None:
    run_sql(engine, "DROP INDEX job_leased")
    (create,) = the_problem(engine, "indexes").advice
    with engine.begin() as consumer:
        consumer.execute(text("INSERT INTO job (topic) VALUES ('t')"))
        for statement in (create, create.replace(" job_leased ", " mine ")):
            broken_off(engine, statement)

    ours, mine = found(engine, "indexes")
    for problem in (ours, mine):
        assert "is not valid" in problem.text
        run_sql(engine, *problem.advice)

    assert found(engine, topics=frozenset({"t"})) == []


def broken_off(engine: Engine, statement: str) -> None:
    """Let a statement give up waiting for others."""
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql("SET lock_timeout = '100ms'")
        with suppress(DBAPIError):
            connection.exec_driver_sql(statement)
        connection.invalidate()


def test_a_table_in_another_schema_is_looked_at_there(empty_database_url: URL) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)
    run_sql(engine, 'CREATE SCHEMA "my Queue"')
    there = engine.execution_options(schema_translate_map={None: "my Queue"})
    migrate(there)
    run_sql(engine, 'DROP INDEX "my Queue".job_ready; ALTER TABLE "my Queue".job RESET (fillfactor)')
    run_sql(engine, 'ALTER TABLE "my Queue".job SET (autovacuum_enabled = off)')
    run_sql(engine, """INSERT INTO "my Queue".job (topic) VALUES ('t')""")

    *others, topic = sorted(found(there, topics=frozenset()), key=lambda finding: finding.check == "topics")
    for advice in (finding.advice for finding in others if finding.level is Level.PROBLEM):
        run_sql(engine, *advice)
    cancel = shlex.split(topic.advice[-1].partition(": brooq-worker ")[2])
    assert invoke(*cancel, "--yes", url=empty_database_url).out == "canceled 1 job\n"

    assert found(there, topics=frozenset()) == []


def test_a_role_without_the_rights_that_a_worker_needs(other_role: Engine) -> None:
    problem = the_problem(other_role, "rights")

    assert "no UPDATE, DELETE on the table" in problem.text
    assert "GRANT UPDATE, DELETE ON job" in problem.advice[0]
