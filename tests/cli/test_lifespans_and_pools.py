"""``brooq-worker run`` with lifespans and pools."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
from tests.support.cli_pool_app import notes, write_pool_app
from tests.support.commands import RunningWorker, brooq_worker, free_port, http_get, invoke, render_url
from tests.support.queues import add_jobs
from tests.support.shard_app import create_tenant
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


@pytest.fixture
def url(engine: Engine, tmp_path: Path) -> str:
    write_pool_app(tmp_path)
    return render_url(engine.url)


def test_invalid_selection(url: str, tmp_path: Path) -> None:
    for arguments, message in {
        "--pool=mail --pool=mial": "--pool 'mial' is none of the pools: default, mail, slow",
        "--pool=mail --topic=report.*": "leave no topic to serve: --pool selects mail.bulk, mail.send",
        "--pool=slow --exclude-topic=stuck": "--pool and --exclude-topic leave no topic",
        "--topic=mail.sned": "none of the topics (303 topics), did you mean mail.send?",
    }.items():
        result = invoke("run", "shop:queue", *arguments.split(), cwd=tmp_path, DATABASE_URL=url)
        assert (result.code, message in result.error) == (2, True), result


@pytest.mark.parametrize("pool", ["", "a,b", None])
def test_invalid_pool_name(pool: str) -> None:
    with pytest.raises(brooq.ConfigError, match="pool: must be"):
        brooq.HandlerOptions(pool=pool)


def test_failure_on_entry(url: str, tmp_path: Path) -> None:
    result = brooq_worker(
        "run", "shop:queue", "--processes=2", cwd=tmp_path, traceback=True, DATABASE_URL=url, TROUBLE="raise"
    )

    assert (result.code, result.out, notes(tmp_path)) == (1, "", [["open", "close"]])
    assert result.err.endswith("Error: lifespan shop.trouble failed to start: ConnectionError: no route\n")


def test_signal_during_a_slow_entry(url: str, tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with RunningWorker("shop:queue", "--listen", address, cwd=tmp_path, DATABASE_URL=url, TROUBLE="entry") as worker:
        eventually(lambda: notes(tmp_path))
        eventually(lambda: "waiting for lifespan shop.trouble" in http_get(f"http://{address}/healthz")[1])

        assert worker.end(timeout=25) == 0  # less than the grace period
        assert (worker.out, notes(tmp_path)) == ("", [["open", "close"]])


def test_second_signal_ends_a_stuck_handler_and_a_hanging_exit(engine: Engine, url: str, tmp_path: Path) -> None:
    create_tenant(engine)
    add_jobs(engine, Job("stuck"))
    with RunningWorker("shop:shards", "--shutdown-grace=10m", cwd=tmp_path, DATABASE_URL=url, TROUBLE="exit") as worker:
        eventually(lambda: notes(tmp_path) == [["open", "region", "stuck"]])
        worker.announcement()
        worker.process.terminate()
        eventually(lambda: "is stopping" in worker.err)
        time.sleep(SIGNAL_REPEAT_WINDOW)  # an earlier signal would count as a repeat

        assert worker.end(signal.SIGINT, timeout=WAIT_TIMEOUT) == 1
        assert notes(tmp_path) == [["open", "region", "stuck", "hanging", "close"]]
        assert ": [eu] stuck " in worker.err
        assert "lifespan shop.trouble has not finished" in worker.err
