"""Commands that need a PostgreSQL server of their own, or a second user of the system."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from psycopg import sql
from sqlalchemy import URL, NullPool, create_engine, inspect

from sqlalchemy_brooq.cli.options import load_dotenv
from sqlalchemy_brooq.migrations import migrate
from tests.support.cli_app import insert_job, wait_for_result
from tests.support.commands import (
    RunningWorker,
    free_port,
    invoke,
    render_url,
)
from tests.support.dev_server import DEV, printed_engine
from tests.support.local_postgres import LocalPostgres
from tests.support.processes import IS_ROOT, checkout_environment, python_for_nobody
from tests.support.queues import count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.slow


def test_worker_waits_for_database(shop: Path) -> None:
    with LocalPostgres(durable=False) as server:
        migrate(server.url())
        server.stop()
        with RunningWorker("shop:queue", cwd=shop, SHOP_URL=render_url(server.url())) as worker:
            eventually(lambda: worker.err.count("cannot reach the database, retrying in") > 1)
            server.start()
            engine = create_engine(server.url())
            wait_for_result(engine, insert_job(engine, "email.send"))
            engine.dispose()
            assert worker.end() == 0


def test_dev_serves_the_demo_as_an_ordinary_user(public_directory: Path) -> None:
    command: tuple[str, ...] = DEV
    if IS_ROOT:
        public_directory.chmod(0o777)
        python = python_for_nobody() or pytest.skip("no interpreter that another user can run")
        command = ("setpriv", "--reuid=nobody", "--regid=65534", "--clear-groups", python, *DEV[1:])
    with RunningWorker(cwd=public_directory, command=command, PYTHONPATH=checkout_environment()["PYTHONPATH"]) as dev:
        engine = printed_engine(dev)
        eventually(lambda: count_by_state(engine).get("done", 0) >= 3)
        assert inspect(create_engine(engine.url.set(database="postgres"), poolclass=NullPool)).get_table_names() == []
        assert dev.end(timeout=WAIT_TIMEOUT) == 0


@pytest.mark.usefixtures("clean_environment")
@pytest.mark.skipif(not IS_ROOT, reason="only root can give a file away")
@pytest.mark.parametrize(
    ("place", "mode", "expected"), [("shop", 0o755, "far"), ("shop/jobs", 0o1777, "far"), ("shop/jobs", 0o755, "near")]
)
def test_dotenv_of_another_user_is_only_trusted_beside_the_code(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], place: str, mode: int, expected: str
) -> None:
    (below := tmp_path / "shop" / "jobs").mkdir(parents=True)
    below.chmod(mode)
    (tmp_path / ".env").write_text("SHOP_A=far\n")
    (foreign := tmp_path / place / ".env").write_text("SHOP_A=near\n")
    os.chown(foreign, 65534, 65534)

    load_dotenv(below)

    assert os.environ["SHOP_A"] == expected
    assert (f"ignoring {foreign} because it belongs to another user" in capsys.readouterr().err) is (expected == "far")


@pytest.fixture
def password_server() -> Iterator[URL]:
    """A server that asks for a password over TCP."""
    port = free_port()
    with LocalPostgres(durable=False, listen_addresses="127.0.0.1", port=port) as server:
        url = server.url()
        with psycopg.connect(render_url(url.set(drivername="postgresql")), autocommit=True) as connection:
            rules = connection.execute("SHOW hba_file").fetchone()
            assert rules is not None
            rule = "SELECT 'host all all all scram-sha-256' UNION ALL SELECT 'local all all trust'"
            connection.execute(sql.SQL("COPY ({}) TO {}").format(sql.SQL(rule), sql.Literal(rules[0])))
            connection.execute("CREATE ROLE shop LOGIN PASSWORD 'right'")
            connection.execute("SELECT pg_reload_conf()")
        yield URL.create("postgresql", "shop", "S3cr@t!%", "127.0.0.1", port, "postgres")


def test_authentication_error_hides_password(password_server: URL) -> None:
    result = invoke("migrate", url=password_server)

    assert result.code == 1
    assert 'password authentication failed for user "shop"' in result.error
    assert "S3cr" not in result.err
