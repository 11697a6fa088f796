"""The gauge sampler: when it asks, on a clock of the test's."""

from __future__ import annotations

import logging
from unittest.mock import Mock, patch

import pytest
from prometheus_client import CollectorRegistry

from sqlalchemy_brooq.telemetry.metrics import Metrics, Sample, SampleCache, SampleKind
from sqlalchemy_brooq.worker.maintenance import (
    MAX_SAMPLE_INTERVAL,
    SAMPLE_INTERVALS,
    SAMPLER_IDLE_TIMEOUT,
    Sampler,
)
from tests.support.clocks import Clock
from tests.support.waiting import WAIT_TIMEOUT, eventually

AGES, ACTIVE, TERMINAL = SampleKind.READY_AGES, SampleKind.ACTIVE_COUNTS, SampleKind.TERMINAL_COUNTS
IDLE_DELAY = 15.0


class FakeSampler(Sampler):
    """Records which samples are requested instead of querying a database."""

    def __init__(self, cache: SampleCache, clock: Clock) -> None:
        super().__init__(Mock(), cache, clock)
        self.clock = clock
        self.asked: list[SampleKind] = []
        self.too_slow: set[SampleKind] = set()
        self.takes = 0.0
        self.error: Exception | None = None

    def sample(self, kind: SampleKind, timeout: float = 0.0) -> Sample | None:  # noqa: ARG002
        self.asked.append(kind)
        self.clock.now += self.takes
        if self.error is not None:
            raise self.error
        return None if kind in self.too_slow else Sample("db", {})

    def taken(self) -> list[SampleKind]:
        asked, self.asked = self.asked, []
        return asked


@pytest.fixture
def cache(clock: Clock) -> SampleCache:
    return SampleCache(clock)


@pytest.fixture
def sampler(cache: SampleCache, clock: Clock) -> FakeSampler:
    return FakeSampler(cache, clock)


def test_the_first_round_asks_for_everything(sampler: FakeSampler) -> None:
    assert sampler.run_once() == 15.0
    assert sampler.taken() == [AGES, ACTIVE, TERMINAL]


def test_active_jobs_are_sampled_every_15_s_and_terminal_ones_every_60(
    sampler: FakeSampler, cache: SampleCache, clock: Clock
) -> None:
    began, moments = clock.now, []
    while clock.now - began <= 120:
        cache.on_scrape()
        pause = sampler.run_once()
        moments += [(clock.now - began, kind) for kind in sampler.taken()]
        clock.now += pause

    assert [at for at, kind in moments if kind is ACTIVE] == [15.0 * n for n in range(9)]
    assert [at for at, kind in moments if kind is AGES] == [15.0 * n for n in range(9)]
    assert [at for at, kind in moments if kind is TERMINAL] == [0.0, 60.0, 120.0]


def test_a_round_that_begins_early_asks_for_nothing(sampler: FakeSampler, clock: Clock) -> None:
    sampler.run_once()
    sampler.taken()
    clock.now += 5

    assert sampler.run_once() == 10.0
    assert sampler.taken() == []


def test_the_time_that_a_sample_takes_is_part_of_the_period(sampler: FakeSampler) -> None:
    sampler.takes = 0.5

    assert sampler.run_once() == 15.0 - 3 * 0.5


def test_it_stops_asking_2_minutes_after_the_last_scrape(
    sampler: FakeSampler, cache: SampleCache, clock: Clock
) -> None:
    cache.on_scrape()
    clock.now += SAMPLER_IDLE_TIMEOUT - 0.1
    sampler.run_once()
    assert sampler.taken() != []
    clock.now += 15

    assert sampler.run_once() == IDLE_DELAY
    assert sampler.taken() == []


def test_the_start_counts_as_a_scrape(sampler: FakeSampler, clock: Clock) -> None:
    clock.now += SAMPLER_IDLE_TIMEOUT - 0.1
    sampler.run_once()
    assert sampler.taken() != []
    clock.now += 0.1

    sampler.run_once()

    assert sampler.taken() == []


def test_a_scrape_wakes_it_and_everything_that_is_due_is_asked_for(
    sampler: FakeSampler, cache: SampleCache, clock: Clock
) -> None:
    sampler.run_once()
    sampler.taken()
    clock.now += 3_600
    sampler.run_once()
    assert sampler.taken() == []

    with patch.object(sampler, "wake") as wake:
        cache.on_scrape()
    sampler.run_once()

    wake.assert_called_once()
    assert sampler.taken() == [AGES, ACTIVE, TERMINAL]


def test_frequent_scrapes_cost_no_more_samples(sampler: FakeSampler, cache: SampleCache, clock: Clock) -> None:
    for _ in range(60):
        cache.on_scrape()
        sampler.run_once()
        clock.now += 0.5

    assert sampler.taken() == [AGES, ACTIVE, TERMINAL, AGES, ACTIVE]


def test_a_count_over_its_budget_is_asked_for_less_and_less_often_and_said_once(
    sampler: FakeSampler, cache: SampleCache, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    sampler.too_slow = {TERMINAL}
    began, moments = clock.now, []
    with caplog.at_level(logging.INFO, "sqlalchemy_brooq.worker"):
        while clock.now - began < 6_000:
            cache.on_scrape()
            pause = sampler.run_once()
            moments += [clock.now - began for kind in sampler.taken() if kind is TERMINAL]
            clock.now += pause

    assert moments == [0, 120, 360, 840, 1_800, 1_800 + MAX_SAMPLE_INTERVAL, 1_800 + 2 * MAX_SAMPLE_INTERVAL]
    assert [record.getMessage() for record in caplog.records] == [
        f"sampler: the {TERMINAL.value} timed out after 1 s and are omitted from the metrics; retrying in 120 s"
    ]


def test_a_count_that_fits_its_budget_again_is_asked_for_as_often_as_before(sampler: FakeSampler, clock: Clock) -> None:
    sampler.too_slow = {ACTIVE}
    sampler.run_once()
    sampler.too_slow = set()
    clock.now += 2 * SAMPLE_INTERVALS[ACTIVE]
    sampler.run_once()
    sampler.taken()

    clock.now += SAMPLE_INTERVALS[ACTIVE]
    sampler.run_once()

    assert sampler.taken() == [AGES, ACTIVE]


def test_a_failed_round_asks_again_for_what_it_missed_only(sampler: FakeSampler, clock: Clock) -> None:
    sampler.error = RuntimeError("the database is down")
    with pytest.raises(RuntimeError, match="down"):
        sampler.run_once()
    assert sampler.taken() == [AGES]
    sampler.error = None
    clock.now += 0.1

    sampler.run_once()

    assert sampler.taken() == [AGES, ACTIVE, TERMINAL]


def test_a_closed_sampler_shows_nothing_and_hears_of_no_scrape(sampler: FakeSampler, cache: SampleCache) -> None:
    sampler.run_once()

    sampler.close()
    with patch.object(sampler, "wake") as wake:
        cache.on_scrape()

    wake.assert_not_called()
    assert cache.get(ACTIVE) is None


def test_a_scrape_ends_the_sleep_of_its_loop(clock: Clock) -> None:
    registry = CollectorRegistry()
    metrics = Metrics(registry)
    sampler = FakeSampler(metrics.samples, clock)
    clock.now += SAMPLER_IDLE_TIMEOUT
    with patch.object(sampler, "_on_success") as on_success:
        sampler.start()
        eventually(lambda: on_success.called)
    assert not sampler.asked

    list(registry.collect())

    eventually(lambda: sampler.asked == [AGES, ACTIVE, TERMINAL], IDLE_DELAY / 2)
    sampler.stop()
    sampler.join(WAIT_TIMEOUT)


def test_a_sleeping_sampler_is_healthy(sampler: FakeSampler, clock: Clock) -> None:
    clock.now += 100 * SAMPLER_IDLE_TIMEOUT

    assert sampler.run_once() <= IDLE_DELAY
