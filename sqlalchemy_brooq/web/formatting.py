"""Formats numbers, times, durations and text for the pages.

Text from the database is never trusted. It is escaped for HTML, and characters that are invisible or that change the
direction of the text are replaced by their numbers.
"""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import Any, Final
from uuid import UUID

from markupsafe import Markup, escape

from sqlalchemy_brooq.admin.jobs import format_iso
from sqlalchemy_brooq.util import pluralize
from sqlalchemy_brooq.util.durations import largest_units

UNKNOWN: Final = "unknown"
DASH: Final = "\N{EN DASH}"
CUT: Final = "…"
LINE: Final = 160
"""The maximum number of characters that a cell shows of a text."""
_TAIL: Final = 8
_PLAIN_SPACES: Final = frozenset(" \n\t")
#: Control, format (what turns the direction is among it), surrogate, private, unassigned; ends of lines and paragraphs.
_UNSEEN: Final = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})


def number(count: float | None) -> str:
    """Return *count* with thousands separators; ``None`` means unknown."""
    if count is None:
        return UNKNOWN
    return f"{count:,}" if isinstance(count, int) else f"{count:,.1f}"


def short(count: int) -> str:
    """Return a round *count* in a short form, for example ``40k`` or ``2M``."""
    for unit, size in (("G", 1_000_000_000), ("M", 1_000_000), ("k", 1_000)):
        if count >= size:
            return f"{count / size:g}{unit}"
    return str(count)


def share(part: float | None) -> str:
    """Return a fraction as a percentage. Only an exact zero is shown as ``0%``."""
    if part is None:
        return DASH
    if 0 < part < 0.001:  # noqa: PLR2004 - the finest that is shown
        return "<0.1%"
    return f"{part:.0%}" if part in {0, 1} else f"{part:.1%}"


def brief(duration: timedelta | float | None) -> str:
    """Return *duration* in its one or two largest units, for example ``3d 4h``, ``1.25s`` or ``8ms``. A number means
    seconds.
    """
    if duration is None:
        return DASH
    rest = duration if isinstance(duration, timedelta) else timedelta(seconds=duration)
    if rest < timedelta(seconds=10):
        return _fine(max(rest, timedelta(0)))
    return " ".join(largest_units(rest))


def _fine(duration: timedelta) -> str:
    milliseconds = duration / timedelta(milliseconds=1)
    if milliseconds < 1000:  # noqa: PLR2004 - a second
        return "0s" if not milliseconds else f"{max(milliseconds, 1):.0f}ms"
    return f"{milliseconds / 1000:.2f}".rstrip("0").rstrip(".") + "s"


def moment(at: datetime, *, fine: bool = False) -> str:
    """Return *at* in UTC with seconds; if *fine*, with milliseconds."""
    return at.astimezone(UTC).replace(tzinfo=None).isoformat(" ", "milliseconds" if fine else "seconds")


def clock(at: datetime, *, fine: bool = False) -> str:
    """Return the time of day in UTC with minutes; if *fine*, with seconds."""
    return f"{at.astimezone(UTC):%H:%M:%S}" if fine else f"{at.astimezone(UTC):%H:%M}"


def tail(job_id: UUID | str) -> str:
    """Return the last characters of an ID. They are random, while the first ones are similar for jobs of about the
    same time.
    """
    return str(job_id)[-_TAIL:]


def text(value: object) -> Markup:
    """Return *value* escaped for HTML, with the numbers of invisible characters instead of these."""
    return Markup("").join(_marked(str(value)))


def _marked(value: str) -> Iterator[Markup]:
    for unseen, characters in groupby(value, key=_is_unseen):
        if not unseen:
            yield escape("".join(characters))
            continue
        for character in characters:
            yield Markup('<span class="unseen">U+{:04X}</span>').format(ord(character))


def _is_unseen(character: str) -> bool:
    return character not in _PLAIN_SPACES and unicodedata.category(character) in _UNSEEN


def first_line(value: str, room: int = LINE) -> str:
    """Return the first line of *value*, shortened to *room* characters."""
    line = value.strip().partition("\n")[0]
    return line if len(line) <= room and line == value.strip() else line[:room].rstrip() + CUT


def document(value: Any) -> str:
    """Return a payload or a result as indented JSON. A string is assumed to be JSON already."""
    raw = getattr(value, "text", value)
    return raw if isinstance(raw, str) else json.dumps(raw, indent=4, ensure_ascii=False, default=str)


def lately(since: timedelta | datetime) -> str:
    """Return the time from *since* until now in words, for example ``within the last day``."""
    return f"since {moment(since)} UTC" if isinstance(since, datetime) else f"within the last {span(since)}"


def span(duration: timedelta) -> str:
    """Return a round *duration* in words, for example ``day``, ``30 days`` or ``90m``."""
    days, rest = divmod(duration, timedelta(days=1))
    if rest or not days:
        return "hour" if duration == timedelta(hours=1) else brief(duration)
    return "day" if days == 1 else pluralize(days, "day")


def is_id(value: object) -> bool:
    """Return whether *value* is a valid ID of a job."""
    try:
        UUID(str(value))
    except ValueError:
        return False
    return True


FILTERS: Final[dict[str, Callable[..., Any]]] = {
    "brief": brief,
    "clock": clock,
    "counted": pluralize,
    "document": document,
    "first_line": first_line,
    "is_id": is_id,
    "moment": moment,
    "number": number,
    "share": share,
    "short": short,
    "span": span,
    "iso": format_iso,
    "lately": lately,
    "tail": tail,
    "text": text,
}
"""The filters of the templates, by their names."""
