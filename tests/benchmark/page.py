"""Generates the parts of docs/performance.md between ``<!-- figures: NAME -->`` and ``<!-- end of figures -->``."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.benchmark import goals
from tests.benchmark.contestants.peers import PEERS
from tests.benchmark.report import (
    by_repetition,
    format_errors,
    format_row,
    format_table,
    load_results,
    summarize,
    values_of,
)
from tests.benchmark.runner import PUBLISHED_PLANS, Result

PAGE_PATH: Final = Path(__file__).parents[2] / "docs/performance.md"
RESULTS_PATH: Final = PAGE_PATH.parent / "performance/figures.json"

_SECTION: Final = re.compile(r"(<!-- figures: (\w+) -->).*?(<!-- end of figures -->)", re.DOTALL)


class Column(NamedTuple):
    """A column of the overview table."""

    scenario: str
    case: str
    metrics: Sequence[str] = ("jobs/s",)
    digits: int = 0

    def cell(self, results: Sequence[Result], contestant: str) -> str:
        if not (measured := by_repetition(results, self.scenario, self.case, contestant)):
            return ""
        return " / ".join(summarize(values_of(measured, metric), self.digits) for metric in self.metrics)


OVERVIEW_SCENARIOS: Final = ("queues", "bulk", "single", "pickup")
OVERVIEW_COLUMNS: Final = {
    "bulk enqueue, jobs/s": Column("bulk", "without keys"),
    "single enqueue, jobs/s": Column("single", "queue.enqueue"),
    "drain, 1 process, jobs/s": Column("queues", "1 process"),
    "drain, 2 processes, jobs/s": Column("queues", "2 processes"),
    "pickup at 10 jobs/s, p50 / p99 ms": Column("pickup", "10 jobs/s", ["p50 ms", "p99 ms"], 1),
    "WAL of a drain, B/job": Column("queues", "1 process", ["WAL B/job"]),
}
#: The first cells of an extra row for this library.
ORM_COLUMNS: Final = (
    Column("bulk", "without keys", ["jobs/s with construction"]),
    Column("single", "session.add, commit"),
)


def render_page(text: str, document: Mapping[str, Any]) -> str:
    """Return *text* with its generated sections updated from *document*."""
    results = load_results(document)

    def replace(match: re.Match[str]) -> str:
        start, name, end = match.groups()
        return "\n".join([start, "", *_section(name, document["about"], results), "", end])

    return _SECTION.sub(replace, text)


def _section(name: str, about: Mapping[str, str], results: Sequence[Result]) -> Iterable[str]:
    match name:
        case "about":
            return ["; ".join(f"{key} {value}" for key, value in about.items() if not key.startswith("used by ")) + "."]
        case "peers":
            return _peers_table(about)
        case "overview":
            return _overview_table(results)
        case "goals":
            rows = [format_row(goal.cells(results)) for goal in goals.GOALS]
            return ["| | required | goal | measured | |", "|---|--:|--:|--:|---|", *rows]
    return [*format_table(name, results), *_command_block(PUBLISHED_PLANS[name].command())]


def _peers_table(about: Mapping[str, str]) -> Iterator[str]:
    yield "| queue | version | dependencies | drain settings |"
    yield "|---|---|---|---|"
    for peer in PEERS.values():
        version = about.get(peer.packages[0], about.get(peer.label, "-"))
        yield format_row([peer.label, version, about.get(f"used by {peer.label}", "-"), peer.settings])


def _overview_table(results: Sequence[Result]) -> Iterator[str]:
    results = [result for result in results if result.scenario in OVERVIEW_SCENARIOS]
    yield format_row(["queue", *OVERVIEW_COLUMNS])
    yield "|---|" + "--:|" * len(OVERVIEW_COLUMNS)
    for contestant in dict.fromkeys(result.contestant for result in results):
        yield format_row([contestant, *(column.cell(results, contestant) for column in OVERVIEW_COLUMNS.values())])
        if contestant == goals.ASYNC:
            cells = [column.cell(results, contestant) for column in ORM_COLUMNS]
            yield format_row([f"{contestant}, with ORM overhead", *cells, *[""] * (len(OVERVIEW_COLUMNS) - len(cells))])
    yield from format_errors(results)
    only = " ".join(f"--only {name}" for name in OVERVIEW_SCENARIOS)
    yield from _command_block(f"python -m tests.benchmark publish {only} --json figures.json")


def _command_block(command: str) -> list[str]:
    return ["", "<!-- not run: benchmark -->", "```shell", command, "```"]
