"""Draws the published results as SVG and PNG charts. Requires the ``charts`` dependency group.

The charts are transparent and readable on light and dark backgrounds. The SVG output is reproducible.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final

from tests.benchmark import goals
from tests.benchmark.report import by_repetition, load_results, ratios
from tests.benchmark.runner import Result

if TYPE_CHECKING:
    from matplotlib.axes import Axes

TEXT_COLOR: Final = "#7a808a"
OUR_COLORS: Final = ("#2f81f7", "#8ab8f5")
PEER_COLORS: Final = ("#c2703d", "#dba981")
BASELINE_COLORS: Final = ("#7a808a", "#adb2ba")
STYLE: Final[Any] = {
    "font.family": "DejaVu Sans",
    "font.size": 11,
    "svg.fonttype": "none",
    "svg.hashsalt": "sqlalchemy-brooq",
    "axes.edgecolor": TEXT_COLOR,
    "axes.labelcolor": TEXT_COLOR,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "xtick.color": TEXT_COLOR,
    "ytick.color": TEXT_COLOR,
    "text.color": TEXT_COLOR,
    "axes.titlecolor": TEXT_COLOR,
    "legend.frameon": False,
}


@dataclass(frozen=True)
class Bar:
    """A median and its range."""

    label: str
    value: float
    low: float
    high: float

    @classmethod
    def from_values(cls, label: str, values: Sequence[float]) -> Bar:
        return cls(label, median(values), min(values), max(values))


def draw(document: Mapping[str, Any], directory: Path) -> Iterator[Path]:
    """Draw all charts into *directory* and yield their paths."""
    import matplotlib as mpl

    mpl.use("agg")
    from matplotlib import pyplot as plt

    results = load_results(document)
    for name, (height, plot) in CHARTS.items():
        with mpl.rc_context(STYLE):
            figure, axes = plt.subplots(figsize=(9, height), layout="constrained")
            plot(axes, results)
            for suffix, extra in ((".svg", {"metadata": {"Date": None}}), (".png", {"dpi": 130})):
                path = directory / f"{name}{suffix}"
                figure.savefig(path, transparent=True, **extra)
                yield path
            plt.close(figure)


def _drain_rates(results: Sequence[Result]) -> Mapping[str, Sequence[Bar]]:
    """Return the bars for each process count, ordered by the single-process rate."""
    selected = [result for result in results if result.scenario == "queues"]
    names = dict.fromkeys(result.contestant for result in selected)
    by_case = {case: [*_bars(selected, case, names)] for case in ("1 process", "2 processes")}
    order = [bar.label for bar in sorted(by_case["1 process"], key=lambda bar: bar.value, reverse=True)]
    return {case: sorted(bars, key=lambda bar: (*order, bar.label).index(bar.label)) for case, bars in by_case.items()}


def _bars(selected: Sequence[Result], case: str, names: Mapping[str, None]) -> Iterator[Bar]:
    for name in names:
        if values := [metrics["jobs/s"] for metrics in by_repetition(selected, "queues", case, name).values()]:
            yield Bar.from_values(name, values)


def _latencies(results: Sequence[Result]) -> Mapping[str, Sequence[tuple[str, float, float]]]:
    """Return ``(queue, p50, p99)`` in milliseconds for each arrival rate, fastest first."""
    by_case: dict[str, list[tuple[str, float, float]]] = {}
    for scenario, case in (("pickup", "10 jobs/s"), ("flow", "1,000 jobs/s")):
        selected = [result for result in results if result.scenario == scenario and result.figures]
        rows: list[tuple[str, float, float]] = []
        for name in dict.fromkeys(result.contestant for result in selected):
            if measured := by_repetition(selected, scenario, case, name).values():
                p50, p99 = (median(metrics[percentile] for metrics in measured) for percentile in ("p50 ms", "p99 ms"))
                rows.append((name, p50, p99))
        by_case[case] = sorted(rows, key=lambda row: row[1])
    return by_case


def _relative_rates(results: Sequence[Result]) -> Sequence[Bar]:
    bars = []
    for label, scenario, case, base in (
        ("a million terminal rows", "history", "1,000,000 terminal rows", "an empty table"),
        ("a million rows of other topics", "backlog", "1,000,000 older rows of 50 other topics", "an empty table"),
        ("a million future rows", "backlog", "1,000,000 future rows", "an empty table"),
        ("a held snapshot, 300,000 jobs", "snapshot", "a held snapshot", "no snapshot"),
    ):
        measured, baseline = (by_repetition(results, scenario, name, goals.ASYNC) for name in (case, base))
        if values := ratios(measured, baseline, "jobs/s", "jobs/s"):
            bars.append(Bar.from_values(label, values))
    return bars


def _plot_drains(axes: Axes, results: Sequence[Result]) -> None:
    width = 0.38
    for index, (case, bars) in enumerate(_drain_rates(results).items()):
        positions = [position + (index - 0.5) * width for position in range(len(bars))]
        errors = [[bar.value - bar.low for bar in bars], [bar.high - bar.value for bar in bars]]
        axes.barh(
            positions,
            [bar.value for bar in bars],
            height=width,
            color=[_colors(bar.label)[index] for bar in bars],
            xerr=errors,
            error_kw={"ecolor": TEXT_COLOR, "capsize": 2, "lw": 1},
            label=case,
        )
        for position, bar in zip(positions, bars, strict=True):
            axes.annotate(f" {bar.value:,.0f}", (bar.high, position), va="center", fontsize=9)
        if index == 0:
            axes.set_yticks(range(len(bars)), [bar.label for bar in bars])
    axes.invert_yaxis()
    axes.margins(x=0.12)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set_title("Drain rate of no-op jobs, jobs/s: one process (top), two (bottom)", loc="left", fontsize=12)


def _plot_latencies(axes: Axes, results: Sequence[Result]) -> None:
    position, ticks = 0, []
    for case, rows in _latencies(results).items():
        axes.annotate(f"At {case}", (0, position), xycoords=("axes fraction", "data"), va="center", weight="bold")
        position += 1
        for name, p50, p99 in rows:
            colors = _colors(name)
            axes.plot([p50, p99], [position, position], color=colors[1], lw=3, zorder=1)
            axes.scatter([p50], [position], color=colors[0], s=45, zorder=2)
            axes.scatter([p99], [position], color=colors[0], marker="|", s=110, zorder=2)
            axes.annotate(
                f"{p50:.1f} / {p99:.1f}", (p99, position), (8, 0), textcoords="offset points", va="center", fontsize=9
            )
            ticks.append((position, name))
            position += 1
    axes.set_xscale("log")
    axes.margins(x=0.15)
    axes.xaxis.set_major_formatter("{x:,g}")
    axes.set_yticks([position for position, _ in ticks], [name for _, name in ticks])
    axes.set_ylim(position, -1)  # downwards, with room for the first heading
    axes.set_title(
        "From the producer's commit to the handler's start, ms: p50 (dot) and p99 (bar)", loc="left", fontsize=12
    )


def _plot_relative_rates(axes: Axes, results: Sequence[Result]) -> None:
    bars = _relative_rates(results)
    positions = range(len(bars))
    errors = [[bar.value - bar.low for bar in bars], [bar.high - bar.value for bar in bars]]
    axes.barh(
        positions,
        [bar.value for bar in bars],
        color=OUR_COLORS[0],
        height=0.5,
        xerr=errors,
        error_kw={"ecolor": TEXT_COLOR},
    )
    axes.axvline(1, color=TEXT_COLOR, lw=1, ls="--")
    for position, bar in zip(positions, bars, strict=True):
        axes.annotate(f"{bar.value:.2f}", (0.01, position), va="center", fontsize=10, color="white", weight="bold")
    axes.set_yticks(positions, [bar.label for bar in bars])
    axes.set_xlim(0, max([1.15, *(bar.high + 0.1 for bar in bars)]))
    axes.invert_yaxis()
    axes.set_title("Drain rate relative to an empty table", loc="left", fontsize=12)


def _colors(contestant: str) -> tuple[str, str]:
    if contestant.startswith("ours"):
        return OUR_COLORS
    return BASELINE_COLORS if contestant.startswith(goals.BARE) else PEER_COLORS


CHARTS: Final = {
    "drains": (5.5, _plot_drains),
    "latencies": (6.0, _plot_latencies),
    "flat": (2.4, _plot_relative_rates),
}
"""The height and plot function of each chart, by file name."""
