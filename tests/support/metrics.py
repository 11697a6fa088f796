"""An isolated Prometheus registry, and factories for samples."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest
from prometheus_client import CollectorRegistry

from sqlalchemy_brooq.telemetry.metrics import GaugeCollector, Sample, SampleCache
from tests.support.clocks import Clock


@pytest.fixture
def registry() -> CollectorRegistry:
    return CollectorRegistry()


def values(registry: CollectorRegistry, name: str) -> dict[tuple[str, ...], float]:
    """Return the series of *name* by their label values."""
    samples = [sample for family in registry.collect() for sample in family.samples if sample.name == name]
    return {tuple(sample.labels.values()): sample.value for sample in samples}


@pytest.fixture
def make_cache(registry: CollectorRegistry, clock: Clock) -> Callable[[], SampleCache]:
    """A factory for sample caches that *registry* exposes until the test ends."""
    collector = GaugeCollector(registry)
    caches: list[SampleCache] = []

    def make() -> SampleCache:
        caches.append(SampleCache(clock))
        collector.add(caches[-1])
        return caches[-1]

    return make


def counted(table: str = "db", **topics: Mapping[str, int]) -> Sample:
    return Sample(table, {(topic, state): n for topic, states in topics.items() for state, n in states.items()})


def ages(table: str = "db", **topics: float) -> Sample:
    return Sample(table, {(topic,): age for topic, age in topics.items()})
