"""The gauge sampler: when it asks, on a clock of the test's."""

from __future__ import annotations

import logging

import pytest
from prometheus_client import CollectorRegistry

from sqlalchemy_brooq.telemetry.metrics import Metrics, Sample, SampleCache, SampleKind
from sqlalchemy_brooq.worker.sampler import (
    INTEREST,
    LONGEST_PERIOD,
    NAP,
    PERIODS,
    Sampler,
)
from sqlalchemy_brooq.worker.service import Loop
from tests.support.clocks import Clock
from tests.support.waiting import WAIT_TIMEOUT, eventually

AGES, ACTIVE, TERMINAL = SampleKind.READY_AGES, SampleKind.ACTIVE_COUNTS, SampleKind.TERMINAL_COUNTS


class ScriptedPort:
    """Writes down what it is asked for; answers with nothing found, late, or not within the budget."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.asked: list[SampleKind] = []
        self.too_slow: set[SampleKind] = set()
        self.takes = 0.0
        self.error: Exception | None = None

    def sample(self, kind: SampleKind) -> Sample | None:
        self.asked.append(kind)
        self.clock.now += self.takes
        if self.error is not None:
            raise self.error
        return None if kind in self.too_slow else Sample("db", {})

    def taken(self) -> list[SampleKind]:
        asked, self.asked = self.asked, []
        return asked


@pytest.fixture
def port(clock: Clock) -> ScriptedPort:
    return ScriptedPort(clock)


@pytest.fixture
def watch(clock: Clock) -> SampleCache:
    return SampleCache(clock)


@pytest.fixture
def sampler(port: ScriptedPort, watch: SampleCache, clock: Clock) -> Sampler:
    return Sampler(port, watch, clock)


def test_the_first_round_asks_for_everything(sampler: Sampler, port: ScriptedPort) -> None:
    assert sampler.run_once() == 15.0
    assert port.taken() == [AGES, ACTIVE, TERMINAL]


def test_active_jobs_are_sampled_every_15_s_and_terminal_ones_every_60(
    sampler: Sampler, port: ScriptedPort, watch: SampleCache, clock: Clock
) -> None:
    began, moments = clock.now, []
    while clock.now - began <= 120:
        watch.on_scrape()
        pause = sampler.run_once()
        moments += [(clock.now - began, kind) for kind in port.taken()]
        clock.now += pause

    assert [at for at, kind in moments if kind is ACTIVE] == [15.0 * n for n in range(9)]
    assert [at for at, kind in moments if kind is AGES] == [15.0 * n for n in range(9)]
    assert [at for at, kind in moments if kind is TERMINAL] == [0.0, 60.0, 120.0]


def test_a_round_that_begins_early_asks_for_nothing(sampler: Sampler, port: ScriptedPort, clock: Clock) -> None:
    sampler.run_once()
    port.taken()
    clock.now += 5

    assert sampler.run_once() == 10.0
    assert port.taken() == []


def test_the_time_that_a_sample_takes_is_part_of_the_period(sampler: Sampler, port: ScriptedPort) -> None:
    port.takes = 0.5

    assert sampler.run_once() == 15.0 - 3 * 0.5


def test_it_stops_asking_2_minutes_after_the_last_scrape(
    sampler: Sampler, port: ScriptedPort, watch: SampleCache, clock: Clock
) -> None:
    watch.on_scrape()
    clock.now += INTEREST - 0.1
    sampler.run_once()
    assert port.taken() != []
    clock.now += 15

    assert sampler.run_once() == NAP
    assert port.taken() == []


def test_the_start_counts_as_a_scrape(sampler: Sampler, port: ScriptedPort, clock: Clock) -> None:
    clock.now += INTEREST - 0.1
    sampler.run_once()
    assert port.taken() != []
    clock.now += 0.1

    sampler.run_once()

    assert port.taken() == []


def test_a_scrape_wakes_it_and_everything_that_is_due_is_asked_for(
    sampler: Sampler, port: ScriptedPort, watch: SampleCache, clock: Clock
) -> None:
    woken: list[float] = []
    sampler.wake = lambda: woken.append(clock.now)
    sampler.run_once()
    port.taken()
    clock.now += 3_600
    sampler.run_once()
    assert port.taken() == []

    watch.on_scrape()
    sampler.run_once()

    assert woken == [clock.now]
    assert port.taken() == [AGES, ACTIVE, TERMINAL]


def test_frequent_scrapes_cost_no_more_samples(
    sampler: Sampler, port: ScriptedPort, watch: SampleCache, clock: Clock
) -> None:
    for _ in range(60):
        watch.on_scrape()
        sampler.run_once()
        clock.now += 0.5

    assert port.taken() == [AGES, ACTIVE, TERMINAL, AGES, ACTIVE]


def test_a_count_over_its_budget_is_asked_for_less_and_less_often_and_said_once(
    sampler: Sampler, port: ScriptedPort, watch: SampleCache, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    port.too_slow = {TERMINAL}
    began, moments = clock.now, []
    with caplog.at_level(logging.INFO, "sqlalchemy_brooq.worker"):
        while clock.now - began < 6_000:
            watch.on_scrape()
            pause = sampler.run_once()
            moments += [clock.now - began for kind in port.taken() if kind is TERMINAL]
            clock.now += pause

    assert moments == [0, 120, 360, 840, 1_800, 1_800 + LONGEST_PERIOD, 1_800 + 2 * LONGEST_PERIOD]
    assert [record.getMessage() for record in caplog.records] == [
        "sampler: the counts of terminal jobs took longer than 1 s: they are left out of the metrics; next try in 120 s"
    ]


def test_a_count_that_fits_its_budget_again_is_asked_for_as_often_as_before(
    sampler: Sampler, port: ScriptedPort, clock: Clock
) -> None:
    port.too_slow = {ACTIVE}
    sampler.run_once()
    port.too_slow = set()
    clock.now += 2 * PERIODS[ACTIVE]
    sampler.run_once()
    port.taken()

    clock.now += PERIODS[ACTIVE]
    sampler.run_once()

    assert port.taken() == [AGES, ACTIVE]


def test_a_failed_round_asks_again_for_what_it_missed_only(sampler: Sampler, port: ScriptedPort, clock: Clock) -> None:
    port.error = RuntimeError("the database is down")
    with pytest.raises(RuntimeError, match="down"):
        sampler.run_once()
    assert port.taken() == [AGES]
    port.error = None
    clock.now += 0.1

    sampler.run_once()

    assert port.taken() == [AGES, ACTIVE, TERMINAL]


def test_a_closed_sampler_shows_nothing_and_hears_of_no_scrape(sampler: Sampler, watch: SampleCache) -> None:
    sampler.wake = lambda: pytest.fail("a closed sampler was woken")
    sampler.run_once()

    sampler.close()
    watch.on_scrape()

    assert watch.shown(ACTIVE) is None


def test_a_scrape_ends_the_sleep_of_its_loop(port: ScriptedPort, clock: Clock) -> None:
    registry = CollectorRegistry()
    metrics = Metrics(registry)
    sampler = Sampler(port, metrics.samples, clock)
    pauses: list[float] = []

    def body() -> float:
        pauses.append(sampler.run_once())
        return pauses[-1]

    loop = Loop("sampler", body, period=NAP)
    sampler.wake = loop.wake
    clock.now += INTEREST
    loop.start()
    eventually(lambda: pauses == [NAP])
    assert not port.asked

    list(registry.collect())

    eventually(lambda: port.asked == [AGES, ACTIVE, TERMINAL], NAP / 2)
    loop.stop()
    assert loop.join(WAIT_TIMEOUT)


def test_a_sleeping_sampler_is_healthy(sampler: Sampler, clock: Clock) -> None:
    clock.now += 100 * INTEREST

    assert sampler.run_once() <= NAP
