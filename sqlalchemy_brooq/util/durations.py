"""Parsing and formatting of durations such as ``"500ms"``, ``"1.5s"`` and ``"1h30m"``.

The units are ``d``, ``h``, ``m``, ``s`` and ``ms``, in that order and each at most once. Only zero may be written
without a unit, because ``30`` could mean seconds or milliseconds.
"""

from __future__ import annotations

import math
import re
import threading
from datetime import timedelta
from fractions import Fraction
from numbers import Real
from typing import Final, Literal, TypeAlias, cast

from sqlalchemy_brooq.util import short_repr

DurationLike: TypeAlias = timedelta | str | Literal[0]

MAX_DURATION: Final = timedelta(days=36_500)
"""A century. Much longer durations overflow thread timeouts and ``datetime``."""

_MICROSECONDS: Final = {"d": 86_400_000_000, "h": 3_600_000_000, "m": 60_000_000, "s": 1_000_000, "ms": 1_000}
_NUMBER: Final = r"[0-9]{1,100}(?:\.[0-9]{1,100})?"
_PATTERN: Final = re.compile("".join(f"(?:(?P<{unit}>{_NUMBER}){unit})?" for unit in _MICROSECONDS))
_HINT: Final = "use a value like '500ms', '30s', '1h30m' or '7d'"


def parse_duration(value: DurationLike) -> timedelta:
    """Convert a ``timedelta``, a string such as ``"1h30m"``, or zero to a ``timedelta``, without rounding.

    Raises:
        ValueError: *value* is negative, has no unit, or is not a duration.
    """
    if isinstance(value, str):
        return _parse_string(value.strip())
    if isinstance(value, timedelta):
        if value < timedelta(0):
            raise ValueError(f"{format_duration(value)} is negative")
        return timedelta(value.days, value.seconds, value.microseconds)  # never a subclass, such as pandas.Timedelta
    if type(value) is int and value == 0:
        return timedelta(0)
    problem = "has no unit" if type(value) in (int, float) else "is not a duration"
    raise ValueError(f"{short_repr(value)} {problem}: {_HINT}, or a timedelta")


def parse_bounded_duration(value: DurationLike) -> timedelta:
    """Like `parse_duration`, but also raise ``ValueError`` for more than `MAX_DURATION`."""
    duration = parse_duration(value)
    if duration > MAX_DURATION:
        raise ValueError(f"{format_duration(duration)} is too long: at most {format_duration(MAX_DURATION)}")
    return duration


def parse_timeout(value: DurationLike | float) -> float:
    """Return the seconds for a blocking wait. As in the standard library, *value* may also be a number of seconds.

    A negative number, such as the time until a deadline that has passed, counts as zero.

    Raises:
        ValueError: *value* is neither a number nor a duration.
    """
    if isinstance(value, Real) and not math.isnan(value):
        seconds = max(float(value), 0.0)
    else:
        seconds = parse_duration(cast("DurationLike", value)).total_seconds()
    return min(seconds, threading.TIMEOUT_MAX)


def _parse_string(text: str) -> timedelta:
    if text == "0":
        return timedelta(0)
    if re.match("-[0-9]", text):
        raise ValueError(f"{short_repr(text)} is negative")
    match = _PATTERN.fullmatch(text)
    if not text or match is None:
        problem = "has no unit" if re.fullmatch(_NUMBER, text) else "is not a duration"
        raise ValueError(f"{short_repr(text)} {problem}: {_HINT}")
    total = sum(Fraction(number) * _MICROSECONDS[unit] for unit, number in match.groupdict().items() if number)
    if total.denominator != 1:
        raise ValueError(f"{short_repr(text)} is more precise than a microsecond")
    try:
        return timedelta(microseconds=int(total))
    except OverflowError:
        raise ValueError(f"{short_repr(text)} is too long: at most {timedelta.max.days}d") from None


def format_duration(duration: timedelta) -> str:
    """Return *duration* as a string that `parse_duration` reads back exactly, unless it is negative."""
    parts = _split_units(abs(duration))
    if microseconds := abs(duration).microseconds:
        parts.append(f"{microseconds / 1_000:g}ms")
    sign = "-" if duration < timedelta(0) else ""
    return sign + "".join(parts) or "0"


def largest_units(duration: timedelta) -> list[str]:
    """Return the largest unit of *duration* and the next one, rounded down, such as ``["3d", "4h"]``.

    Units that are zero are omitted, so the list is empty for less than a second.
    """
    return [part for part in _split_units(duration)[:2] if part]


def _split_units(duration: timedelta) -> list[str]:
    """Return the parts from the largest non-zero unit down to seconds. A part that is zero is an empty string."""
    rest = duration // timedelta(microseconds=1)
    parts: list[str] = []
    for unit in ("d", "h", "m", "s"):
        count, rest = divmod(rest, _MICROSECONDS[unit])
        if count or parts:
            parts.append(f"{count}{unit}" if count else "")
    return parts
