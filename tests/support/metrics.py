"""A registry of a test's own: what it shows, and samples to show."""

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
def watching(registry: CollectorRegistry, clock: Clock) -> Callable[[], SampleCache]:
    """Make watches whose samples *registry* shows; they live as long as the test."""
    board = GaugeCollector(registry)
    kept: list[SampleCache] = []

    def watch() -> SampleCache:
        kept.append(SampleCache(clock))
        board.add(kept[-1])
        return kept[-1]

    return watch


def counted(table: str = "db", **topics: Mapping[str, int]) -> Sample:
    return Sample(table, {(topic, state): n for topic, states in topics.items() for state, n in states.items()})


def ages(table: str = "db", **topics: float) -> Sample:
    return Sample(table, {(topic,): age for topic, age in topics.items()})
