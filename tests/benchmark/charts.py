"""Draws the published results as SVG charts. Requires the ``charts`` dependency group.

The charts are transparent and readable on light and dark backgrounds. The SVG output is reproducible.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final

from tests.benchmark import goals
from tests.benchmark.report import by_repetition, load_results, values_of
from tests.benchmark.runner import Result
from tests.benchmark.soak import Sample, load_samples

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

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
BAR_HEIGHT: Final = 0.4
SOAK_PANELS: Final = {
    "Jobs per second": {"started_per_s": "started", "enqueued_per_s": "enqueued"},
    "Rows": {"rows": ""},
    "Size, MB": {"table_mb": "table", "index_mb": "indexes"},
    "Pickup latency, ms": {"p50_ms": "p50", "p99_ms": "p99"},
    "Worker memory, MB": {"worker_mb": ""},
}


def draw(document: Mapping[str, Any], soak_document: Mapping[str, Any] | None, directory: Path) -> None:
    """Draw the charts that have results into *directory*."""
    with _chart(directory / "drains", height=4.8) as figure:
        _plot_drains(figure.subplots(), load_results(document))
    if soak_document:
        with _chart(directory / "soak", height=8) as figure:
            _plot_soak(figure, load_samples(soak_document))


@contextmanager
def _chart(path: Path, height: float) -> Iterator[Figure]:
    import matplotlib as mpl
    from matplotlib.figure import Figure

    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(9, height), layout="constrained")
        yield figure
        figure.savefig(path.with_suffix(".svg"), transparent=True, metadata={"Date": None})


def _drain_rates(results: Sequence[Result], scenario: str) -> dict[str, list[float]]:
    return {
        name: rates
        for name in dict.fromkeys(result.contestant for result in results)
        if (rates := values_of(by_repetition(results, scenario, "1 process", name), "jobs/s"))
    }


def _plot_drains(axes: Axes, results: Sequence[Result]) -> None:
    tuned, defaults = _drain_rates(results, "queues"), _drain_rates(results, "defaults")
    names = sorted(tuned, key=lambda name: median(tuned[name]), reverse=True)
    for row, name in enumerate(names):
        bars = [(tuned[name], ""), *([(defaults[name], " with default settings")] if name in defaults else [])]
        for index, (rates, note) in enumerate(bars):
            position = row + (index - (len(bars) - 1) / 2) * BAR_HEIGHT
            axes.barh(position, median(rates), height=BAR_HEIGHT, color=_colors(name)[index])
            axes.hlines(position, min(rates), max(rates), color=TEXT_COLOR, lw=1)
            label = f"{median(rates):,.0f}{note}"
            axes.annotate(label, (max(rates), position), (4, 0), textcoords="offset points", va="center", fontsize=9)
    axes.set_yticks(range(len(names)), names)
    axes.invert_yaxis()
    axes.margins(x=0.12)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set_title("Empty jobs per second in one process, tuned (median and range)", loc="left", fontsize=12)


def _plot_soak(figure: Figure, samples: Sequence[Sample]) -> None:
    minutes = [sample.seconds / 60 for sample in samples]
    panels = figure.subplots(len(SOAK_PANELS), sharex=True)
    for axes, (title, lines) in zip(panels, SOAK_PANELS.items(), strict=True):
        for (field, label), color in zip(lines.items(), (OUR_COLORS[0], PEER_COLORS[0]), strict=False):
            axes.plot(minutes, [getattr(sample, field) for sample in samples], color=color, label=label)
        if "p99_ms" in lines:
            axes.set_yscale("symlog", linthresh=1)
        axes.set_ylim(0, axes.get_ylim()[1] * 1.1)
        axes.yaxis.set_major_formatter("{x:,.10g}")
        axes.set_title(title, loc="left", fontsize=11)
        if len(lines) > 1:
            axes.legend(loc="center left", bbox_to_anchor=(1, 0.5))
    panels[-1].set_xlim(left=0)
    panels[-1].set_xlabel("minutes")


def _colors(contestant: str) -> tuple[str, str]:
    if contestant.startswith("brooq"):
        return OUR_COLORS
    return BASELINE_COLORS if contestant.startswith(goals.BARE) else PEER_COLORS
