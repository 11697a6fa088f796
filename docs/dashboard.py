"""Renders ``monitoring/dashboard.json`` as an SVG preview with seeded random data.

Run ``python docs/dashboard.py`` after changing the dashboard.
"""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Any, Final

DIRECTORY: Final = Path(__file__).parent / "monitoring"
COLUMN_WIDTH: Final = 40
ROW_HEIGHT: Final = 20
GAP: Final = 3
COLORS: Final = ("#73bf69", "#f2cc0c", "#5794f2", "#ff9830", "#b877d9")
VALUES: Final = {"Oldest ready job": "2.1 s", "Waiting": "38", "Died in the last hour": "0", "Busy slots": "62 %"}
LEGENDS: Final = {
    "{{topic}}": ["email.send", "invoice.print", "ledger.post"],
    "{{state}}": ["pending", "processing", "failed"],
    "{{outcome}}": ["failed", "canceled", "dead"],
    "{{reason}}": ["lease_expired", "shutdown"],
}


def render(dashboard: dict[str, Any]) -> str:
    """Return the dashboard as SVG."""
    panels = dashboard["panels"]
    height = max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in panels) * ROW_HEIGHT
    width = 24 * COLUMN_WIDTH
    body = "\n".join(line for panel in panels for line in _panel(panel))
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif"'
        f' font-size="11">\n<rect width="{width}" height="{height}" fill="#111217"/>\n{body}\n</svg>\n'
    )


def _panel(panel: dict[str, Any]) -> Iterator[str]:
    grid = panel["gridPos"]
    x, y = grid["x"] * COLUMN_WIDTH + GAP, grid["y"] * ROW_HEIGHT + GAP
    width, height = grid["w"] * COLUMN_WIDTH - 2 * GAP, grid["h"] * ROW_HEIGHT - 2 * GAP
    title = escape(panel["title"])
    if panel["type"] == "stat":
        yield f'<rect x="{x}" y="{y}" width="{width}" height="{height}" rx="2" fill="#2f6b3a"/>'
        yield f'<text x="{x + 8}" y="{y + 16}" fill="#fff">{title}</text>'
        value = VALUES.get(panel["title"])
        if value is None:
            raise SystemExit(
                f"the panel {panel['title']!r} has no value to show: add one to VALUES in docs/dashboard.py"
            )
        yield f'<text x="{x + 8}" y="{y + height - 14}" fill="#fff" font-size="26">{value}</text>'
        return
    yield f'<rect x="{x}" y="{y}" width="{width}" height="{height}" rx="2" fill="#181b1f" stroke="#2c3235"/>'
    yield f'<text x="{x + 8}" y="{y + 16}" fill="#ccccdc">{title}</text>'
    legends = [
        name for target in panel["targets"] for name in LEGENDS.get(target["legendFormat"], [target["legendFormat"]])
    ]
    legend_x = x + 8
    for number, name in enumerate(legends):
        color = COLORS[number % len(COLORS)]
        rng = random.Random(f"{title} {name}")  # noqa: S311 - sample data
        yield _curve(rng, x + 8, y + 26, width - 16, height - 52, color)
        yield f'<rect x="{legend_x}" y="{y + height - 15}" width="8" height="3" fill="{color}"/>'
        yield f'<text x="{legend_x + 12}" y="{y + height - 9}" fill="#ccccdc" font-size="10">{escape(name)}</text>'
        legend_x += 24 + 6 * len(name)


def _curve(rng: random.Random, x: float, y: float, width: float, height: float, color: str) -> str:
    level, points = rng.uniform(0.3, 0.7), []
    for step in range(61):
        level = min(max(level + rng.uniform(-0.08, 0.08), 0.05), 0.95)
        points.append(f"{x + width * step / 60:.1f},{y + height * (1 - level):.1f}")
    return f'<polyline points="{" ".join(points)}" fill="none" stroke="{color}" stroke-width="1.5"/>'


if __name__ == "__main__":
    source = json.loads((DIRECTORY / "dashboard.json").read_text())
    (DIRECTORY / "dashboard.svg").write_text(render(source))
