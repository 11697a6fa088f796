"""`set_schema` lasts for the whole process, so most of these tests start one."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import URL, Engine, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.support.commands import brooq_worker, invoke, render_url, run_every_feature


def test_all_tables_move_and_those_of_the_application_stay(tmp_path: Path) -> None:
    code = """
import sqlalchemy as sa
import sqlalchemy_brooq as brooq

own = sa.Table("job", sa.MetaData(), sa.Column("title"))
built_earlier = sa.select(brooq.Job.id)
brooq.set_schema("queue")
print({table.schema for table in brooq.metadata.tables.values()}, own.schema, str(built_earlier).split()[-1])
"""
    result = brooq_worker(command=(sys.executable, "-c", code), cwd=tmp_path)

    assert result.out == "{'queue'} None queue.job\n"


@pytest.mark.extended
def test_application_with_own_job_table(tmp_path: Path, empty_database_url: URL) -> None:
    command = (sys.executable, "-m", "tests.models.job_board")

    result = brooq_worker(render_url(empty_database_url), "My Queue-5%", command=command, cwd=tmp_path)

    assert result.code == 0, result.err


@pytest.mark.extended
@pytest.mark.parametrize("name", ["", None, "a\0b", "ä" * 32])
def test_invalid_name_is_rejected(name: Any) -> None:
    with pytest.raises(brooq.ConfigError, match="schema name must"):
        brooq.set_schema(name)


def test_late_call_changes_nothing(session: Session) -> None:
    job_id = brooq.enqueue(session, brooq.Job("mail")).id

    with pytest.raises(brooq.LifecycleError, match="already used"):
        brooq.set_schema("queue")

    assert session.scalars(select(brooq.Job.id)).all() == [job_id]


@pytest.mark.extended
def test_every_feature(tmp_path: Path, empty_engine: Engine) -> None:
    with empty_engine.begin() as connection:
        connection.execute(text('CREATE SCHEMA "My Queue"; CREATE TABLE job (title text)'))
    assert invoke("migrate", "--schema", "My Queue", url=empty_engine.url).code == 0

    run_every_feature(tmp_path, empty_engine.url, "My Queue")
