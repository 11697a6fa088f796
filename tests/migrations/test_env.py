"""The development environment in ``alembic/``."""

from __future__ import annotations

import pytest
from alembic.util import CommandError
from sqlalchemy import Engine

from sqlalchemy_brooq.migrations import migrate
from tests.support.alembic_chains import add_jobs
from tests.support.alembic_projects import run_alembic
from tests.support.catalogs import list_objects, run_sql
from tests.support.processes import ROOT

pytestmark = pytest.mark.extended


def test_upgrade_check_and_downgrade(empty_engine: Engine) -> None:
    before = list_objects(empty_engine)
    url = empty_engine.url.set(drivername="postgres").render_as_string(hide_password=False)

    run_alembic("upgrade head", ROOT, url)
    add_jobs(empty_engine)
    run_sql(empty_engine, "CREATE TABLE unrelated (id int)")
    assert "No new upgrade operations detected" in run_alembic("check", ROOT, url)
    assert migrate(empty_engine).managed_elsewhere
    run_alembic("downgrade base", ROOT, url)

    run_sql(empty_engine, "DROP TABLE unrelated, alembic_version")
    assert list_objects(empty_engine) == before


def test_other_dialect_is_rejected_without_leaking_password() -> None:
    with pytest.raises(CommandError, match=r"^DATABASE_URL is invalid.*$") as raised:
        run_alembic("upgrade head", ROOT, "mysql://u:s3cret@h/d")

    assert "s3cret" not in str(raised.value)
