"""``brooq-worker run`` with several queues."""

from __future__ import annotations

import json
import re
import runpy
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.exc import IntegrityError

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.runtime.group import HEALTH_CHECK_INTERVAL
from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
from tests.cli.test_dev import printed_engine
from tests.support.commands import UNREACHABLE_URL, RunningWorker, brooq_worker, http_get, invoke, render_url
from tests.support.doc_pages import blocks
from tests.support.local_postgres import LocalPostgres
from tests.support.pgbouncer import needs_pgbouncer, pgbouncer
from tests.support.processes import ROOT
from tests.support.queues import add_jobs, count_by_state, count_rows
from tests.support.waiting import WAIT_TIMEOUT, eventually

SHOP = """
import asyncio, os, time
import sqlalchemy_brooq as brooq
from sqlalchemy.ext.asyncio import create_async_engine

engine = create_async_engine({url!r})
queue = brooq.Queue(config=brooq.Config(poll_interval="50ms", shutdown_grace="100ms"))

@queue.task(transactional=True)
async def where(session):
    return [os.getpid(), id(asyncio.get_running_loop())]

def nap(claim):
    open(str(claim.id), "w").close()
    while not os.path.exists("woken"):
        time.sleep(0.01)

queue.register("nap", nap)
queue.register("hang", nap, attempt_timeout="100ms", max_execution_timeout="200ms", max_attempts=1)
a, b, missing = (queue.copy(engine.execution_options(schema_translate_map={{None: s}})) for s in ("public", "b", "c"))
b.register("only.b", lambda claim: None)
down = queue.copy(create_async_engine({down!r}))
rejected = queue.copy(create_async_engine(engine.url.set(database="missing")))
both = lambda: [a, b]
empty, mixed, one, other = [], [a, 1], dict(x=a), dict(x=b)
"""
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
ALL_JOBS = "(SELECT * FROM job UNION ALL SELECT * FROM b.job) AS jobs"


@pytest.fixture
def tenant(engine: Engine, tmp_path: Path) -> Engine:
    """Write the application, and return the engine of its second schema."""
    down = UNREACHABLE_URL.replace("postgresql", "postgresql+psycopg")
    (tmp_path / "shop.py").write_text(SHOP.format(url=render_url(engine.url), down=down))
    return create_tenant(engine)


def create_tenant(engine: Engine) -> Engine:
    with engine.begin() as connection:
        connection.execute(text("CREATE SCHEMA b"))
    tenant = engine.execution_options(schema_translate_map={None: "b"})
    migrate(tenant)
    return tenant


def count_done(engine: Engine) -> int:
    return count_rows(engine, f"{ALL_JOBS} WHERE state = 'done'")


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


@pytest.mark.slow
def test_burst_drains_all_queues_in_one_loop(engine: Engine, tenant: Engine, tmp_path: Path) -> None:
    add_jobs(engine, Job("where", {}), Job("nap"))
    add_jobs(tenant, Job("only.b"), *(Job("where", {}) for _ in range(150)))

    result = brooq_worker("run", "shop:both", "--burst", "--topic=where", "--topic=only.b", cwd=tmp_path)

    assert (result.code, count_done(engine), count_loops(engine)) == (0, 152, 1)
    assert len(set(re.findall(r"worker \S+ of (\S+) has stopped", result.err))) == 2


@pytest.mark.slow
def test_startup_warning_names_its_queue(engine: Engine, tenant: Engine, tmp_path: Path) -> None:
    with engine.begin() as connection:
        connection.execute(text("ALTER TABLE b.job ADD COLUMN tenant text NOT NULL"))

    result = brooq_worker("run", "shop:a", "shop:b", "--burst", "--listen", "off", cwd=tmp_path)

    assert re.findall(r"startup check of (\S+): the column tenant", result.err) == ["shop:b"]


@pytest.mark.slow
def test_missing_table_is_fatal(tenant: Engine, tmp_path: Path) -> None:
    result = brooq_worker("run", "shop:a", "shop:missing", cwd=tmp_path)

    assert result.code == 1
    assert "schema 'c'" in result.err


@pytest.mark.slow
def test_shard_that_returns_without_a_table_does_not_stop_the_others(
    engine: Engine, postgres_server: LocalPostgres, tmp_path: Path
) -> None:
    late = create_engine(postgres_server.url(), poolclass=NullPool)
    (tmp_path / "shop.py").write_text(SHOP.format(url=render_url(engine.url), down=render_url(late.url)))
    postgres_server.stop()
    with RunningWorker("shop:a", "shop:down", "--processes=1", cwd=tmp_path) as worker:
        assert http_get(worker.url("/healthz"))[0] == 503
        postgres_server.start()
        eventually(lambda: re.search("the database of shop:down.*SchemaMismatch", worker.err))
        add_jobs(engine, Job("where", {}))
        eventually(lambda: count_by_state(engine) == {"done": 1})
        assert 'brooq_workers{queue="shop:down"} 0.0' in http_get(worker.url("/metrics"))[1]

        migrate(late)
        eventually(lambda: http_get(worker.url("/healthz"))[0] == 200)
        assert json.loads(http_get(worker.url("/healthz"))[1])["processes"][0]["restarts"] == 0
        assert worker.end(timeout=WAIT_TIMEOUT) == 0


@pytest.mark.slow
def test_handlers_that_hang_while_their_shard_is_down_do_not_stop_the_others(
    engine: Engine, postgres_server: LocalPostgres, tmp_path: Path
) -> None:
    shard = create_engine(postgres_server.url(), poolclass=NullPool)
    shop = SHOP.format(url=render_url(engine.url), down=render_url(shard.url))
    (tmp_path / "shop.py").write_text(shop + 'down.register("stuck", nap, attempt_timeout="3s")\n')
    migrate(shard)
    (job_id,) = add_jobs(shard, Job("stuck"))
    with RunningWorker("shop:a", "shop:down", "--workers=1", "--lease=3s", cwd=tmp_path) as worker:
        eventually((tmp_path / str(job_id)).exists)
        postgres_server.kill()
        eventually(lambda: "of shop:down failed" in worker.err)
        eventually(lambda: json.loads(http_get(worker.url("/healthz"))[1])["hung"])
        add_jobs(engine, Job("where", {}, delay=timedelta(seconds=2 * HEALTH_CHECK_INTERVAL)))
        eventually(lambda: count_by_state(engine) == {"done": 1})

        postgres_server.start()
        eventually(lambda: "hung handlers occupy all slots" in worker.err)


@pytest.mark.slow
@needs_pgbouncer
def test_burst_in_several_processes_behind_pgbouncer(tmp_path: Path) -> None:
    with pgbouncer(log_statements=False) as pooled:
        engine, url = create_engine(pooled.direct, poolclass=NullPool), render_url(pooled.url)
        shop = SHOP.replace("{url!r}", "{url!r}, connect_args=dict(prepare_threshold=None)")
        (tmp_path / "shop.py").write_text(shop.format(url=url, down=url))
        migrate(engine)
        for shard in (engine, create_tenant(engine)):
            add_jobs(shard, *(Job("where", {}) for _ in range(30)))

        result = brooq_worker("run", "shop:both", "--burst", "--processes=2", cwd=tmp_path, QUEUE_WAKEUP="poll")

        assert (result.code, count_done(engine)) == (0, 60)


@pytest.mark.slow
def test_dev_with_flask_and_set_schema(public_directory: Path) -> None:
    (public_directory / "shop.py").write_text(FLASK_SHOP)
    command = sys.executable, "-m", "flask", "--app=shop", "brooq", "dev"
    with RunningWorker("shop:both", "--listen=127.0.0.1:0", command=command, cwd=public_directory) as dev:
        engine = printed_engine(dev)
        for schema in ("public", "b"):
            add_jobs(engine.execution_options(schema_translate_map={None: schema}), Job("where", {}))

        eventually(lambda: count_done(engine) == 2)
        assert dev.end(timeout=WAIT_TIMEOUT) == 0


@pytest.mark.slow
def test_second_signal_stops_all_queues(engine: Engine, tenant: Engine, tmp_path: Path) -> None:
    ids = add_jobs(engine, Job("nap")) + add_jobs(tenant, Job("nap"))
    with RunningWorker("shop:both", "--shutdown-grace=10m", cwd=tmp_path) as worker:
        eventually(lambda: all((tmp_path / str(job_id)).exists() for job_id in ids))
        worker.process.terminate()
        eventually(lambda: worker.err.count("is stopping") == 2)
        time.sleep(SIGNAL_REPEAT_WINDOW)  # an earlier signal would count as a repeat

        assert worker.end(signal.SIGINT, timeout=WAIT_TIMEOUT) == 1
        assert "2 handlers did not stop" in worker.err


@pytest.mark.slow
def test_recycling_waits_for_jobs_but_not_for_databases(engine: Engine, tenant: Engine, tmp_path: Path) -> None:
    (nap,) = add_jobs(tenant, Job("nap"))
    with RunningWorker("shop:down", "shop:rejected", "shop:both", "--max-jobs=2", cwd=tmp_path) as worker:
        eventually((tmp_path / str(nap)).exists)
        add_jobs(engine, *(Job("where", {}) for _ in range(3)))
        eventually(lambda: "its process is being replaced" in worker.err)
        assert "is stopping" not in worker.err
        (tmp_path / "woken").touch()

        series = 'brooq_claimed_total{queue="shop:both[0]",topic="where"} 3.0'
        eventually(lambda: count_done(engine) == 4 and series in http_get(worker.url("/metrics"))[1])
        assert (count_loops(engine), worker.end(timeout=WAIT_TIMEOUT)) == (2, 0)


@pytest.mark.slow
def test_hard_limit_and_reload_restart_all_queues(tenant: Engine, tmp_path: Path) -> None:
    add_jobs(tenant, Job("hang"))
    with RunningWorker("shop:both", "--reload", cwd=tmp_path) as worker:
        eventually(lambda: "killing the process" in worker.err and worker.err.count(" serves ") >= 4)
        with (tmp_path / "shop.py").open("a") as file:
            file.write("a.register('added', nap); b.register('added', nap)\n")

        eventually(lambda: worker.err.count(" serves added") >= 2)
        assert worker.end(timeout=WAIT_TIMEOUT) == 0


@pytest.mark.slow
def test_sharded_session_on_two_servers(
    engine: Engine, postgres_server: LocalPostgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    eu, us = engine, create_engine(postgres_server.url(), poolclass=NullPool)
    monkeypatch.setenv("EU_URL", render_url(eu.url))
    monkeypatch.setenv("US_URL", render_url(us.url))
    (tmp_path / "shop.py").write_text(next(iter(blocks(ROOT / "docs/how-to/scaling.md"))).text)
    shop = runpy.run_path(str(tmp_path / "shop.py"))
    shop["engines"].update(eu=eu, us=us)
    for region, shard in shop["engines"].items():
        migrate(shard)
        shop["Base"].metadata.create_all(shard)
        shop["take_order"](region, 1)
    with pytest.raises(IntegrityError):
        shop["take_order"]("us", 1)
    packed = "orders WHERE is_packed"

    postgres_server.stop()
    with RunningWorker("shop:shards", cwd=tmp_path) as worker:
        eventually(lambda: count_rows(eu, packed) == 1)
        status, body = http_get(worker.url("/healthz"))
        queues = json.loads(body)["queues"]
        assert (status, queues["eu"]["healthy"], queues["us"]["healthy"]) == (503, True, False)
        assert not queues["us"]["database"]

        postgres_server.start()
        series = 'brooq_jobs{queue="us",state="pending",topic="pack"}'
        eventually(lambda: count_rows(us, packed) == 1 and series in http_get(worker.url("/metrics"))[1])

        postgres_server.kill()
        shop["take_order"]("eu", 2)
        eventually(lambda: count_rows(eu, packed) == 2)

        postgres_server.start()
        shop["take_order"]("us", 2)
        eventually(lambda: count_rows(us, packed) == 2 and http_get(worker.url("/healthz"))[0] == 200)
        assert worker.end(timeout=WAIT_TIMEOUT) == 0
    assert count_by_state(eu) == count_by_state(us) == {"done": 2}
