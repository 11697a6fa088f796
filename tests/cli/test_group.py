"""``brooq-worker run`` with shards on several servers, and behind PgBouncer."""

from __future__ import annotations

import json
import runpy
from datetime import timedelta
from pathlib import Path

import pytest
from sqlalchemy import Engine, NullPool, create_engine
from sqlalchemy.exc import IntegrityError

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.migrations import migrate
from sqlalchemy_brooq.runtime.group import HEALTH_CHECK_INTERVAL
from tests.support.commands import RunningWorker, brooq_worker, http_get, render_url
from tests.support.local_postgres import LocalPostgres
from tests.support.pgbouncer import needs_pgbouncer, pgbouncer
from tests.support.processes import ROOT
from tests.support.queues import add_jobs, count_by_state, count_rows
from tests.support.shard_app import SHOP, count_done, create_tenant
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.slow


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


def test_sharded_session_on_two_servers(
    engine: Engine, postgres_server: LocalPostgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    eu, us = engine, create_engine(postgres_server.url(), poolclass=NullPool)
    monkeypatch.setenv("EU_URL", render_url(eu.url))
    monkeypatch.setenv("US_URL", render_url(us.url))
    (tmp_path / "shop.py").write_text((ROOT / "docs/examples/shards.py").read_text())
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
