"""Metrics of several processes, in the multiprocess mode of Prometheus's client."""

from __future__ import annotations

from pathlib import Path

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from sqlalchemy_brooq.models import Job
from tests.support.commands import RunningWorker, http_get, render_url
from tests.support.queues import count_by_state
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


def test_multiprocess_mode_sums_counters_but_not_samples(
    engine: Engine, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    source = (
        "import os, sqlalchemy as sa, sqlalchemy_brooq as brooq\n"
        "queue = brooq.Queue(sa.create_engine(os.environ['SHOP_URL']), brooq.Config(poll_interval='50ms'))\n"
        "queue.register('t', lambda claim: None)\n"
    )
    url, shared = render_url(engine.url), str(tmp_path_factory.mktemp("shared"))
    directories = [tmp_path / "one", tmp_path / "two"]
    for directory in directories:
        directory.mkdir()
        (directory / "shop.py").write_text(source)
    with Session(engine) as session, session.begin():
        session.add_all([*(Job("t") for _ in range(20)), *(Job("elsewhere") for _ in range(3))])
    in_table = 'brooq_jobs{state="pending",topic="elsewhere"} 3.0'
    totals = {
        in_table,
        "brooq_workers 4.0",
        'brooq_claimed_total{topic="t"} 20.0',
        'brooq_settle_total{outcome="done",topic="t"} 20.0',
    }

    with (
        RunningWorker("shop:queue", cwd=directories[0], SHOP_URL=url, PROMETHEUS_MULTIPROC_DIR=shared) as one,
        RunningWorker("shop:queue", cwd=directories[1], SHOP_URL=url, PROMETHEUS_MULTIPROC_DIR=shared) as two,
    ):
        eventually(lambda: count_by_state(engine) == {"done": 20, "pending": 3})
        for worker in (one, two):
            metrics = worker.url("/metrics")
            eventually(lambda at=metrics: totals <= set(http_get(at)[1].splitlines()))  # type: ignore[misc]
            lines = http_get(metrics)[1].splitlines()
            assert [lines.count(line) for line in totals] == [1] * 4
            assert [line for line in lines if "elsewhere" in line and "pending" in line] == [in_table]
        one.end()
        assert "brooq_workers 2.0" in http_get(two.url("/metrics"))[1]
        two.end()
