"""Metric names and labels, and how queues and processes share metrics."""

from __future__ import annotations

import gc
import sys
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from prometheus_client import REGISTRY, CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.states import OutcomeLabel
from sqlalchemy_brooq.telemetry.metrics import Metrics, Sample, SampleCache, SampleKind
from sqlalchemy_brooq.worker.execution.events import EventReporter
from tests.support.commands import RunningWorker, http_get, render_url
from tests.support.metrics import ages, counted, values
from tests.support.queues import count_by_state
from tests.support.waiting import eventually

#: The contract: name, type and labels of every metric.
CONTRACT = {
    "brooq_jobs": ("gauge", {"topic", "state"}),
    "brooq_ready_oldest_age_seconds": ("gauge", {"topic"}),
    "brooq_schedule_lateness_seconds": ("gauge", {"topic"}),
    "brooq_enqueued": ("counter", {"topic", "created"}),
    "brooq_claimed": ("counter", {"topic"}),
    "brooq_settle": ("counter", {"topic", "outcome"}),
    "brooq_attempt_duration_seconds": ("summary", {"topic"}),
    "brooq_requeued": ("counter", {"topic", "reason"}),
    "brooq_worker_busy": ("gauge", {"topic"}),
    "brooq_workers": ("gauge", set()),
    "brooq_hung_workers": ("counter", {"topic"}),
    "brooq_retention_deleted": ("counter", {"topic"}),
    "brooq_http_requests": ("counter", {"path", "code"}),
}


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


def test_metric_names_types_and_labels(registry: CollectorRegistry) -> None:
    commits = FakeCommits()
    metrics = Metrics(registry)
    metrics.count_enqueued(commits.subscribe)
    commits.commit(created=2)
    metrics.claimed.labels("t").inc(2)
    metrics.settled.labels("t", OutcomeLabel.DONE).inc()
    metrics.durations.labels("t").observe(0.5)
    metrics.requeued.labels("t", "shutdown").inc(1)
    metrics.busy.labels("t").inc(1)
    metrics.workers.inc(4)
    metrics.hung.labels("t").inc()
    metrics.deleted.labels("t").inc(7)
    metrics.requests.labels("/metrics", "200").inc()
    metrics.samples.put(SampleKind.ACTIVE_COUNTS, counted(t={"pending": 1}))
    metrics.samples.put(SampleKind.READY_AGES, ages(t=1.5))
    metrics.samples.put(SampleKind.SCHEDULE_DELAYS, ages(t=2.5))

    found = {
        family.name: (family.type, {label for sample in family.samples for label in sample.labels})
        for family in registry.collect()
    }

    assert found == CONTRACT
    assert all(family.documentation.endswith(".") for family in registry.collect())


def test_commit_is_counted_once_per_registry(registry: CollectorRegistry) -> None:
    commits = FakeCommits()
    for _ in range(2):
        Metrics(registry).count_enqueued(commits.subscribe)

    commits.commit(created=3)

    assert values(registry, "brooq_enqueued_total") == {("t", "true"): 3}


def test_metric_values(registry: CollectorRegistry) -> None:
    metrics = Metrics(registry)
    commits = FakeCommits()
    metrics.count_enqueued(commits.subscribe)
    commits.commit(created=2, existing=1)
    metrics.claimed.labels("t").inc(2)
    metrics.claimed.labels("u").inc(3)
    metrics.settled.labels("t", OutcomeLabel.PRESERVED).inc()
    metrics.settled.labels("t", OutcomeLabel.LOST).inc()
    metrics.requeued.labels("t", "lease_expired").inc(5)
    metrics.durations.labels("t").observe(0.5)
    metrics.durations.labels("t").observe(1.0)
    metrics.busy.labels("t").inc(1)
    metrics.busy.labels("t").inc(1)
    metrics.busy.labels("t").inc(-1)

    assert values(registry, "brooq_enqueued_total") == {("t", "true"): 2, ("t", "false"): 1}
    assert values(registry, "brooq_claimed_total") == {("t",): 2, ("u",): 3}
    assert values(registry, "brooq_settle_total") == {("t", "preserved"): 1, ("t", "lost"): 1}
    assert values(registry, "brooq_requeued_total") == {("t", "lease_expired"): 5}
    assert values(registry, "brooq_attempt_duration_seconds_count") == {("t",): 2}
    assert values(registry, "brooq_attempt_duration_seconds_sum") == {("t",): 1.5}
    assert values(registry, "brooq_worker_busy") == {("t",): 1}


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


def test_special_characters_in_topic_are_escaped(
    registry: CollectorRegistry, make_cache: Callable[[], SampleCache]
) -> None:
    topics = ['a"b', "back\\slash", "line\nbreak", "ünï", "{}", ""]
    make_cache().put(SampleKind.READY_AGES, Sample("db", {(topic,): 1.0 for topic in topics}))

    families = text_string_to_metric_families(generate_latest(registry).decode())

    assert {sample.labels["topic"] for family in families for sample in family.samples} == set(topics)


def test_counters_of_handled_topics_start_at_zero(registry: CollectorRegistry) -> None:
    Metrics(registry).init_topics(["t"])

    outcomes = values(registry, "brooq_settle_total")
    assert outcomes == {("t", label): 0.0 for label in OutcomeLabel if label is not OutcomeLabel.REQUEUED}
    assert values(registry, "brooq_claimed_total") == {("t",): 0.0}
    assert ("t", "lease_expired") in values(registry, "brooq_requeued_total")


@pytest.mark.slow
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
