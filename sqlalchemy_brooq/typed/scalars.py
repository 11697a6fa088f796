"""Types that JSON writes as strings: dates, times, durations, UUIDs and decimals.

One table serves both directions. The formats are those of pydantic and msgspec.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, NamedTuple
from uuid import UUID

_DURATION: Final = re.compile(
    r"([+-]?)P(?!$)(?:(\d+)W)?(?:(\d+)D)?(?:T(?!$)(?:(\d+)H)?(?:(\d+)M)?(?:(\d+)(?:[.,](\d{1,6}))?S)?)?", re.ASCII
)
_DECIMAL: Final = re.compile(r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d{1,9})?", re.ASCII)


class Scalar(NamedTuple):
    """A type whose values are written as strings."""

    type: type
    expected: str
    write: Callable[[Any], str]
    """Value -> string. Raises ``ValueError`` if no string can represent the value."""
    read: Callable[[str], Any]
    """String -> value. Raises ``ValueError`` if the string is invalid."""


def duration_text(duration: timedelta) -> str:
    """Return *duration* in ISO 8601 without rounding, for example ``P1DT3.000005S``."""
    sign, length = ("-", -duration) if duration < timedelta(0) else ("", duration)
    fraction = f".{length.microseconds:06}".rstrip("0") if length.microseconds else ""
    return f"{sign}P{length.days}DT{length.seconds}{fraction}S"


def duration_of(text: str) -> timedelta:
    """Return the duration that *text* represents in ISO 8601. Years and months are refused: they have no fixed
    length.
    """
    match = _DURATION.fullmatch(text)
    if match is None:
        raise ValueError
    sign, weeks, days, hours, minutes, seconds, fraction = match.groups(default="")
    try:
        length = timedelta(
            weeks=int(weeks or 0),
            days=int(days or 0),
            hours=int(hours or 0),
            minutes=int(minutes or 0),
            seconds=int(seconds or 0),
            microseconds=int(fraction.ljust(6, "0") or 0),
        )
    except OverflowError:
        raise ValueError from None
    return -length if sign == "-" else length


def decimal_text(number: Decimal) -> str:
    """Return *number* as a string. Raises ``ValueError`` unless it is finite."""
    if not number.is_finite():
        raise ValueError
    return str(number)


def decimal_of(text: str) -> Decimal:
    """Return the number that *text* represents. Raises ``ValueError`` unless it is a finite decimal number."""
    if _DECIMAL.fullmatch(text) is None:
        raise ValueError
    return Decimal(text)


#: A datetime is a date too, so it stands before it.
SCALARS: Final = (
    Scalar(datetime, "a date and time in ISO 8601", datetime.isoformat, datetime.fromisoformat),
    Scalar(date, "a date in ISO 8601", date.isoformat, date.fromisoformat),
    Scalar(time, "a time in ISO 8601", time.isoformat, time.fromisoformat),
    Scalar(timedelta, "a duration in ISO 8601", duration_text, duration_of),
    Scalar(UUID, "a UUID", str, UUID),
    Scalar(Decimal, "a decimal number", decimal_text, decimal_of),
)
