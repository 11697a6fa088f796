"""``brooq-worker check``: common faults, and their advice."""

from __future__ import annotations

import shlex

from sqlalchemy import URL, Engine, NullPool, create_engine

from sqlalchemy_brooq.admin.checks import Level, run_checks
from sqlalchemy_brooq.migrations import migrate
from tests.support.catalogs import run_sql
from tests.support.checks import findings_for, single_problem
from tests.support.commands import invoke
from tests.support.rows import insert_jobs


def test_unreachable_server() -> None:
    result = invoke("check", DATABASE_URL="postgresql://shop:S3cret-word@127.0.0.1:1/shop")

    assert result.code == 1
    assert result.out.startswith("problem  database: cannot connect: ")
    assert "-> check that the server is running" in result.out
    assert "S3cret" not in result.out + result.err


def test_missing_or_foreign_table_skips_table_checks(
    empty_database_url: URL,
) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)

    (advice,) = single_problem(engine, "schema").advice
    assert advice.startswith("run `brooq-worker init` and `alembic upgrade head`, or run `brooq-worker migrate`")
    run_sql(engine, "CREATE TABLE job (id int)")
    assert "does not belong to sqlalchemy-brooq" in single_problem(engine, "schema").text
    assert {finding.check for finding in run_checks(engine)} == {"database", "version", "clock", "schema", "wake-up"}


def test_table_in_other_schema(empty_database_url: URL) -> None:
    engine = create_engine(empty_database_url, poolclass=NullPool)
    run_sql(engine, 'CREATE SCHEMA "my Queue"')
    other_engine = engine.execution_options(schema_translate_map={None: "my Queue"})
    migrate(other_engine)
    run_sql(engine, 'DROP INDEX "my Queue".job_ready; ALTER TABLE "my Queue".job RESET (fillfactor)')
    run_sql(engine, 'ALTER TABLE "my Queue".job SET (autovacuum_enabled = off)')
    run_sql(engine, """INSERT INTO "my Queue".job (topic) VALUES ('t')""")

    *others, topic = sorted(
        findings_for(other_engine, topics=frozenset()), key=lambda finding: finding.check == "topics"
    )
    for advice in (finding.advice for finding in others if finding.level is Level.PROBLEM):
        run_sql(engine, *advice)
    cancel = shlex.split(topic.advice[-1].partition(": brooq-worker ")[2])
    assert invoke(*cancel, "--yes", url=empty_database_url).out == "canceled 1 job\n"

    assert findings_for(other_engine, topics=frozenset()) == []


def test_often_requeued_job_is_reported(engine: Engine) -> None:
    (job_id,) = insert_jobs(engine, "processing", requeues="3")
    insert_jobs(engine, "pending", requeues="2")
    insert_jobs(engine, "done", requeues="9")

    finding = single_problem(engine, "requeues")

    assert finding.text.startswith("1 job requeued")
    assert str(job_id) in finding.text
    assert "max_requeues" in " ".join(finding.advice)
