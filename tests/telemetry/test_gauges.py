"""How samples of the whole table are exposed as gauges."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.telemetry.metrics import MAX_SAMPLE_AGE, GaugeCollector, Metrics, SampleCache, SampleKind
from tests.support.clocks import Clock
from tests.support.metrics import ages, counted, values


def test_drained_topic_reports_zero(registry: CollectorRegistry, make_cache: Callable[[], SampleCache]) -> None:
    cache = make_cache()
    cache.put(SampleKind.READY_AGES, ages(m1=3.2))
    cache.put(SampleKind.ACTIVE_COUNTS, counted(m1={"pending": 3}))
    cache.put(SampleKind.TERMINAL_COUNTS, counted())
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("m1",): 3.2}
    assert values(registry, "brooq_jobs")["m1", "pending"] == 3

    cache.put(SampleKind.READY_AGES, ages())
    cache.put(SampleKind.ACTIVE_COUNTS, counted())

    assert values(registry, "brooq_ready_oldest_age_seconds") == {("m1",): 0}
    assert values(registry, "brooq_jobs") == {("m1", state.value): 0 for state in JobState}

    cache.put(SampleKind.TERMINAL_COUNTS, counted(m1={"done": 3}))

    assert values(registry, "brooq_jobs") == {("m1", state.value): 3 * (state == "done") for state in JobState}
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("m1",): 0}


def test_topic_without_rows_disappears(registry: CollectorRegistry, make_cache: Callable[[], SampleCache]) -> None:
    cache = make_cache()
    cache.put(SampleKind.READY_AGES, ages(gone=1, here=2))
    cache.put(SampleKind.ACTIVE_COUNTS, counted(gone={"failed": 1}, here={"pending": 1}))
    cache.put(SampleKind.TERMINAL_COUNTS, counted(gone={"dead": 1}))

    cache.put(SampleKind.READY_AGES, ages(here=2))
    cache.put(SampleKind.ACTIVE_COUNTS, counted(here={"pending": 1}))
    cache.put(SampleKind.TERMINAL_COUNTS, counted())

    assert {topic for topic, _ in values(registry, "brooq_jobs")} == {"here"}
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("here",): 2}


def test_unsampled_series_are_omitted(registry: CollectorRegistry, make_cache: Callable[[], SampleCache]) -> None:
    make_cache().put(SampleKind.ACTIVE_COUNTS, counted(t={"pending": 1}))

    assert values(registry, "brooq_jobs") == {("t", "pending"): 1, ("t", "processing"): 0, ("t", "failed"): 0}
    assert values(registry, "brooq_ready_oldest_age_seconds") == {}


def test_stale_sample_is_omitted(
    registry: CollectorRegistry, make_cache: Callable[[], SampleCache], clock: Clock
) -> None:
    cache = make_cache()
    cache.put(SampleKind.READY_AGES, ages(t=7))
    clock.now += MAX_SAMPLE_AGE - 1
    cache.put(SampleKind.ACTIVE_COUNTS, counted(t={"pending": 1}))
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("t",): 7}

    clock.now += 1

    assert values(registry, "brooq_ready_oldest_age_seconds") == {}
    assert values(registry, "brooq_jobs")["t", "pending"] == 1


def test_cleared_cache_reports_nothing(registry: CollectorRegistry, make_cache: Callable[[], SampleCache]) -> None:
    cache = make_cache()
    cache.put(SampleKind.READY_AGES, ages(t=7))

    cache.clear()

    assert values(registry, "brooq_ready_oldest_age_seconds") == {}


def test_queues_on_different_databases_are_combined(
    registry: CollectorRegistry, make_cache: Callable[[], SampleCache]
) -> None:
    one, other = make_cache(), make_cache()
    one.put(SampleKind.ACTIVE_COUNTS, counted("db1", shared={"pending": 1}, mine={"failed": 2}))
    other.put(SampleKind.ACTIVE_COUNTS, counted("db2", shared={"pending": 4}, yours={"processing": 5}))
    one.put(SampleKind.READY_AGES, ages("db1", shared=7, mine=1))
    other.put(SampleKind.READY_AGES, ages("db2", shared=3))

    jobs = values(registry, "brooq_jobs")

    assert (jobs["shared", "pending"], jobs["mine", "failed"], jobs["yours", "processing"]) == (5, 2, 5)
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("shared",): 7, ("mine",): 1, ("yours",): 0}


def test_queues_on_same_database_are_counted_once(
    registry: CollectorRegistry, make_cache: Callable[[], SampleCache], clock: Clock
) -> None:
    one, other = make_cache(), make_cache()
    one.put(SampleKind.ACTIVE_COUNTS, counted(t={"pending": 9}, drained={"pending": 1}))
    clock.now += 1
    other.put(SampleKind.ACTIVE_COUNTS, counted(t={"pending": 8}))

    jobs = values(registry, "brooq_jobs")

    assert jobs["t", "pending"] == 8
    assert jobs["drained", "pending"] == 0


def test_scrape_notifies_every_sampler(registry: CollectorRegistry) -> None:
    seen: list[str] = []
    one = Metrics(registry)
    one.samples.on_scrape = lambda: seen.append("one")
    other = Metrics(registry)
    other.samples.on_scrape = lambda: seen.append("other")

    generate_latest(registry)

    assert sorted(seen) == ["one", "other"]


def test_auto_describe_is_not_a_scrape() -> None:
    collector, cache = GaugeCollector(CollectorRegistry()), SampleCache()
    collector.add(cache)
    cache.on_scrape = lambda: pytest.fail("registering looked at the gauges")

    CollectorRegistry(auto_describe=True).register(collector)
