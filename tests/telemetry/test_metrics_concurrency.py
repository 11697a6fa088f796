"""Metrics with several threads or processes, and after garbage collection."""

from __future__ import annotations

import gc
import sys
import threading
import weakref
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.telemetry.metrics import Metrics, SampleKind
from sqlalchemy_brooq.worker.execution.events import EventReporter
from tests.support.commands import RunningWorker, http_get, render_url
from tests.support.metrics import ages, values
from tests.support.queues import count_by_state
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


def test_concurrent_creation_registers_metrics_once(registry: CollectorRegistry) -> None:
    barrier = threading.Barrier(8)
    built: list[Metrics] = []

    def build() -> None:
        barrier.wait()
        built.append(Metrics(registry))
        built[-1].claimed.labels("t").inc(1)

    threads = [threading.Thread(target=build) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(built) == 8
    assert values(registry, "brooq_claimed_total") == {("t",): 8}


def test_unreferenced_registry_is_collected() -> None:
    registry = CollectorRegistry()
    metrics = Metrics(registry)
    metrics.claimed.labels("t").inc(1)
    reference = weakref.ref(registry)

    del registry, metrics
    gc.collect()

    assert reference() is None


def test_samples_of_collected_queue_disappear(registry: CollectorRegistry) -> None:
    metrics = Metrics(registry)
    metrics.samples.put(SampleKind.READY_AGES, ages(t=3))
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("t",): 3}

    del metrics
    gc.collect()

    assert values(registry, "brooq_ready_oldest_age_seconds") == {}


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


def test_busy_gauge_is_never_negative(monkeypatch: pytest.MonkeyPatch) -> None:
    metrics = Metrics(CollectorRegistry())
    reporter, claim = EventReporter(metrics), cast("Claim", SimpleNamespace(topic="t"))
    lowest, now = 0, 0

    def busy(change: int) -> None:
        nonlocal lowest, now
        now += change
        lowest = min(lowest, now)

    def work() -> None:
        for _ in range(20_000):
            reporter.handler_started(claim)
            reporter.handler_finished(claim, 0.0)

    monkeypatch.setattr(metrics.busy.labels("t"), "inc", busy)
    worker = threading.Thread(target=work)
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        worker.start()
        while worker.is_alive():
            reporter.flush()
    finally:
        sys.setswitchinterval(interval)
        worker.join()
    reporter.flush()

    assert (lowest, now) == (0, 0)
