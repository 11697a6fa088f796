"""Draws the published soak test as an SVG chart. Requires the ``charts`` dependency group.

The chart is transparent and readable on light and dark backgrounds. The SVG output is reproducible.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from tests.benchmark.soak import Sample, load_samples

if TYPE_CHECKING:
    from matplotlib.figure import Figure

TEXT_COLOR: Final = "#7a808a"
LINE_COLORS: Final = ("#2f81f7", "#c2703d")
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
SOAK_PANELS: Final = {
    "Jobs per second": {"started_per_s": "started", "enqueued_per_s": "enqueued"},
    "Rows": {"rows": ""},
    "Size, MB": {"table_mb": "table", "index_mb": "indexes"},
    "Pickup latency, ms": {"p50_ms": "p50", "p99_ms": "p99"},
    "Worker memory, MB": {"worker_mb": ""},
}


def draw_soak(document: Mapping[str, Any], directory: Path) -> None:
    """Draw the samples of a soak test into *directory*."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(9, 8), layout="constrained")
        _plot_soak(figure, load_samples(document))
        figure.savefig(directory / "soak.svg", transparent=True, metadata={"Date": None})


def _plot_soak(figure: Figure, samples: Sequence[Sample]) -> None:
    minutes = [sample.seconds / 60 for sample in samples]
    panels = figure.subplots(len(SOAK_PANELS), sharex=True)
    for axes, (title, lines) in zip(panels, SOAK_PANELS.items(), strict=True):
        for (field, label), color in zip(lines.items(), LINE_COLORS, strict=False):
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
