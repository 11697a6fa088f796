"""What the gauges about the whole table show of what the sampler found."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.telemetry.metrics import MAX_SAMPLE_AGE, GaugeCollector, Metrics, SampleCache, SampleKind
from tests.support.clocks import Clock
from tests.support.metrics import ages, counted, values


def test_a_topic_that_was_drained_shows_0(registry: CollectorRegistry, watching: Callable[[], SampleCache]) -> None:
    watch = watching()
    watch.put(SampleKind.READY_AGES, ages(m1=3.2))
    watch.put(SampleKind.ACTIVE_COUNTS, counted(m1={"pending": 3}))
    watch.put(SampleKind.TERMINAL_COUNTS, counted())
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("m1",): 3.2}
    assert values(registry, "brooq_jobs")["m1", "pending"] == 3

    watch.put(SampleKind.READY_AGES, ages())
    watch.put(SampleKind.ACTIVE_COUNTS, counted())

    assert values(registry, "brooq_ready_oldest_age_seconds") == {("m1",): 0}
    assert values(registry, "brooq_jobs") == {("m1", state.value): 0 for state in JobState}

    watch.put(SampleKind.TERMINAL_COUNTS, counted(m1={"done": 3}))

    assert values(registry, "brooq_jobs") == {("m1", state.value): 3 * (state == "done") for state in JobState}
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("m1",): 0}


def test_a_topic_without_rows_disappears(registry: CollectorRegistry, watching: Callable[[], SampleCache]) -> None:
    watch = watching()
    watch.put(SampleKind.READY_AGES, ages(gone=1, here=2))
    watch.put(SampleKind.ACTIVE_COUNTS, counted(gone={"failed": 1}, here={"pending": 1}))
    watch.put(SampleKind.TERMINAL_COUNTS, counted(gone={"dead": 1}))

    watch.put(SampleKind.READY_AGES, ages(here=2))
    watch.put(SampleKind.ACTIVE_COUNTS, counted(here={"pending": 1}))
    watch.put(SampleKind.TERMINAL_COUNTS, counted())

    assert {topic for topic, _ in values(registry, "brooq_jobs")} == {"here"}
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("here",): 2}


def test_what_was_not_sampled_is_not_shown_as_0(
    registry: CollectorRegistry, watching: Callable[[], SampleCache]
) -> None:
    watching().put(SampleKind.ACTIVE_COUNTS, counted(t={"pending": 1}))

    assert values(registry, "brooq_jobs") == {("t", "pending"): 1, ("t", "processing"): 0, ("t", "failed"): 0}
    assert values(registry, "brooq_ready_oldest_age_seconds") == {}


def test_a_sample_that_grew_old_is_not_shown(
    registry: CollectorRegistry, watching: Callable[[], SampleCache], clock: Clock
) -> None:
    watch = watching()
    watch.put(SampleKind.READY_AGES, ages(t=7))
    clock.now += MAX_SAMPLE_AGE - 1
    watch.put(SampleKind.ACTIVE_COUNTS, counted(t={"pending": 1}))
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("t",): 7}

    clock.now += 1

    assert values(registry, "brooq_ready_oldest_age_seconds") == {}
    assert values(registry, "brooq_jobs")["t", "pending"] == 1


def test_a_sampler_that_ended_shows_nothing(registry: CollectorRegistry, watching: Callable[[], SampleCache]) -> None:
    watch = watching()
    watch.put(SampleKind.READY_AGES, ages(t=7))

    watch.clear()

    assert values(registry, "brooq_ready_oldest_age_seconds") == {}


def test_queues_on_two_databases_are_added_up(registry: CollectorRegistry, watching: Callable[[], SampleCache]) -> None:
    one, other = watching(), watching()
    one.put(SampleKind.ACTIVE_COUNTS, counted("db1", shared={"pending": 1}, mine={"failed": 2}))
    other.put(SampleKind.ACTIVE_COUNTS, counted("db2", shared={"pending": 4}, yours={"processing": 5}))
    one.put(SampleKind.READY_AGES, ages("db1", shared=7, mine=1))
    other.put(SampleKind.READY_AGES, ages("db2", shared=3))

    jobs = values(registry, "brooq_jobs")

    assert (jobs["shared", "pending"], jobs["mine", "failed"], jobs["yours", "processing"]) == (5, 2, 5)
    assert values(registry, "brooq_ready_oldest_age_seconds") == {("shared",): 7, ("mine",): 1, ("yours",): 0}


def test_queues_on_one_database_are_not_counted_twice(
    registry: CollectorRegistry, watching: Callable[[], SampleCache], clock: Clock
) -> None:
    one, other = watching(), watching()
    one.put(SampleKind.ACTIVE_COUNTS, counted(t={"pending": 9}, drained={"pending": 1}))
    clock.now += 1
    other.put(SampleKind.ACTIVE_COUNTS, counted(t={"pending": 8}))

    jobs = values(registry, "brooq_jobs")

    assert jobs["t", "pending"] == 8
    assert jobs["drained", "pending"] == 0


def test_a_scrape_tells_every_sampler(registry: CollectorRegistry) -> None:
    seen: list[str] = []
    one = Metrics(registry)
    one.samples.on_scrape = lambda: seen.append("one")
    other = Metrics(registry)
    other.samples.on_scrape = lambda: seen.append("other")

    generate_latest(registry)

    assert sorted(seen) == ["one", "other"]


def test_a_registry_that_describes_by_collecting_is_no_scrape() -> None:
    board, watch = GaugeCollector(CollectorRegistry()), SampleCache()
    board.add(watch)
    watch.on_scrape = lambda: pytest.fail("registering looked at the gauges")

    CollectorRegistry(auto_describe=True).register(board)
