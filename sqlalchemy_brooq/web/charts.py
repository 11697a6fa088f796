"""Geometry and labels of the SVG throughput charts.

A chart is one unit wide per bucket and `HEIGHT` units high; the stylesheet stretches it to fit.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, TypeAlias

from sqlalchemy_brooq.admin.stats import Throughput
from sqlalchemy_brooq.web.formatting import format_duration, format_time

HEIGHT: Final = 100
_MIN_BAR_HEIGHT: Final = 3  # keeps one job visible next to a million
_BAR_WIDTH: Final = 0.76
_TICK_COUNT: Final = 4
_STATES: Final = ("done", "dead", "canceled")

_Counts: TypeAlias = Mapping[str, Sequence[int]]
"""Jobs per bucket, by state."""


class Chart:
    """Finished jobs over time, summed over all topics.

    Dead jobs are plotted on a separate scale, because even one in a thousand matters.
    """

    def __init__(self, title: str, throughput: Throughput) -> None:
        starts, width = throughput.bucket_starts, timedelta(seconds=throughput.width_seconds)
        counts = _sum_topics(throughput, list(throughput.topics))
        self.title = title
        self.buckets = [
            _Bucket(index, start, start + width, *(counts[state][index] for state in _STATES))
            for index, start in enumerate(starts)
        ]
        self.main_plot = _Plot({"done": counts["done"], "canceled": counts["canceled"]})
        self.dead_plot = _Plot({"dead": counts["dead"]})
        tick_interval = width * len(starts) / _TICK_COUNT
        self.ticks = [*(format_time(starts[0] + tick_interval * index) for index in range(_TICK_COUNT)), "now"]
        self.summary = _summarize(title, counts)
        peak = max(self.buckets, key=lambda bucket: bucket.total)
        self.is_empty = not peak.total
        if peak.total:
            self.summary += f"; peak of {peak.total:,} per {format_duration(width)} at {format_time(peak.start)} UTC"


class Sparkline:
    """An inline chart for one topic, with two buckets per bar and dead jobs at the bottom."""

    def __init__(self, title: str, throughput: Throughput, topic: str) -> None:
        counts = _sum_topics(throughput, [topic])
        pairs = range(0, len(throughput.bucket_starts), 2)
        bars = {state: [sum(counts[state][i : i + 2]) for i in pairs] for state in ("dead", "done", "canceled")}
        self.width = len(pairs)
        self.summary = _summarize(title, counts)
        self.paths = _stack_bars(bars, _tallest_stack(bars))


@dataclass(frozen=True, slots=True)
class _Bucket:
    index: int
    start: datetime
    end: datetime
    done: int
    dead: int
    canceled: int

    @property
    def total(self) -> int:
        return self.done + self.dead + self.canceled

    @property
    def label(self) -> str:
        return f"{format_time(self.start)} to {format_time(self.end)}"


class _Plot:
    """Stacked bars on one axis."""

    def __init__(self, counts: _Counts) -> None:
        self.maximum = round_up_axis(_tallest_stack(counts))
        self.paths = _stack_bars(counts, self.maximum)


def round_up_axis(value: int) -> int:
    """Round *value* up to 1, 2, 4, 6 or 8 times a power of ten."""
    power = 10 ** math.floor(math.log10(max(value, 1)))
    return next(int(step * power) for step in (1, 2, 4, 6, 8, 10) if step * power >= value)


def _sum_topics(throughput: Throughput, topics: Sequence[str]) -> _Counts:
    selected = [throughput.topics[topic] for topic in topics if topic in throughput.topics]
    buckets = range(len(throughput.bucket_starts))
    return {state: [sum(getattr(series, state)[i] for series in selected) for i in buckets] for state in _STATES}


def _tallest_stack(counts: _Counts) -> int:
    return max(sum(stack) for stack in zip(*counts.values(), strict=True))


def _stack_bars(counts: _Counts, maximum: int) -> dict[str, str]:
    """Return one SVG path per state, stacked from the bottom in the order of *counts*."""
    paths = dict.fromkeys(counts, "")
    for index, stack in enumerate(zip(*counts.values(), strict=True)):
        left, bottom = index + (1 - _BAR_WIDTH) / 2, HEIGHT
        for state, count in zip(counts, stack, strict=True):
            if count:
                top = bottom - max(round(count / maximum * HEIGHT), _MIN_BAR_HEIGHT)
                paths[state] += f"M{left:g} {bottom}V{max(top, 0)}h{_BAR_WIDTH:g}V{bottom}z"
                bottom = top
    return paths


def _summarize(title: str, counts: _Counts) -> str:
    """Describe a chart for screen readers."""
    return f"{title}: " + ", ".join(f"{sum(values):,} {state}" for state, values in counts.items())
