"""Upgrading a populated database to the newest revision and back, through each migration path."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.cli.database import migrate_command
from sqlalchemy_brooq.db.schema import REVISIONS
from tests.support.catalogs import drift
from tests.support.migration_steps import MigrationPath, called, definition, merged, offline, standalone, stored_rows
from tests.support.rows import insert_jobs


@pytest.mark.parametrize(
    ("path", "start"),
    [
        (standalone, REVISIONS[0]),
        pytest.param(merged, REVISIONS[0], marks=pytest.mark.extended),
        pytest.param(called, REVISIONS[-2], marks=pytest.mark.extended),
        pytest.param(offline, REVISIONS[0], marks=pytest.mark.extended),
        pytest.param(standalone, REVISIONS[-2], marks=pytest.mark.extended),
    ],
)
def test_jobs_survive_upgrade_and_downgrade(
    empty_engine: Engine, tmp_path: Path, path: MigrationPath, start: str
) -> None:
    upgrade, downgrade = path(empty_engine, tmp_path, start)
    for state in brooq.JobState:
        insert_jobs(empty_engine, state)
    rows, before = stored_rows(empty_engine), definition(empty_engine)

    upgrade()
    assert stored_rows(empty_engine) == rows
    with empty_engine.connect() as connection:
        assert drift(connection) == []

    downgrade()
    assert stored_rows(empty_engine) == rows
    assert definition(empty_engine) == before


def test_from_requires_sql() -> None:
    assert "--from requires --sql" in CliRunner().invoke(migrate_command, "--from brooq0001").output
