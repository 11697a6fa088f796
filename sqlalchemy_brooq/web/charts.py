"""Geometry and labels of the SVG charts.

A chart is one unit wide per bucket and `HEIGHT` units high; the stylesheet stretches it to fit.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, TypeAlias

from sqlalchemy_brooq.admin.backlog import MINUTE, BacklogForecast
from sqlalchemy_brooq.admin.durations import Durations
from sqlalchemy_brooq.admin.stats import Throughput
from sqlalchemy_brooq.web.formatting import format_duration, format_time

HEIGHT: Final = 100
_MIN_BAR_HEIGHT: Final = 3  # keeps one job visible next to a million
_BAR_WIDTH: Final = 0.76
_TICK_COUNT: Final = 4
_TIME_UNITS: Final = (86_400, 3_600, 60, 1, 0.001)  # seconds
_STATES: Final = ("done", "dead", "canceled")

_Counts: TypeAlias = Mapping[str, Sequence[int]]
"""Jobs per bucket, by state."""


class Chart:
    """Finished jobs over time, of one *topic* or summed over all.

    Dead jobs are plotted on a separate scale, because even one in a thousand matters.
    """

    def __init__(self, title: str, throughput: Throughput, topic: str | None = None) -> None:
        starts, width = throughput.bucket_starts, timedelta(seconds=throughput.width_seconds)
        counts = _sum_topics(throughput, list(throughput.topics) if topic is None else [topic])
        self.title = title
        self.buckets = [
            _Bucket(index, start, start + width, *(counts[state][index] for state in _STATES))
            for index, start in enumerate(starts)
        ]
        self.main_plot = _Plot({"done": counts["done"], "canceled": counts["canceled"]})
        self.dead_plot = _Plot({"dead": counts["dead"]})
        self.ticks = _ticks(starts, width)
        self.summary = _summarize(title, counts)
        peak = max(self.buckets, key=lambda bucket: bucket.total)
        self.is_empty = not peak.total
        if peak.total:
            self.summary += f"; peak of {peak.total:,} per {format_duration(width)} at {format_time(peak.start)} UTC"


class BacklogChart:
    """Enqueued jobs as a line, over finished jobs as bars. The backlog has grown where the line is above the bars."""

    def __init__(self, backlog: BacklogForecast) -> None:
        labels = [_format_interval(start, start + MINUTE) for start in backlog.minutes]
        self.buckets = list(zip(labels, backlog.enqueued, backlog.finished, strict=True))
        self.maximum = round_up_axis(max(*backlog.enqueued, *backlog.finished))
        self.paths = _stack_bars({"finished": backlog.finished}, self.maximum)
        heights = [round(HEIGHT * (1 - count / self.maximum), 1) for count in backlog.enqueued]
        self.line = f"M0 {heights[0]:g}" + "".join(f"V{height:g}h1" for height in heights)
        self.ticks = _ticks(backlog.minutes, MINUTE)
        self.summary = _summarize("Last hour", {"enqueued": backlog.enqueued, "finished": backlog.finished})


class DurationChart:
    """The p50 and p95 of a topic over time, with one plot for the run time and one for the waiting time."""

    def __init__(self, durations: Durations) -> None:
        starts, width = durations.bucket_starts, timedelta(seconds=durations.width_seconds)
        self.buckets = [
            (_format_interval(start, start + width), bucket)
            for start, bucket in zip(starts, durations.buckets, strict=True)
        ]
        self.run_plot = _PercentilePlot([(each.run_p50_seconds, each.run_p95_seconds) for each in durations.buckets])
        self.wait_plot = _PercentilePlot([(each.wait_p50_seconds, each.wait_p95_seconds) for each in durations.buckets])
        self.ticks = _ticks(starts, width)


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
        return _format_interval(self.start, self.end)


class _Plot:
    """Stacked bars on one axis."""

    def __init__(self, counts: _Counts) -> None:
        self.maximum = round_up_axis(_tallest_stack(counts))
        self.paths = _stack_bars(counts, self.maximum)


class _PercentilePlot:
    """Bars for the p95, with those for the p50 in front of them. `maximum` is a round number of a unit of time."""

    def __init__(self, pairs: Sequence[tuple[float | None, float | None]]) -> None:
        self.pairs = pairs
        highest = max(p95 or 0 for _, p95 in pairs)
        unit = next((unit for unit in _TIME_UNITS if highest >= unit), _TIME_UNITS[-1])
        self.maximum = round_up_axis(math.ceil(highest / unit)) * unit
        self.paths = {
            **_stack_bars({"p95": [p95 or 0 for _, p95 in pairs]}, self.maximum),
            **_stack_bars({"p50": [p50 or 0 for p50, _ in pairs]}, self.maximum),
        }


def round_up_axis(value: int) -> int:
    """Round *value* up to 1, 2, 4, 6 or 8 times a power of ten."""
    power = 10 ** math.floor(math.log10(max(value, 1)))
    return next(int(step * power) for step in (1, 2, 4, 6, 8, 10) if step * power >= value)


def _ticks(starts: Sequence[datetime], width: timedelta) -> list[str]:
    interval = width * len(starts) / _TICK_COUNT
    return [*(format_time(starts[0] + interval * index) for index in range(_TICK_COUNT)), "now"]


def _format_interval(start: datetime, end: datetime) -> str:
    return f"{format_time(start)} to {format_time(end)}"


def _sum_topics(throughput: Throughput, topics: Sequence[str]) -> _Counts:
    selected = [throughput.topics[topic] for topic in topics if topic in throughput.topics]
    zeros = [0] * len(throughput.bucket_starts)
    series = {state: [zeros, *(getattr(each, state) for each in selected)] for state in _STATES}
    return {state: [sum(bucket) for bucket in zip(*counts, strict=True)] for state, counts in series.items()}


def _tallest_stack(counts: _Counts) -> int:
    return max(sum(stack) for stack in zip(*counts.values(), strict=True))


def _stack_bars(counts: Mapping[str, Sequence[float]], maximum: float) -> dict[str, str]:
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
