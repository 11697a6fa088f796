"""Computes the small charts of the dashboard: SVG paths, scales, labels and a summary for screen readers.

The templates have the markup, the style sheet the colours. A chart is one unit wide for each bucket and `HEIGHT` units
high; the page stretches it to any width.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from sqlalchemy_brooq.admin.stats import Series
from sqlalchemy_brooq.web import formatting

HEIGHT: Final = 100
BAR: Final = 0.76
"""The width of a bar, as a part of its bucket."""
TICKS: Final = 4
"""The number of parts into which the time labels divide a chart."""
_LOWEST: Final = 3
"""The least height of a bar, so that a single job is visible beside a million."""


@dataclass(frozen=True, slots=True)
class Period:
    """A period up to now, divided into buckets of the same length."""

    name: str
    length: timedelta
    buckets: int


HOUR: Final = Period("Last hour", timedelta(hours=1), 60)
DAY: Final = Period("Last day", timedelta(days=1), 48)


@dataclass(frozen=True, slots=True)
class Bucket:
    """One part of a period, and how many jobs ended in it."""

    at: int
    """Its position from the left, from 0."""
    begin: datetime
    label: str
    done: int
    dead: int
    canceled: int

    @property
    def total(self) -> int:
        """How many jobs ended in it, in any state."""
        return self.done + self.dead + self.canceled


@dataclass(frozen=True, slots=True)
class Band:
    """Bars that share a scale."""

    top: int
    """The number of jobs that the full height stands for."""
    paths: dict[str, str]
    """The bars of each terminal state, as one SVG path."""


@dataclass(frozen=True, slots=True)
class Chart:
    """How many jobs ended over a period. Dead jobs have a scale of their own, as one in a thousand matters too."""

    name: str
    summary: str
    buckets: list[Bucket]
    ended: Band
    died: Band
    ticks: list[str]
    """The time labels, at equal distances from left to right."""

    @property
    def total(self) -> int:
        """How many jobs ended in the whole period."""
        return sum(one.total for one in self.buckets)


@dataclass(frozen=True, slots=True)
class Spark:
    """A chart that fits into a line of text."""

    buckets: int
    summary: str
    paths: dict[str, str]


def summed(series: Iterable[Series], buckets: int) -> Series:
    """Add up *series*, bucket by bucket; each has *buckets* of them."""
    found = list(series)
    kinds = ("done", "dead", "canceled")
    columns = ([getattr(one, kind) for one in found] for kind in kinds)
    return Series(*([sum(each) for each in zip(*column, strict=True)] or [0] * buckets for column in columns))


def chart(period: Period, moments: Sequence[datetime], counts: Series) -> Chart:
    """Return the chart of *counts* over *period*, whose buckets begin at *moments*."""
    width = period.length / period.buckets
    buckets = [
        Bucket(at, begin, f"{formatting.clock(begin)} to {formatting.clock(begin + width)}", *each)
        for at, (begin, *each) in enumerate(zip(moments, counts.done, counts.dead, counts.canceled, strict=True))
    ]
    return Chart(
        period.name,
        _summary(period.name, buckets, width),
        buckets,
        _stacked({"done": counts.done, "canceled": counts.canceled}),
        _stacked({"dead": counts.dead}),
        _ticks(moments, period.length),
    )


def spark(name: str, counts: Series) -> Spark:
    """Return the small chart of *counts*, with the dead jobs at the bottom, where they are seen first.

    Each bar stands for two buckets, since there is little room.
    """
    parts = {"dead": _paired(counts.dead), "done": _paired(counts.done), "canceled": _paired(counts.canceled)}
    sums = ", ".join(f"{sum(values):,} {kind}" for kind, values in parts.items() if kind == "done" or any(values))
    top = max((sum(each) for each in zip(*parts.values(), strict=True)), default=0)
    return Spark(len(parts["done"]), f"{name}: {sums}", _paths(parts, max(top, 1)))


def _paired(values: Sequence[int]) -> list[int]:
    return [sum(values[at : at + 2]) for at in range(0, len(values), 2)]


def nice(most: float) -> int:
    """Return the end of a scale that has room for *most*: 1, 2, 4, 6, 8 or 10 times a power of ten."""
    if most <= 1:
        return 1
    power = 10 ** math.floor(math.log10(most))
    return next(int(step * power) for step in (1, 2, 4, 6, 8, 10) if step * power >= most)


def _stacked(parts: Mapping[str, Sequence[int]]) -> Band:
    top = nice(max((sum(each) for each in zip(*parts.values(), strict=True)), default=0))
    return Band(top, _paths(parts, top))


def _paths(parts: Mapping[str, Sequence[int]], top: int) -> dict[str, str]:
    """Return the bars of each part, stacked on those of the parts before it."""
    paths: dict[str, str] = {}
    floors = [0] * len(next(iter(parts.values()), ()))
    for kind, values in parts.items():
        bars: list[str] = []
        for at, value in enumerate(values):
            if value:
                height = max(round(value / top * HEIGHT), _LOWEST)
                bars.append(_bar(at, floors[at], height))
                floors[at] += height
        if bars:
            paths[kind] = "".join(bars)
    return paths


def _bar(at: int, floor: int, height: int) -> str:
    bottom, ceiling = HEIGHT - floor, max(HEIGHT - floor - height, 0)
    return f"M{at + (1 - BAR) / 2:g} {bottom}V{ceiling}h{BAR:g}V{bottom}z"


def _ticks(moments: Sequence[datetime], period: timedelta) -> list[str]:
    if not moments:
        return []
    times = (moments[0] + period * part / TICKS for part in range(TICKS))
    return [*map(formatting.clock, times), "now"]


def _summary(name: str, buckets: Sequence[Bucket], width: timedelta) -> str:
    done, dead, canceled = (sum(getattr(one, kind) for one in buckets) for kind in ("done", "dead", "canceled"))
    words = f"{name}: {done:,} done, {dead:,} dead, {canceled:,} canceled"
    if not done + dead + canceled:
        return words
    peak = max(buckets, key=lambda one: one.total)
    return f"{words}; the most in {formatting.brief(width)}: {peak.total:,}, at {formatting.clock(peak.begin)} UTC"
