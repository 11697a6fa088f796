"""Formats results as Markdown tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import median
from typing import Any, Final

from tests.benchmark.runner import Result
from tests.benchmark.scenarios import SCENARIOS
from tests.benchmark.trial import Metrics

#: The contestants that the others are compared with.
BASELINES: Final = ("bare SQL", "PgQueuer, asyncpg")

Repetitions = Mapping[int, Metrics]


def load_results(document: Mapping[str, Any]) -> list[Result]:
    return [Result(**fields) for fields in document["results"]]


def format_report(document: Mapping[str, Any]) -> str:
    results = load_results(document)
    lines = [", ".join(f"{name} {value}" for name, value in document["about"].items())]
    for name, scenario in SCENARIOS.items():
        if any(result.scenario == name for result in results):
            lines += ["", f"### {scenario.title}", "", *format_table(name, results)]
    return "\n".join(lines)


def format_table(name: str, results: Sequence[Result]) -> Iterator[str]:
    """Yield the lines of the table for the scenario *name*, followed by its errors."""
    scenario = SCENARIOS[name]
    results = [result for result in results if result.scenario == name]
    baselines = [baseline for baseline in BASELINES if any(result.contestant == baseline for result in results)]
    first_metric = next(iter(scenario.metrics))
    columns = [*scenario.metrics, *(f"÷ {base}" for base in baselines)]
    yield format_row(["", "", *columns])
    yield "|---|---|" + "--:|" * len(columns)
    for case, contestant in dict.fromkeys((result.case, result.contestant) for result in results):
        measured = by_repetition(results, name, case, contestant)
        cells = [summarize(values_of(measured, metric), digits) for metric, digits in scenario.metrics.items()]
        for baseline in baselines:
            values = ratios(measured, by_repetition(results, name, case, baseline), first_metric, first_metric)
            cells.append("" if baseline == contestant else summarize(values, 2))
        yield format_row([case, contestant, *cells])
    yield from format_errors(results)


def format_errors(results: Iterable[Result]) -> list[str]:
    lines = [f"- {result.contestant}, {result.case}: {result.error}" for result in results if result.error]
    return ["", *dict.fromkeys(lines)] if lines else []


def format_row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def by_repetition(results: Sequence[Result], scenario: str, case: str, contestant: str) -> Repetitions:
    return {
        result.repetition: result.figures
        for result in results
        if (result.scenario, result.case, result.contestant) == (scenario, case, contestant) and not result.error
    }


def values_of(repetitions: Repetitions, metric: str) -> list[float]:
    return [metrics[metric] for metrics in repetitions.values() if metric in metrics]


def ratios(measured: Repetitions, base: Repetitions, metric: str, base_metric: str) -> list[float]:
    """Divide each value by the base value from the same repetition."""
    pairs = [(measured[index].get(metric), base[index].get(base_metric)) for index in measured if index in base]
    return [value / base_value for value, base_value in pairs if value is not None and base_value]


def summarize(values: Sequence[float], digits: int) -> str:
    """Format the median and, for several values, their range."""
    if not values:
        return "-"
    middle, low, high = (f"{value:,.{digits}f}" for value in (median(values), min(values), max(values)))
    return middle if len(values) == 1 else f"{middle} ({low} to {high})"
