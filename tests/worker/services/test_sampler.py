"""The sampler's schedule and the gauges that it sets, with a fake clock."""

from __future__ import annotations

import logging
from itertools import pairwise
from unittest.mock import Mock, patch

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine

from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.telemetry.metrics import Metrics, Sample, SampleCache, SampleKind
from sqlalchemy_brooq.worker.services.maintenance import (
    MAX_SAMPLE_INTERVAL,
    SAMPLE_INTERVALS,
    SAMPLER_IDLE_TIMEOUT,
    Sampler,
)
from tests.support.catalogs import run_sql
from tests.support.clocks import Clock
from tests.support.queues import add_jobs, transactions_on
from tests.support.waiting import WAIT_TIMEOUT, eventually

AGES, ACTIVE, TERMINAL = SampleKind.READY_AGES, SampleKind.ACTIVE_COUNTS, SampleKind.TERMINAL_COUNTS
DELAYS = SampleKind.SCHEDULE_DELAYS
DOCUMENTED_INTERVALS = {AGES: 15.0, ACTIVE: 15.0, TERMINAL: 60.0, DELAYS: 30.0}
IDLE_DELAY = min(DOCUMENTED_INTERVALS.values())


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


def measure_intervals(sampler: FakeSampler, cache: SampleCache, kind: SampleKind, seconds: float) -> list[float]:
    """Run the sampler for *seconds* while it is scraped, and return the times between its samples of *kind*."""
    clock = sampler.clock
    end, times = clock.now + seconds, []
    while (started_at := clock.now) <= end:
        cache.on_scrape()
        delay = sampler.run_once()
        if kind in sampler.pop_requested():
            times.append(started_at)
        clock.now += delay
    return [later - earlier for earlier, later in pairwise(times)]


@pytest.mark.parametrize(("kind", "query_time"), [(AGES, 0.0), (ACTIVE, 0.5), (TERMINAL, 0.5), (DELAYS, 0.0)])
def test_each_sample_follows_its_interval(
    sampler: FakeSampler, cache: SampleCache, kind: SampleKind, query_time: float
) -> None:
    sampler.duration = query_time
    documented = DOCUMENTED_INTERVALS[kind]

    intervals = measure_intervals(sampler, cache, kind, 5 * documented)

    assert len(intervals) >= 4
    assert documented / 2 <= min(intervals) <= max(intervals) <= documented


def test_sampling_stops_without_scrapes(sampler: FakeSampler, cache: SampleCache, clock: Clock) -> None:
    cache.on_scrape()
    clock.now += SAMPLER_IDLE_TIMEOUT - 0.1
    sampler.run_once()
    assert sampler.pop_requested() != []
    clock.now += IDLE_DELAY

    assert 0 < sampler.run_once() <= IDLE_DELAY
    assert sampler.pop_requested() == []


def test_frequent_scrapes_add_no_samples(sampler: FakeSampler, cache: SampleCache, clock: Clock) -> None:
    for _ in range(60):
        cache.on_scrape()
        sampler.run_once()
        clock.now += 0.5

    for kind in SampleKind:
        assert 1 <= sampler.requested.count(kind) <= 1 + 30 / SAMPLE_INTERVALS[kind]


def test_timed_out_sample_backs_off_and_warns_once(
    sampler: FakeSampler, cache: SampleCache, caplog: pytest.LogCaptureFixture
) -> None:
    sampler.too_slow = {TERMINAL}
    with caplog.at_level(logging.INFO, "sqlalchemy_brooq.worker"):
        intervals = measure_intervals(sampler, cache, TERMINAL, 5 * MAX_SAMPLE_INTERVAL)

    assert intervals == sorted(intervals)
    assert SAMPLE_INTERVALS[TERMINAL] < intervals[0] < intervals[-2] == intervals[-1] <= MAX_SAMPLE_INTERVAL
    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    assert f"{TERMINAL.value} timed out" in record.getMessage()


def test_successful_sample_resets_backoff(sampler: FakeSampler, cache: SampleCache) -> None:
    sampler.too_slow = {ACTIVE}
    measure_intervals(sampler, cache, ACTIVE, MAX_SAMPLE_INTERVAL)
    sampler.too_slow = set()

    intervals = measure_intervals(sampler, cache, ACTIVE, 2 * MAX_SAMPLE_INTERVAL)

    assert max(intervals) <= DOCUMENTED_INTERVALS[ACTIVE]


def test_failed_iteration_is_retried(sampler: FakeSampler, clock: Clock) -> None:
    sampler.error = RuntimeError("the database is down")
    with pytest.raises(RuntimeError, match="down"):
        sampler.run_once()
    assert len(sampler.pop_requested()) == 1
    sampler.error = None
    clock.now += 0.1

    sampler.run_once()

    assert set(sampler.pop_requested()) == set(SampleKind)


def test_outage_removes_the_samples(
    sampler: FakeSampler, cache: SampleCache, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.db.connecting.MAX_RECONNECT_DELAY", 0.01)
    sampler.run_once()
    sampler.error = RuntimeError("the database is down")
    clock.now += SAMPLE_INTERVALS[AGES]
    assert cache.get(DELAYS) is not None

    sampler.start()
    try:
        eventually(lambda: cache.get(DELAYS) is None)
    finally:
        sampler.stop()
        sampler.join(WAIT_TIMEOUT)

    assert sampler.health().failures >= 3


def test_lateness_is_reported_without_schedules(engine: Engine, cache: SampleCache) -> None:
    sample = Sampler(transactions_on(engine), cache, handled=["t"]).sample(DELAYS, WAIT_TIMEOUT)

    assert sample is not None
    assert sample.values == {("t",): 0}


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

    eventually(lambda: set(sampler.requested) == set(SampleKind), IDLE_DELAY / 2)
    sampler.stop()
    sampler.join(WAIT_TIMEOUT)


def test_gauges_never_keep_stale_values(engine: Engine, clock: Clock) -> None:
    registry = CollectorRegistry()
    metrics = Metrics(registry)
    sampler = Sampler(transactions_on(engine), metrics.samples, clock)

    def scraped() -> dict[str, float]:
        clock.now += SAMPLE_INTERVALS[TERMINAL]
        sampler.run_once()
        names = ("brooq_jobs", "brooq_ready_oldest_age_seconds")
        families = [family for family in registry.collect() if family.name in names]
        return {sample.labels.get("state", "age"): sample.value for family in families for sample in family.samples}

    add_jobs(engine, Job("m1"), Job("m1"), Job("m1"))
    run_sql(engine, "UPDATE job SET available_at = now() - interval '3 s'")
    zero = dict.fromkeys(("pending", "processing", "failed", "done", "dead", "canceled", "age"), 0.0)

    waiting = scraped()
    assert waiting["age"] >= 3
    assert waiting == {**zero, "pending": 3, "age": waiting["age"]}
    for state in ("processing", "failed", "done", "dead"):
        lease = "locked_by = 'w', locked_until = now(), claimed_at = now()"
        run_sql(engine, f"UPDATE job SET state = '{state}', {lease}, available_at = now() + interval '1 h'")
        assert scraped() == {**zero, state: 3}
    run_sql(engine, "DELETE FROM job")
    assert scraped() == {}
