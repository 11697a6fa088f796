"""``brooq-worker run`` and ``dev`` with several queues in one database."""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path

import pytest
from sqlalchemy import Engine

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
from tests.support.commands import UNREACHABLE_URL, RunningWorker, brooq_worker, http_get, invoke, render_url
from tests.support.dev_server import printed_engine
from tests.support.queues import add_jobs, count_rows
from tests.support.shard_app import ALL_JOBS, SHOP, count_done, create_tenant
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


FLASK_SHOP = """
import flask, flask_sqlalchemy, os
import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.flask import init_app

brooq.set_schema("queue")
app, queue = flask.Flask(__name__), brooq.Queue()
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ.get("DATABASE_URL", "sqlite://")
init_app(queue, app, db := flask_sqlalchemy.SQLAlchemy(app))

@queue.task(transactional=True)
def where(session):
    return flask.current_app.name

def both():
    return [queue.copy(db.engine.execution_options(schema_translate_map={"queue": s})) for s in ("public", "b")]
"""


@pytest.fixture
def tenant(engine: Engine, tmp_path: Path) -> Engine:
    """Write the application, and return the engine of its second schema."""
    down = UNREACHABLE_URL.replace("postgresql", "postgresql+psycopg")
    (tmp_path / "shop.py").write_text(SHOP.format(url=render_url(engine.url), down=down))
    return create_tenant(engine)


def count_loops(engine: Engine) -> int:
    return count_rows(engine, f"(SELECT DISTINCT result FROM {ALL_JOBS} WHERE topic = 'where') AS results")


def test_invalid_targets(tenant: Engine, tmp_path: Path) -> None:
    for command, message in {
        "run shop:empty": "shop:empty must be a Queue",
        "run shop:mixed": "shop:mixed[1] must be a Queue",
        "run shop:one shop:other": "each queue needs its own name",
        "run shop:a --topic only.b": "matches none of the topics",
        "config shop:both": "has 2 queues",
    }.items():
        assert message in invoke(*command.split(), cwd=tmp_path).error


def test_missing_table_is_fatal(tenant: Engine, tmp_path: Path) -> None:
    result = brooq_worker("run", "shop:a", "shop:missing", cwd=tmp_path)

    assert result.code == 1
    assert "schema 'c'" in result.err


def test_dev_with_flask_and_set_schema(public_directory: Path) -> None:
    (public_directory / "shop.py").write_text(FLASK_SHOP)
    command = sys.executable, "-m", "flask", "--app=shop", "brooq", "dev"
    with RunningWorker("shop:both", "--listen=127.0.0.1:0", command=command, cwd=public_directory) as dev:
        engine = printed_engine(dev)
        for schema in ("public", "b"):
            add_jobs(engine.execution_options(schema_translate_map={None: schema}), Job("where", {}))

        eventually(lambda: count_done(engine) == 2)
        assert dev.end(timeout=WAIT_TIMEOUT) == 0


def test_second_signal_stops_all_queues(engine: Engine, tenant: Engine, tmp_path: Path) -> None:
    ids = add_jobs(engine, Job("nap")) + add_jobs(tenant, Job("nap"))
    with RunningWorker("shop:both", "--shutdown-grace=10m", cwd=tmp_path) as worker:
        eventually(lambda: all((tmp_path / str(job_id)).exists() for job_id in ids))
        worker.process.terminate()
        eventually(lambda: worker.err.count("is stopping") == 2)
        time.sleep(SIGNAL_REPEAT_WINDOW)  # an earlier signal would count as a repeat

        assert worker.end(signal.SIGINT, timeout=WAIT_TIMEOUT) == 1
        assert "2 handlers did not stop" in worker.err


def test_retiring_waits_for_jobs_but_not_for_databases(engine: Engine, tenant: Engine, tmp_path: Path) -> None:
    (nap,) = add_jobs(tenant, Job("nap"))
    with RunningWorker("shop:down", "shop:rejected", "shop:both", "--max-jobs=2", cwd=tmp_path) as worker:
        eventually((tmp_path / str(nap)).exists)
        add_jobs(engine, *(Job("where", {}) for _ in range(3)))
        eventually(lambda: worker.err.count("its process retires") >= 2)
        assert "is stopping" not in worker.err
        (tmp_path / "woken").touch()

        series = 'brooq_claimed_total{queue="shop:both[0]",topic="where"} 3.0'
        eventually(lambda: count_done(engine) == 4 and series in http_get(worker.url("/metrics"))[1])
        assert (count_loops(engine), worker.end(timeout=WAIT_TIMEOUT)) == (2, 0)


def test_hard_limit_and_reload_restart_all_queues(tenant: Engine, tmp_path: Path) -> None:
    add_jobs(tenant, Job("hang"))
    with RunningWorker("shop:both", "--reload", cwd=tmp_path) as worker:
        eventually(lambda: "its process retires" in worker.err and worker.err.count(" serves ") >= 4)
        with (tmp_path / "shop.py").open("a") as file:
            file.write("a.register('added', nap); b.register('added', nap)\n")

        eventually(lambda: worker.err.count(" serves added") >= 2)
        assert worker.end(timeout=WAIT_TIMEOUT) == 0
