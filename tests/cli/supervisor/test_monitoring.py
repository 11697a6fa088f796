"""How the supervisor combines the metrics of its workers."""

from __future__ import annotations

import json
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Enum, Gauge, Histogram, Summary, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from sqlalchemy_brooq.cli.supervisor.monitoring import MetricsAggregator, serialize_metrics


def worker_metrics(sold: int = 0, busy: int = 0, heat: float = 0.0) -> Any:
    """Return metrics as a worker would send them."""
    registry = CollectorRegistry()
    Counter("sold", "Items sold.", ["what"], registry=registry).labels("tea").inc(sold)
    Gauge("brooq_busy", "A library gauge.", registry=registry).set(busy)
    Gauge("heat", "An application gauge.", registry=registry).set(heat)
    waits = Histogram("waits", "A histogram.", buckets=(1, 5), registry=registry)
    took = Summary("took", "A summary.", registry=registry)
    for _ in range(sold):
        waits.observe(2)
        took.observe(2)
    Enum("mood", "An application enum.", states=["good", "bad"], registry=registry)
    return json.loads(json.dumps(serialize_metrics(registry.collect())))


def scrape(aggregator: MetricsAggregator) -> dict[str, float]:
    """Return the samples, parsed from the exposition format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(aggregator)
    return {
        sample.name + "".join(f" {label}={value}" for label, value in sorted(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(generate_latest(registry).decode())
        for sample in family.samples
    }


def test_counters_are_summed() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(sold=2))
    aggregator.update(102, 1, worker_metrics(sold=3))

    samples = scrape(aggregator)

    assert samples["sold_total what=tea"] == samples["took_count"] == samples["waits_count"] == 5
    assert samples["took_sum"] == samples["waits_sum"] == 10
    assert [samples[f"waits_bucket le={le}"] for le in ("1.0", "5.0", "+Inf")] == [0, 5, 5]


def test_update_replaces_previous_values() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(sold=2))
    aggregator.update(101, 0, worker_metrics(sold=3))

    assert scrape(aggregator)["sold_total what=tea"] == 3


def test_exited_worker_keeps_counters_and_drops_gauges() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(sold=2, busy=1, heat=20.0))
    aggregator.mark_exited(101)
    aggregator.update(102, 0, worker_metrics(sold=1, busy=2, heat=30.0))

    samples = scrape(aggregator)

    assert (samples["sold_total what=tea"], samples["took_count"], samples["waits_bucket le=5.0"]) == (3, 3, 3)
    assert (samples["brooq_busy"], samples["heat brooq_process=0"]) == (2, 30.0)
    aggregator.mark_exited(102)
    assert scrape(aggregator)["sold_total what=tea"] == 3
    assert "brooq_busy" not in scrape(aggregator)


def test_application_gauges_are_labeled_by_process() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(heat=20.0))
    aggregator.update(102, 1, worker_metrics(heat=30.0))

    samples = scrape(aggregator)

    assert (samples["heat brooq_process=0"], samples["heat brooq_process=1"]) == (20.0, 30.0)
    assert samples["mood brooq_process=1 mood=good"] == 1


def test_application_gauges_come_from_the_newer_process() -> None:
    aggregator = MetricsAggregator(labeled=False)
    aggregator.update(101, 0, worker_metrics())
    aggregator.update(102, 0, worker_metrics(busy=2, heat=30.0))
    aggregator.update(101, 0, worker_metrics(busy=1, heat=20.0))

    samples = scrape(aggregator)

    assert (samples["heat"], samples["brooq_busy"]) == (30.0, 3)


def test_created_timestamps_are_dropped() -> None:
    aggregator = MetricsAggregator()
    aggregator.update(101, 0, worker_metrics(sold=2))
    aggregator.update(102, 1, worker_metrics(sold=2))

    assert not [name for name in scrape(aggregator) if "_created" in name]


def test_exited_worker_without_metrics() -> None:
    aggregator = MetricsAggregator()
    aggregator.mark_exited(101)

    assert scrape(aggregator) == {}
