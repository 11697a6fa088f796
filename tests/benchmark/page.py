"""Generates the parts of docs/performance.md between ``<!-- figures: NAME -->`` and ``<!-- end of figures -->``."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from tests.benchmark import soak
from tests.benchmark.applications import CONCURRENCY, ROUND_TRIP_MS
from tests.benchmark.contestants.applications import APPLICATIONS
from tests.benchmark.contestants.peers import PEERS
from tests.benchmark.goals import THREADS
from tests.benchmark.report import by_repetition, format_errors, format_row, load_results, summarize, values_of
from tests.benchmark.runner import Result

PAGE_PATH: Final = Path(__file__).parents[2] / "docs/performance.md"
RESULTS_PATH: Final = PAGE_PATH.parent / "performance/figures.json"
SOAK_PATH: Final = RESULTS_PATH.with_name("soak.json")

_SECTION: Final = re.compile(r"(<!-- figures: (\w+) -->).*?(<!-- end of figures -->)", re.DOTALL)


class Column(NamedTuple):
    """A column of the overview table."""

    scenario: str
    case: str
    metric: str = "jobs/s"
    digits: int = 0
    shows_range: bool = False

    def cell(self, results: Sequence[Result], contestant: str) -> str:
        values = values_of(by_repetition(results, self.scenario, self.case, contestant), self.metric)
        return summarize(values if self.shows_range else [median(values)], self.digits) if values else ""


DEPLOYED_COLUMNS: Final = {
    "jobs/s": Column("application", f"{CONCURRENCY} at a time", shows_range=True),
    "CPU per job, ms": Column("application", f"{CONCURRENCY} at a time", "CPU ms/job", 1),
    f"servers {ROUND_TRIP_MS} ms away: jobs/s": Column("application", f"{ROUND_TRIP_MS} ms away", shows_range=True),
}
APPLICATION_COLUMNS: Final = {
    "jobs/s": Column("application", "default settings", shows_range=True),
    "CPU per job, ms": Column("application", "default settings", "CPU ms/job", 1),
    "pickup p50, ms": Column("application", "default settings", "p50 ms", 1),
    "pickup p95, ms": Column("application", "default settings", "p95 ms", 1),
}
OVERVIEW_COLUMNS: Final = {
    "drain, tuned, jobs/s": Column("queues", "1 process"),
    "drain, defaults, jobs/s": Column("defaults", "1 process"),
    "bulk enqueue, jobs/s": Column("bulk", "without keys", "jobs/s with construction"),
    "single enqueue, jobs/s": Column("single", "queue.enqueue"),
    "pickup p50, ms": Column("pickup", "10 jobs/s", "p50 ms", 1),
}
FLOW_COLUMNS: Final = {
    "pickup p50, ms": Column("flow", "1,000 jobs/s", "p50 ms", 1),
    "pickup p99, ms": Column("flow", "1,000 jobs/s", "p99 ms", 1),
    "rate reached, jobs/s": Column("flow", "1,000 jobs/s", "enqueued/s"),
    "in batches: p50, ms": Column("flow", "1,000 jobs/s in batches", "p50 ms", 1),
    "in batches: p99, ms": Column("flow", "1,000 jobs/s in batches", "p99 ms", 1),
    "in batches: jobs/s": Column("flow", "1,000 jobs/s in batches", "enqueued/s"),
}
EVERYDAY_ROWS: Final = {
    "add": "`session.add` and commit: of a job, or of an ordinary row",
    "transactional": "one insert on 8 threads: in a transactional task, or in a plain loop",
}
"""The label of each case."""
MIXED_COLUMNS: Final = {
    "quick jobs/s": ("quick jobs/s", 1),
    "their wait: p50, ms": ("p50 ms", 0),
    "p95, ms": ("p95 ms", 0),
    "not started, %": ("% not started", 0),
    "slow jobs/s": ("slow jobs/s", 1),
}
"""The metric and the decimal places of each column."""


def render_page(text: str, document: Mapping[str, Any], soak_document: Mapping[str, Any] | None) -> str:
    """Return *text* with its generated sections updated. Results may be missing."""
    results = load_results(document)
    sections: dict[str, Iterable[str]] = {
        "deployed": _comparison_table(DEPLOYED_COLUMNS, results),
        "application": _comparison_table(APPLICATION_COLUMNS, results),
        "applications": _applications_table(document["about"]),
        "mixed": _mixed_table(results),
        "overview": _comparison_table(OVERVIEW_COLUMNS, results),
        "about": [_format_about(document["about"])],
        "peers": _peers_table(document["about"]),
        "everyday": _everyday_table(results),
        "flow": _comparison_table(FLOW_COLUMNS, results),
        "workers": [_describe_idle_worker(results)],
        "soak": _soak_section(soak_document) if soak_document else ["Not measured."],
    }

    def replace(match: re.Match[str]) -> str:
        start, name, end = match.groups()
        return "\n".join([start, "", *sections[name], "", end])

    return _SECTION.sub(replace, text)


def _format_about(about: Mapping[str, str]) -> str:
    peers = {peer.packages[0] for peer in PEERS.values()}
    peers |= {application.package for application in APPLICATIONS.values() if application.requirements}
    facts = [f"{key} {value}" for key, value in about.items() if key not in peers and not key.startswith("used by ")]
    return f"Environment: {'; '.join(facts)}."


def _applications_table(about: Mapping[str, str]) -> Iterator[str]:
    yield f"| queue | version | defaults | {CONCURRENCY} at a time | guarantee |"
    yield "|---|---|---|---|---|"
    for spec in APPLICATIONS.values():
        version = about.get(spec.package, "-") if spec.has_pickup else ""  # otherwise it is not a queue
        options = f"`{spec.concurrent_options}`"
        if spec.concurrent_commands > 1:
            options = f"{spec.concurrent_commands} processes with {options}"
        yield format_row([spec.label, version, spec.defaults, options, spec.guarantee])


def _mixed_table(results: Sequence[Result]) -> Iterator[str]:
    selected = [result for result in results if result.scenario == "mixed"]
    if not selected:
        yield "Not measured."
        return
    yield format_row(["queue", "configuration", *MIXED_COLUMNS])
    yield "|---|---|" + "--:|" * len(MIXED_COLUMNS)
    specs = [spec for spec in APPLICATIONS.values() if spec.advised_workers]
    rows = [(spec.label, "default settings", "defaults") for spec in specs]
    rows += [(spec.label, "as advised", f"advised: {spec.advice}") for spec in specs]
    for label, case, configuration in rows:
        cells = {
            metric: Column("mixed", case, metric, digits).cell(selected, label)
            for metric, digits in MIXED_COLUMNS.values()
        }
        if any(values_of(by_repetition(selected, "mixed", case, label), "% not started")):
            cells |= {metric: f"≥ {cells[metric]}" for metric in ("p50 ms", "p95 ms")}
        yield format_row([label, configuration, *cells.values()])
    yield from format_errors(selected)


def _everyday_table(results: Sequence[Result]) -> Iterator[str]:
    yield "| transactions per second | with brooq | without a queue |"
    yield "|---|--:|--:|"
    for case, label in EVERYDAY_ROWS.items():
        cells = (Column("everyday", case, metric).cell(results, THREADS) for metric in ("jobs/s", "baseline/s"))
        yield format_row([label, *cells])


def _describe_idle_worker(results: Sequence[Result]) -> str:
    def cell(metric: str, digits: int = 0) -> str:
        return Column("idle", "all services", metric, digits).cell(results, "brooq, command")

    return (
        f"An idle worker holds {cell('connections')} connections, runs {cell('statements/s', 1)} statements per second"
        f" and uses {cell('MB')} MB of memory."
    )


def _peers_table(about: Mapping[str, str]) -> Iterator[str]:
    yield "| queue | version | tuned settings |"
    yield "|---|---|---|"
    for peer in PEERS.values():
        version = about.get(peer.packages[0], about.get(peer.label, "-"))
        yield format_row([peer.label, version, peer.settings])


def _comparison_table(columns: Mapping[str, Column], results: Sequence[Result]) -> Iterator[str]:
    selected = [result for column in columns.values() for result in results if result.scenario == column.scenario]
    if not selected:
        yield "Not measured."
        return
    yield format_row(["queue", *columns])
    yield "|---|" + "--:|" * len(columns)
    for contestant in dict.fromkeys(result.contestant for result in selected):
        yield format_row([contestant, *(column.cell(results, contestant) for column in columns.values())])
    yield from format_errors(selected)


def _soak_section(document: Mapping[str, Any]) -> list[str]:
    settings = (
        f"The producer enqueues {document['rate']:,} jobs per second in transactions of {soak.JOBS_PER_TRANSACTION}."
        f' The worker has `workers={soak.WORKERS}` and `retention_ttl="{document["ttl"]}"`.'
    )
    return [
        settings,
        "",
        "![Rate, rows, table size, pickup latency and worker memory over time.](performance/soak.svg)",
    ]
