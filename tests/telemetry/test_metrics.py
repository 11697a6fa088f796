"""How metrics are counted and collected, and how queues share them."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from prometheus_client import REGISTRY, CollectorRegistry
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.states import OutcomeLabel
from sqlalchemy_brooq.telemetry.metrics import Metrics, Sample, SampleKind
from tests.support.commands import RunningWorker, brooq_worker, http_get, render_url
from tests.support.metrics import values
from tests.support.queues import count_by_state
from tests.support.waiting import eventually


class FakeCommits:
    """A fake source of commit notifications."""

    def __init__(self) -> None:
        self.callbacks: list[Callable[..., object]] = []

    def subscribe(self, callback: Callable[..., object]) -> Callable[[], None]:
        self.callbacks.append(callback)
        return lambda: self.callbacks.remove(callback)

    def commit(self, **counts: int) -> None:
        changes = SimpleNamespace(counts={("t", name == "created"): count for name, count in counts.items()})
        for callback in self.callbacks:
            callback(changes, None)


def test_commit_is_counted_once_per_registry(registry: CollectorRegistry) -> None:
    commits = FakeCommits()
    for _ in range(2):
        Metrics(registry).count_enqueued(commits.subscribe)

    commits.commit(created=3, existing=1)

    assert values(registry, "brooq_enqueued_total") == {("t", "true"): 3, ("t", "false"): 1}


def test_queues_on_same_registry_share_metrics(registry: CollectorRegistry) -> None:
    one, other = Metrics(registry), Metrics(registry)

    one.claimed.labels("t").inc(1)
    other.claimed.labels("t").inc(2)
    one.workers.inc(4)
    other.workers.inc(3)
    one.workers.inc(-4)

    assert values(registry, "brooq_claimed_total") == {("t",): 3}
    assert values(registry, "brooq_workers") == {(): 3}


def test_queues_on_different_registries_are_independent(registry: CollectorRegistry) -> None:
    elsewhere = CollectorRegistry()
    Metrics(registry).claimed.labels("t").inc(1)
    Metrics(elsewhere).claimed.labels("t").inc(2)

    assert values(registry, "brooq_claimed_total") == {("t",): 1}
    assert values(elsewhere, "brooq_claimed_total") == {("t",): 2}


def test_global_registry_is_default() -> None:
    assert Metrics().registry is REGISTRY
    assert Metrics().registry is REGISTRY


def test_counters_of_handled_topics_start_at_zero(registry: CollectorRegistry) -> None:
    Metrics(registry).init_topics(["t"])

    outcomes = values(registry, "brooq_settle_total")
    assert outcomes == {("t", label): 0.0 for label in OutcomeLabel if label is not OutcomeLabel.REQUEUED}
    assert values(registry, "brooq_claimed_total") == {("t",): 0.0}
    assert ("t", "lease_expired") in values(registry, "brooq_requeued_total")


def test_local_and_sampled_metrics_are_collected_separately() -> None:
    metrics = Metrics(CollectorRegistry())
    metrics.samples.put(SampleKind.READY_AGES, Sample("db", {("t",): 2.5}))
    metrics.claimed.labels("t").inc(3)
    scrapes: list[None] = []
    metrics.samples.on_scrape = lambda: scrapes.append(None)

    counted = {family.name for family in metrics.collect_local()}
    sampled = {family.name for family in metrics.collect_sampled()}

    assert "brooq_claimed" in counted
    assert sampled == {"brooq_jobs", "brooq_schedule_lateness_seconds", "brooq_ready_oldest_age_seconds"}
    assert not counted & sampled
    assert len(scrapes) == 1
    assert metrics.registry.get_sample_value("brooq_ready_oldest_age_seconds", {"topic": "t"}) == 2.5


def test_prometheus_client_is_imported_on_first_use(tmp_path: Path) -> None:
    code = "import sys, sqlalchemy_brooq.cli.run; sqlalchemy_brooq.Queue(); print('prometheus_client' in sys.modules)"

    assert brooq_worker(command=(sys.executable, "-c", code), cwd=tmp_path).out == "False\n"


@pytest.mark.extended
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
        RunningWorker(
            "shop:queue", "--processes=0", cwd=directories[0], SHOP_URL=url, PROMETHEUS_MULTIPROC_DIR=shared
        ) as one,
        RunningWorker(
            "shop:queue", "--processes=0", cwd=directories[1], SHOP_URL=url, PROMETHEUS_MULTIPROC_DIR=shared
        ) as two,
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
