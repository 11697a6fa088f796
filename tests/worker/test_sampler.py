"""The sampler's schedule, with a fake clock."""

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
DELAYS = SampleKind.SCHEDULE_DELAYS
IDLE_DELAY = 15.0


class FakeSampler(Sampler):
    """Records which samples are requested instead of querying a database."""

    def __init__(self, cache: SampleCache, clock: Clock) -> None:
        super().__init__(Mock(), cache, clock)
        self.clock = clock
        self.requested: list[SampleKind] = []
        self.too_slow: set[SampleKind] = set()
        self.duration = 0.0
        self.error: Exception | None = None

    def sample(self, kind: SampleKind, timeout: float = 0.0) -> Sample | None:  # noqa: ARG002
        self.requested.append(kind)
        self.clock.now += self.duration
        if self.error is not None:
            raise self.error
        return None if kind in self.too_slow else Sample("db", {})

    def pop_requested(self) -> list[SampleKind]:
        requested, self.requested = self.requested, []
        return requested


@pytest.fixture
def cache(clock: Clock) -> SampleCache:
    return SampleCache(clock)


@pytest.fixture
def sampler(cache: SampleCache, clock: Clock) -> FakeSampler:
    return FakeSampler(cache, clock)


def test_first_iteration_takes_all_samples(sampler: FakeSampler) -> None:
    assert sampler.run_once() == 15.0
    assert sampler.pop_requested() == [AGES, ACTIVE, TERMINAL, DELAYS]


def test_each_sample_follows_its_interval(sampler: FakeSampler, cache: SampleCache, clock: Clock) -> None:
    started_at, timeline = clock.now, []
    while clock.now - started_at <= 120:
        cache.on_scrape()
        delay = sampler.run_once()
        timeline += [(clock.now - started_at, kind) for kind in sampler.pop_requested()]
        clock.now += delay

    assert [at for at, kind in timeline if kind is ACTIVE] == [15.0 * n for n in range(9)]
    assert [at for at, kind in timeline if kind is AGES] == [15.0 * n for n in range(9)]
    assert [at for at, kind in timeline if kind is TERMINAL] == [0.0, 60.0, 120.0]


def test_early_iteration_takes_no_sample(sampler: FakeSampler, clock: Clock) -> None:
    sampler.run_once()
    sampler.pop_requested()
    clock.now += 5

    assert sampler.run_once() == 10.0
    assert sampler.pop_requested() == []


def test_interval_includes_query_time(sampler: FakeSampler) -> None:
    sampler.duration = 0.5

    assert sampler.run_once() == 15.0 - 4 * 0.5


def test_sampling_stops_without_scrapes(sampler: FakeSampler, cache: SampleCache, clock: Clock) -> None:
    cache.on_scrape()
    clock.now += SAMPLER_IDLE_TIMEOUT - 0.1
    sampler.run_once()
    assert sampler.pop_requested() != []
    clock.now += 15

    assert sampler.run_once() == IDLE_DELAY
    assert sampler.pop_requested() == []


def test_start_counts_as_scrape(sampler: FakeSampler, clock: Clock) -> None:
    clock.now += SAMPLER_IDLE_TIMEOUT - 0.1
    sampler.run_once()
    assert sampler.pop_requested() != []
    clock.now += 0.1

    sampler.run_once()

    assert sampler.pop_requested() == []


def test_scrape_resumes_sampling(sampler: FakeSampler, cache: SampleCache, clock: Clock) -> None:
    sampler.run_once()
    sampler.pop_requested()
    clock.now += 3_600
    sampler.run_once()
    assert sampler.pop_requested() == []

    with patch.object(sampler, "wake") as wake:
        cache.on_scrape()
    sampler.run_once()

    wake.assert_called_once()
    assert sampler.pop_requested() == [AGES, ACTIVE, TERMINAL, DELAYS]


def test_frequent_scrapes_add_no_samples(sampler: FakeSampler, cache: SampleCache, clock: Clock) -> None:
    for _ in range(60):
        cache.on_scrape()
        sampler.run_once()
        clock.now += 0.5

    assert sampler.pop_requested() == [AGES, ACTIVE, TERMINAL, DELAYS, AGES, ACTIVE]


def test_timed_out_sample_backs_off_and_warns_once(
    sampler: FakeSampler, cache: SampleCache, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    sampler.too_slow = {TERMINAL}
    started_at, timeline = clock.now, []
    with caplog.at_level(logging.INFO, "sqlalchemy_brooq.worker"):
        while clock.now - started_at < 6_000:
            cache.on_scrape()
            delay = sampler.run_once()
            timeline += [clock.now - started_at for kind in sampler.pop_requested() if kind is TERMINAL]
            clock.now += delay

    assert timeline == [0, 120, 360, 840, 1_800, 1_800 + MAX_SAMPLE_INTERVAL, 1_800 + 2 * MAX_SAMPLE_INTERVAL]
    assert [record.getMessage() for record in caplog.records] == [
        f"sampler: the {TERMINAL.value} timed out after 1 s and are omitted from the metrics; retrying in 120 s"
    ]


def test_successful_sample_resets_backoff(sampler: FakeSampler, clock: Clock) -> None:
    sampler.too_slow = {ACTIVE}
    sampler.run_once()
    sampler.too_slow = set()
    clock.now += 2 * SAMPLE_INTERVALS[ACTIVE]
    sampler.run_once()
    sampler.pop_requested()

    clock.now += SAMPLE_INTERVALS[ACTIVE]
    sampler.run_once()

    assert sampler.pop_requested() == [AGES, ACTIVE]


def test_failed_iteration_is_retried(sampler: FakeSampler, clock: Clock) -> None:
    sampler.error = RuntimeError("the database is down")
    with pytest.raises(RuntimeError, match="down"):
        sampler.run_once()
    assert sampler.pop_requested() == [AGES]
    sampler.error = None
    clock.now += 0.1

    sampler.run_once()

    assert sampler.pop_requested() == [AGES, ACTIVE, TERMINAL, DELAYS]


def test_close_clears_samples_and_ignores_scrapes(sampler: FakeSampler, cache: SampleCache) -> None:
    sampler.run_once()

    sampler.close()
    with patch.object(sampler, "wake") as wake:
        cache.on_scrape()

    wake.assert_not_called()
    assert cache.get(ACTIVE) is None


def test_scrape_wakes_thread(clock: Clock) -> None:
    registry = CollectorRegistry()
    metrics = Metrics(registry)
    sampler = FakeSampler(metrics.samples, clock)
    clock.now += SAMPLER_IDLE_TIMEOUT
    with patch.object(sampler, "_on_success") as on_success:
        sampler.start()
        eventually(lambda: on_success.called)
    assert not sampler.requested

    list(registry.collect())

    eventually(lambda: sampler.requested == [AGES, ACTIVE, TERMINAL, DELAYS], IDLE_DELAY / 2)
    sampler.stop()
    sampler.join(WAIT_TIMEOUT)


def test_idle_delay_is_bounded(sampler: FakeSampler, clock: Clock) -> None:
    clock.now += 100 * SAMPLER_IDLE_TIMEOUT

    assert sampler.run_once() <= IDLE_DELAY
