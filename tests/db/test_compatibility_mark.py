"""This version works on the table of a later one if the table's comment says that they are compatible."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.alembic_chains import customer_metadata, merged_chain
from tests.support.alembic_projects import NEWEST, NEXT
from tests.support.catalogs import run_sql
from tests.support.commands import invoke
from tests.support.queues import count_by_state
from tests.support.waiting import eventually


def apply_later_revision(engine: Engine, mark: str = f"brooq0099 (compatible with {NEWEST})") -> None:
    run_sql(engine, "ALTER TABLE job ADD note text, ADD weight int NOT NULL DEFAULT 1, SET (fillfactor = 80)")
    run_sql(engine, "ALTER INDEX job_terminal RENAME TO job_finished")
    run_sql(engine, "CREATE TABLE brooq_later (job_id uuid REFERENCES job)")
    run_sql(engine, f"COMMENT ON TABLE job IS 'sqlalchemy-brooq: {mark}'")


@pytest.mark.parametrize("revision", [pytest.param(NEWEST, marks=pytest.mark.extended), "brooq0099"])
def test_worker_runs_jobs(engine: Engine, revision: str) -> None:
    apply_later_revision(engine, f"{revision} (compatible with brooq0001)")
    queue = brooq.Queue(engine)
    queue.register("mail", lambda claim: None)

    with queue:
        queue.enqueue(brooq.Job("mail"))
        eventually(lambda: count_by_state(engine) == {"done": 1})


@pytest.mark.parametrize(
    "suffix",
    [
        pytest.param("", marks=pytest.mark.extended),
        f" (compatible with {NEXT})",
        pytest.param(" (compatible with all)", marks=pytest.mark.extended),
    ],
)
def test_worker_outside_range_does_not_start(engine: Engine, suffix: str) -> None:
    apply_later_revision(engine, f"brooq0099{suffix}")

    with pytest.raises(brooq.SchemaMismatch, match=r"brooq0099.*install the newer"):
        brooq.Queue(engine).start()


@pytest.mark.extended
def test_commands_accept_table(engine: Engine) -> None:
    apply_later_revision(engine)

    assert invoke("jobs", url=engine.url).code == 0
    report = invoke("check", url=engine.url).out
    assert f"brooq0099, which is compatible with {NEWEST}" in report
    assert "job_terminal" not in report
    assert "fillfactor" not in report


@pytest.mark.extended
def test_migrate_leaves_table_unchanged(empty_engine: Engine) -> None:
    brooq.migrations.migrate(empty_engine)
    apply_later_revision(empty_engine)
    run_sql(empty_engine, "UPDATE brooq_alembic_version SET version_num = 'brooq0099'")

    result = brooq.migrations.migrate(empty_engine)

    assert result.before == result.after == "brooq0099"
    for to in (NEWEST, "base"):
        with pytest.raises(brooq.SchemaMismatch, match="install the newer"):
            brooq.migrations.migrate(empty_engine, to=to)
    with pytest.raises(brooq.SchemaMismatch, match="brooq0099"):
        brooq.migrations.stamp(empty_engine)


@pytest.mark.extended
def test_autogenerate_proposes_nothing(tmp_path: Path, empty_engine: Engine, protection: dict[str, Any]) -> None:
    chain = merged_chain(tmp_path / "chain", empty_engine, [brooq.metadata, customer_metadata()], protection)
    apply_later_revision(empty_engine)

    chain.check()
