"""Template filters for numbers, timestamps, durations and untrusted strings."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, Final, TypeVar
from uuid import UUID

from markupsafe import Markup, escape

from sqlalchemy_brooq.admin.redact import RawJson, format_iso
from sqlalchemy_brooq.db.sql.filters import SHORT_ID_LENGTH
from sqlalchemy_brooq.db.sql.jobs import TOO_LARGE
from sqlalchemy_brooq.util import pluralize
from sqlalchemy_brooq.util.durations import largest_units

_F = TypeVar("_F", bound=Callable[..., Any])

FILTERS: Final[dict[str, Callable[..., Any]]] = {"iso": format_iso, "pluralize": pluralize}

_NO_VALUE: Final = "\N{EN DASH}"
_INDENTATION: Final = re.compile(r"\n *")
_MIN_FRACTION: Final = 0.001
_MIN_WHOLE_RATE: Final = 100
_MIN_ESTIMATE: Final = timedelta(minutes=1)
_MAX_ESTIMATE: Final = timedelta(days=365)
# Control, format (including bidirectional overrides), surrogate, private use, unassigned, line and paragraph separator.
_INVISIBLE_CATEGORIES: Final = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})


def _filter(function: _F) -> _F:
    """Register a template filter under the function's name, without any ``format_`` prefix."""
    FILTERS[function.__name__.removeprefix("format_")] = function
    return function


@_filter
def format_number(value: float) -> str:
    """Format a number with thousands separators."""
    return f"{value:,}" if isinstance(value, int) else f"{value:,.1f}"


@_filter
def format_rate(value: float) -> str:
    """Format an average with about three digits: ``1,204``, ``12.5``, ``0.04``."""
    return f"{value:,.0f}" if value >= _MIN_WHOLE_RATE else f"{round(value, 2):.3g}"


@_filter
def format_speed(per_second: float) -> str:
    """Format a speed in the shortest unit of time in which it is at least 1: ``12.5 per minute``."""
    for unit, seconds in (("second", 1), ("minute", 60)):
        if per_second * seconds >= 1:
            return f"{format_rate(per_second * seconds)} per {unit}"
    return f"{format_rate(per_second * 3600)} per hour"


@_filter
def format_estimate(seconds: float) -> str:
    """Format an estimated duration without false precision: ``under a minute``, ``about 1h 20m``."""
    if seconds < _MIN_ESTIMATE.total_seconds():
        return "under a minute"
    if seconds > _MAX_ESTIMATE.total_seconds():
        return "over a year"
    return f"about {format_duration(timedelta(minutes=round(seconds / 60)))}"


@_filter
def abbreviate(count: int) -> str:
    """Shorten a round number: ``40k``, ``2M``."""
    for unit, size in (("G", 1_000_000_000), ("M", 1_000_000), ("k", 1_000)):
        if count >= size:
            return f"{count / size:g}{unit}"
    return str(count)


@_filter
def format_percent(fraction: float | None) -> str:
    """Format a fraction as a percentage. Only an exact zero becomes ``0%``."""
    if fraction is None:
        return _NO_VALUE
    if 0 < fraction < _MIN_FRACTION:
        return f"<{_MIN_FRACTION:.1%}"
    return f"{fraction:.0%}" if fraction in {0, 1} else f"{fraction:.1%}"


@_filter
def sum_counts(counts: Iterable[object]) -> int | None:
    """Return the sum of *counts*, or ``None`` if any of them is unknown."""
    total = 0
    for count in counts:
        if not isinstance(count, int):
            return None
        total += count
    return total


@_filter
def format_duration(value: timedelta | float | None) -> str:
    """Format a duration or a number of seconds approximately: ``3d 4h``, ``1.25s``, ``8ms``."""
    if value is None:
        return _NO_VALUE
    duration = value if isinstance(value, timedelta) else timedelta(seconds=value)
    if duration >= timedelta(seconds=10):
        return " ".join(largest_units(duration))
    seconds = max(duration.total_seconds(), 0)
    return f"{max(seconds * 1000, 1):.0f}ms" if 0 < seconds < 1 else f"{seconds:.3g}s"


@_filter
def format_period(duration: timedelta) -> str:
    """Format a round duration: ``1 day``, ``30 days``, ``1h 30m``."""
    days, remainder = divmod(duration, timedelta(days=1))
    return pluralize(days, "day") if days and not remainder else format_duration(duration)


@_filter
def format_bucket(seconds: float) -> str:
    """Name the interval of a chart's bar, to follow "per": ``minute``, ``30 minutes``."""
    return pluralize(round(seconds / 60), "minute").removeprefix("1 ")


@_filter
def format_since(start: timedelta | datetime) -> str:
    """Describe a period that ends now: ``in the last day``, ``since 2026-12-01 08:00:00 UTC``."""
    if isinstance(start, datetime):
        return f"since {format_timestamp(start)} UTC"
    return f"in the last {format_period(start).removeprefix('1 ')}"


@_filter
def format_until(end: timedelta | datetime) -> str:
    """Describe the end of a period: ``until 1 day ago``, ``until 2026-12-01 08:00:00 UTC``."""
    if isinstance(end, datetime):
        return f"until {format_timestamp(end)} UTC"
    return f"until {format_period(end)} ago"


@_filter
def format_timestamp(value: datetime, timespec: str = "seconds") -> str:
    """Format a date and time in UTC."""
    return value.astimezone(UTC).replace(tzinfo=None).isoformat(" ", timespec)


@_filter
def format_time(value: datetime, timespec: str = "minutes") -> str:
    """Format a time of day in UTC."""
    return value.astimezone(UTC).time().isoformat(timespec)


@_filter
def shorten_id(job_id: UUID | str) -> str:
    """Return the random end of a job ID. The start is a timestamp, which many jobs share."""
    return str(job_id)[-SHORT_ID_LENGTH:]


@_filter
def parse_uuid(value: str) -> UUID | None:
    """Return *value* as a UUID, or ``None`` if it is not one."""
    try:
        return UUID(value)
    except ValueError:
        return None


@_filter
def first_line(value: str, max_length: int = 160) -> str:
    """Return the first line of *value*, with an ellipsis if anything was cut."""
    line = value.strip().partition("\n")[0][:max_length]
    return line if line == value.strip() else line.rstrip() + "…"


@_filter
def shorten(name: str, max_length: int) -> str:
    """Shorten *name* for a label in an SVG, keeping its end, where dotted names differ.

    Such a label cannot contain markup, so invisible characters become U+FFFD instead of going through `sanitize`.
    """
    visible = "".join("\N{REPLACEMENT CHARACTER}" if _is_invisible(character) else character for character in name)
    return visible if len(visible) <= max_length else "…" + visible[1 - max_length :]


@_filter
def preview(payload: RawJson) -> str:
    """Return the start of a payload that is already masked, without the braces of an object."""
    if payload.text == TOO_LARGE:
        return "(too large to preview)"
    text = payload.text[1:-1] if payload.text.startswith("{") else payload.text
    return first_line(_INDENTATION.sub(" ", text))


@_filter
def sanitize(value: object) -> Markup:
    """Escape *value* for HTML, and show invisible or direction-changing characters as code points."""
    string = str(value)
    replacements = {
        ord(character): f'<span class="codepoint">U+{ord(character):04X}</span>'
        for character in set(string)
        if _is_invisible(character)
    }
    return Markup(str(escape(string)).translate(replacements))  # noqa: S704 - escaped first


def _is_invisible(character: str) -> bool:
    return character not in "\n\t" and unicodedata.category(character) in _INVISIBLE_CATEGORIES
