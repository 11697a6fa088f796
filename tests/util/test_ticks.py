"""The ticks of cron expressions and intervals, especially when the clocks change."""

from __future__ import annotations

from datetime import datetime, timedelta

import pytest

from sqlalchemy_brooq.util.ticks import Ticks

at = datetime.fromisoformat


@pytest.mark.parametrize(
    ("cron", "zone", "start", "expected"),
    [
        ("30 2 * * *", "Europe/Berlin", "2026-03-28T12:00Z", ["2026-03-29T01:00Z", "2026-03-30T00:30Z"]),
        ("30 2 * * *", "Europe/Berlin", "2026-10-24T12:00Z", ["2026-10-25T00:30Z", "2026-10-26T01:30Z"]),
        ("5 30 2 * * *", "Europe/Berlin", "2026-03-28T12:00Z", ["2026-03-29T01:00:05Z", "2026-03-30T00:30:05Z"]),
        ("5 30 2 * * *", "Europe/Berlin", "2026-10-25T00:30:01Z", ["2026-10-25T00:30:05Z", "2026-10-26T01:30:05Z"]),
        ("30 * * * *", "Europe/Helsinki", "2017-10-29T01:45Z", ["2017-10-29T02:30Z", "2017-10-29T03:30Z"]),
        ("*/20 * * * * *", "UTC", "2026-01-01T00:00:20Z", ["2026-01-01T00:00:40Z", "2026-01-01T00:01Z"]),
    ],
)
def test_cron(cron: str, zone: str, start: str, expected: list[str]) -> None:
    assert list(Ticks(cron, None, zone).between(at(start), at(expected[-1]))) == list(map(at, expected))


@pytest.mark.parametrize(
    ("cron", "start"),
    [
        pytest.param("30 2 * * *", "2026-03-28T22:00Z", marks=pytest.mark.extended),
        pytest.param("0,30 2,3 * * *", "2026-03-28T22:00Z", marks=pytest.mark.extended),
        ("0,30 2,3 * * *", "2026-10-24T22:00Z"),
        pytest.param("*/20 * * * *", "2026-10-24T22:00Z", marks=pytest.mark.extended),
        pytest.param("15 */2 * * *", "2026-10-24T22:00Z", marks=pytest.mark.extended),
    ],
)
def test_restart_at_any_time_finds_the_same_ticks(cron: str, start: str) -> None:
    ticks, end = Ticks(cron, None, "Europe/Berlin"), at(start) + timedelta(hours=6)
    continuous = list(ticks.between(at(start), end))

    for minutes in range(0, 360, 5):
        now = at(start) + timedelta(minutes=minutes)
        assert list(ticks.between(now, end)) == [tick for tick in continuous if tick > now]
        assert ticks.latest(at(start), now) == [tick for tick in continuous if tick <= now][-1:]


def test_interval_is_aligned_to_the_epoch() -> None:
    assert Ticks(None, timedelta(days=7), "Asia/Tokyo").first_after(at("2026-01-02T05:00Z")) == at("2026-01-08T00:00Z")


def test_latest_does_not_visit_every_tick() -> None:
    end = at("2026-01-01T00:00Z")

    assert Ticks("* * * * * *", None, "UTC").latest(at("1926-01-01T00:00Z"), end) == [end]
