"""A worker reads a rotated password from its file, and exits if its login stays rejected."""

from __future__ import annotations

from pathlib import Path

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.migrations import migrate
from tests.support.commands import RunningWorker, render_url
from tests.support.local_postgres import LocalPostgres
from tests.support.queues import add_jobs, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.slow


APPLICATION = """
import sqlalchemy_brooq as brooq

queue = brooq.Queue()

@queue.task(transactional=True)
{prefix}def post(session): ...
"""


def execute(engine: Engine, sql: str) -> None:
    with engine.begin() as connection:
        connection.execute(text(sql))


@pytest.fixture
def admin_engine(postgres_server: LocalPostgres) -> Engine:
    """A superuser's engine for a server on which the role ``shop`` needs the password ``old``."""
    engine = create_engine(postgres_server.url(), poolclass=NullPool)
    migrate(engine)
    execute(engine, "CREATE ROLE shop SUPERUSER LOGIN PASSWORD 'old'")
    with engine.connect() as connection:
        rules = Path(connection.execute(text("SHOW hba_file")).scalar_one())
    rules.write_text(f"local all shop scram-sha-256\n{rules.read_text()}")
    execute(engine, "SELECT pg_reload_conf()")
    return engine


def shop_url(url: URL, password: str) -> str:
    return render_url(url.set(username="shop", password=password))


def rotate_password(engine: Engine) -> None:
    execute(engine, "ALTER ROLE shop PASSWORD 'new'")
    execute(engine, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'")


@pytest.mark.parametrize("prefix", ["", "async "], ids=["sync", "async"])
def test_rotated_password_is_read_from_its_file(tmp_path: Path, admin_engine: Engine, prefix: str) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION.format(prefix=prefix))
    secret = tmp_path / "url"
    secret.write_text(shop_url(admin_engine.url, "old"))

    with RunningWorker("shop:queue", cwd=tmp_path, DATABASE_URL_FILE=str(secret)) as worker:
        worker.announcement()
        secret.write_text("")
        rotate_password(admin_engine)
        eventually(lambda: "password authentication failed" in worker.err)
        secret.write_text(shop_url(admin_engine.url, "new"))
        add_jobs(admin_engine, Job("post"))

        eventually(lambda: count_by_state(admin_engine) == {"done": 1})
        assert worker.end() == 0


@pytest.mark.parametrize("options", [[], ["--processes=2"]], ids=["standalone", "supervised"])
def test_worker_exits_if_its_login_stays_rejected(tmp_path: Path, admin_engine: Engine, options: list[str]) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION.format(prefix=""))
    url = shop_url(admin_engine.url, "old")

    with RunningWorker("shop:queue", "--lease=3s", *options, cwd=tmp_path, DATABASE_URL=url) as worker:
        worker.announcement()
        rotate_password(admin_engine)

        assert worker.process.wait(WAIT_TIMEOUT) == 1
        assert "Error: the database has rejected the login of worker " in worker.err
