"""Our own environment of alembic's: its commands, run from a checkout."""

from __future__ import annotations

import subprocess
import sys

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq.migrations import (
    migrate,
)
from tests.support.alembic_chains import fill
from tests.support.catalogs import contents, run_sql
from tests.support.commands import environment
from tests.support.processes import ROOT
from tests.support.waiting import WAIT_TIMEOUT


def alembic(*arguments: str, url: str | None = None) -> subprocess.CompletedProcess[str]:
    env = environment({} if url is None else {"DATABASE_URL": url})
    command = [sys.executable, "-W", "error", "-m", "alembic", *arguments]
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False, timeout=WAIT_TIMEOUT)


@pytest.mark.slow
def test_alembic_upgrades_checks_and_downgrades_from_a_checkout(empty_engine: Engine) -> None:
    before = contents(empty_engine)
    url = empty_engine.url.set(drivername="postgres").render_as_string(hide_password=False)

    upgraded = alembic("upgrade", "head", url=url)
    assert upgraded.returncode == 0, upgraded.stderr
    fill(empty_engine)
    run_sql(empty_engine, "CREATE TABLE elsewhere (id int)")
    checked = alembic("check", url=url)
    assert checked.returncode == 0, checked.stderr
    assert "No new upgrade operations detected" in checked.stdout
    assert migrate(empty_engine).managed_elsewhere
    run_sql(empty_engine, "DROP TABLE elsewhere")
    downgraded = alembic("downgrade", "base", url=url)
    assert downgraded.returncode == 0, downgraded.stderr

    run_sql(empty_engine, "DROP TABLE alembic_version")
    assert contents(empty_engine) == before


@pytest.mark.slow
def test_alembic_sees_a_table_that_differs_from_the_model(empty_engine: Engine) -> None:
    url = empty_engine.url.render_as_string(hide_password=False)
    alembic("upgrade", "head", url=url)
    run_sql(empty_engine, "ALTER TABLE job ALTER attempts SET DEFAULT 1")

    checked = alembic("check", url=url)

    assert checked.returncode != 0
    assert "attempts" in checked.stderr + checked.stdout


@pytest.mark.slow
@pytest.mark.parametrize("url", [None, ""])
def test_alembic_says_in_one_line_that_it_needs_a_url(url: str | None) -> None:
    answer = alembic("upgrade", "head", url=url)

    assert answer.returncode != 0
    assert "DATABASE_URL is not set" in answer.stdout + answer.stderr
    assert len((answer.stdout + answer.stderr).strip().splitlines()) == 1


@pytest.mark.slow
def test_alembic_refuses_another_dialect_in_one_line() -> None:
    answer = alembic("upgrade", "head", url="mysql://u:s3cret@h/d")

    assert answer.returncode != 0
    assert "DATABASE_URL is invalid" in answer.stdout + answer.stderr
    assert "s3cret" not in answer.stdout + answer.stderr
    assert len((answer.stdout + answer.stderr).strip().splitlines()) == 1


@pytest.mark.slow
def test_alembic_writes_sql_without_a_database() -> None:
    answer = alembic("upgrade", "head", "--sql")

    assert answer.returncode == 0, answer.stderr
    assert "CREATE TABLE job" in answer.stdout


def test_our_own_environment_names_the_ways_in_when_alembic_is_pointed_at_it(empty_engine: Engine) -> None:
    from alembic import command
    from alembic.config import Config
    from alembic.util import CommandError

    config = Config()
    config.set_main_option("script_location", "sqlalchemy_brooq:migrations")

    with pytest.raises(CommandError, match="version_locations"):
        command.upgrade(config, "head")
