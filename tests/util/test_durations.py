"""Parsing and formatting of durations."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.util.durations import format_duration, largest_units, parse_duration


class Subclass(timedelta):
    """Like ``pandas.Timedelta``."""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("0", timedelta(0)),
        ("90m", timedelta(minutes=90)),
        ("1d2h3m4s5ms", timedelta(days=1, hours=2, minutes=3, seconds=4, milliseconds=5)),
        ("0.25h10s", timedelta(minutes=15, seconds=10)),
        ("0.001ms", timedelta(microseconds=1)),
        ("1.0000000s", timedelta(seconds=1)),
        (" 30s\n", timedelta(seconds=30)),
        ("999999999d", timedelta(days=999_999_999)),
    ],
)
def test_parse_string(text: str, expected: timedelta) -> None:
    assert parse_duration(text) == expected


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (30, "30 has no unit"),
        (0.0, "0.0 has no unit"),
        pytest.param(10**5000, "int too long to show has no unit", id="huge"),
        ("30", "'30' has no unit"),
        ("1h30", "'1h30' is not a duration"),
        (True, "True is not a duration"),
        (None, "None is not a duration"),
        ("٣s", "'٣s' is not a duration"),
        ("1" * 101 + "s", "is not a duration"),
    ],
)
def test_invalid_duration_error_gives_example(value: object, message: str) -> None:
    with pytest.raises(ValueError) as excinfo:
        parse_duration(cast("Any", value))

    assert message in str(excinfo.value)
    assert "'30s'" in str(excinfo.value)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("", "'' is not a duration"),
        ("-5s", "'-5s' is negative"),
        (timedelta.min, "-999999999d is negative"),
        ("5S", "'5S' is not a duration"),
        ("1h1h", "'1h1h' is not a duration"),
        ("30m1h", "'30m1h' is not a duration"),
        ("0.0001ms", "'0.0001ms' is more precise than a microsecond"),
        ("1000000000d", "'1000000000d' is too long: at most 999999999d"),
    ],
)
def test_invalid_duration_messages(value: timedelta | str, message: str) -> None:
    with pytest.raises(ValueError) as excinfo:
        parse_duration(value)

    assert message in str(excinfo.value)


@given(st.timedeltas(min_value=timedelta(0)))
def test_format_round_trips(duration: timedelta) -> None:
    assert parse_duration(format_duration(duration)) == duration


def test_timedelta_subclass_is_converted() -> None:
    assert type(parse_duration(Subclass(seconds=3))) is timedelta


@pytest.mark.parametrize(
    ("duration", "text"),
    [
        (timedelta(0), "0"),
        (timedelta(seconds=90), "1m30s"),
        (timedelta(microseconds=1_000_001), "1s0.001ms"),
        (timedelta(seconds=-1), "-1s"),
    ],
)
def test_format_duration(duration: timedelta, text: str) -> None:
    assert format_duration(duration) == text


@pytest.mark.parametrize(
    ("duration", "units"),
    [
        (timedelta(days=3, hours=4, minutes=59), ["3d", "4h"]),
        (timedelta(days=3, minutes=59), ["3d"]),
        (timedelta(milliseconds=999), []),
    ],
)
def test_largest_units(duration: timedelta, units: list[str]) -> None:
    assert largest_units(duration) == units


@pytest.mark.parametrize(
    ("duration", "milliseconds"),
    [
        (timedelta(0), 0),  # no limit
        (timedelta(microseconds=1), 1),
        (timedelta(milliseconds=2), 2),
        (timedelta(milliseconds=2, microseconds=1), 3),
        (timedelta(days=36_500), 2**31 - 1),
    ],
)
def test_server_timeout_rounds_up(duration: timedelta, milliseconds: int) -> None:
    assert server_timeout(duration) == milliseconds
