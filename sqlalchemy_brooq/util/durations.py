"""Parses and formats durations such as ``"500ms"``, ``"30s"`` and ``"1h30m"``.

A duration has one or more parts, each a number and a unit: ``d``, ``h``, ``m``, ``s`` or ``ms``. Longer units come
first, each unit at most once, and there is nothing between the parts. A number may have decimals (``"1.5s"``) if the
part is a whole number of microseconds, so nothing is ever rounded. Zero needs no unit. Other numbers without a unit are
refused, since ``30`` could mean seconds or milliseconds.

`short_repr` and `pluralize` format other values for messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import timedelta
from typing import Final, Literal, TypeAlias

DurationLike: TypeAlias = timedelta | str | Literal[0]
"""The types that a duration can be given as."""

_MILLISECOND: Final = 1_000
#: unit -> microseconds, from the longest to the shortest: the order in which a duration names them.
_UNITS: Final = {
    "d": 86_400_000_000,
    "h": 3_600_000_000,
    "m": 60_000_000,
    "s": 1_000_000,
    "ms": _MILLISECOND,
}
_PART: Final = re.compile(r"([0-9]+)(?:\.([0-9]+))?([^\W\d_]*)")
_EXAMPLE: Final = "write it like '500ms', '30s' or '1h30m'"
_LONGEST_TEXT: Final = 100
"""The most characters of a duration. The longest ``timedelta`` needs 29."""
_LONGEST_SHOWN: Final = 80
"""The most characters of a value in an error message."""


def parse_duration(value: DurationLike) -> timedelta:
    """Return *value* as a ``timedelta``.

    Args:
        value: A ``timedelta``, text such as ``"1h30m"``, or zero.

    Raises:
        ValueError: *value* is negative, has no unit, or is not a duration.
    """
    given: object = value
    if isinstance(given, timedelta):
        duration = timedelta(given.days, given.seconds, given.microseconds)  # sheds a subclass
        if duration < timedelta(0):
            raise ValueError(f"{format_duration(duration)} is negative, which no duration can be")
        return duration
    if isinstance(given, str):
        return _from_text(given.strip())
    if type(given) is int and given == 0:
        return timedelta(0)
    number = isinstance(given, int | float) and not isinstance(given, bool)
    fault = "has no unit" if number else "is not a duration"
    raise ValueError(f"{short_repr(given)} {fault}: {_EXAMPLE}, or give a timedelta")


def format_duration(duration: timedelta) -> str:
    """Return *duration* as text that `parse_duration` can read without loss.

    Fractions of a millisecond become decimals (``"0.25ms"``). A negative duration is formatted with a sign, for
    messages, but can't be parsed.
    """
    total = duration // timedelta(microseconds=1)
    rest = abs(total)
    parts = ["-"] if total < 0 else []
    for unit, size in _UNITS.items():
        if unit == "ms":
            break
        count, rest = divmod(rest, size)
        parts += [f"{count}{unit}"] if count else []
    if rest:
        whole, fine = divmod(rest, _MILLISECOND)
        parts.append(f"{whole}.{fine:03}".rstrip("0").rstrip(".") + "ms")
    return "".join(parts) or "0"


def largest_units(duration: timedelta) -> list[str]:
    """Return the largest unit of *duration* and the one after it, rounded down, such as ``["3d", "4h"]``.

    A unit that is zero is left out, so the list is empty for less than a second.
    """
    rest = duration // timedelta(microseconds=1)
    parts: list[str] = []
    for unit in ("d", "h", "m", "s"):
        count, rest = divmod(rest, _UNITS[unit])
        if count or parts:
            parts.append(f"{count}{unit}" if count else "")
    return [part for part in parts[:2] if part]


def short_repr(value: object) -> str:
    """Return *value* for an error message: as its ``repr``, cut if it is long."""
    try:
        text = repr(value)
    except ValueError:  # an int of more digits than Python is ready to write
        text = f"{type(value).__name__} too long to show"
    return text if len(text) <= _LONGEST_SHOWN else f"{text[: _LONGEST_SHOWN - 3]}..."


def pluralize(number: int, noun: str) -> str:
    """Return a number with a noun, such as ``1 job`` or ``2 jobs``."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


def _from_text(text: str) -> timedelta:
    if text == "0":
        return timedelta(0)
    if not text:
        raise ValueError(f"an empty text is not a duration: {_EXAMPLE}")
    if text.startswith("-") and _PART.match(text, 1):
        raise ValueError(f"{short_repr(text)} is negative, which no duration can be")
    if len(text) > _LONGEST_TEXT:
        raise ValueError(f"{short_repr(text)} is not a duration, it has {len(text)} characters: {_EXAMPLE}")
    total = 0
    named: list[str] = []
    for whole, fraction, unit in list(_parts(text)):  # all of it, before a unit is judged
        _check_unit(text, unit, named)
        named.append(unit)
        total += _microseconds(text, whole, fraction, unit)
    try:
        return timedelta(microseconds=total)
    except OverflowError:
        raise ValueError(f"{short_repr(text)} is too long: at most {timedelta.max.days}d") from None


def _parts(text: str) -> Iterator[tuple[str, str, str]]:
    at = 0
    while at < len(text):
        part = _PART.match(text, at)
        if part is None:
            raise ValueError(f"{short_repr(text)} is not a duration: {_EXAMPLE}")
        whole, fraction, unit = part.groups(default="")
        yield whole, fraction, unit
        at = part.end()


def _check_unit(text: str, unit: str, named: list[str]) -> None:
    order = list(_UNITS)
    if not unit:
        raise ValueError(f"{short_repr(text)} has a number with no unit: {_EXAMPLE}")
    if unit not in _UNITS:
        raise ValueError(
            f"{short_repr(text)} has the unknown unit {short_repr(unit)}: the units are {', '.join(order)}"
        )
    if unit in named:
        raise ValueError(f"{short_repr(text)} names {unit} twice: each unit stands once, as in '1h30m'")
    if named and order.index(unit) < order.index(named[-1]):
        raise ValueError(
            f"{short_repr(text)} names {named[-1]} before {unit}: the longer unit comes first, as in '1h30m'"
        )


def _microseconds(text: str, whole: str, fraction: str, unit: str) -> int:
    denominator: int = 10 ** len(fraction)
    scaled, lost = divmod(int(whole + fraction) * _UNITS[unit], denominator)
    if lost:
        raise ValueError(f"{short_repr(text)} is finer than a microsecond (0.001ms): leave out the last decimals")
    return scaled
