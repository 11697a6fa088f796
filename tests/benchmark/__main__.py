"""The benchmark's command line."""

from __future__ import annotations

import json
import math
import os
import platform
import signal
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click

from tests.benchmark import charts, comparison, goals, soak, steady
from tests.benchmark.applications import CORES
from tests.benchmark.contestants import load_contestant
from tests.benchmark.environments import InstallError
from tests.benchmark.page import PAGE_PATH, RESULTS_PATH, SOAK_PATH, render_page
from tests.benchmark.report import format_report, load_results
from tests.benchmark.runner import OURS, PEERS, PUBLISHED_PLANS, Plan, Result, run_plans
from tests.benchmark.scenarios import SCENARIOS
from tests.benchmark.server import Server

DEFAULT_CONTESTANTS: Final = (*OURS, "ours:command", "bare")
QUICK_SCALE: Final = 0.1
_FILE: Final = click.Path(dir_okay=False, path_type=Path)

_scale_option = click.option("--scale", type=click.FloatRange(0, min_open=True), help="Multiply all sizes by this.")
_url_option = click.option("--url", help="Superuser URL of a server to use instead of an embedded one.")


class _DefaultGroup(click.Group):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        has_command = args and args[0] in {*self.commands, "--help"}
        return super().parse_args(ctx, args if has_command else ["measure", *args])


@click.group(cls=_DefaultGroup)
def main() -> None:
    """Benchmark the queue. The default command is `measure`."""


@main.command()
@click.option("--only", multiple=True, type=click.Choice(list(SCENARIOS)), help="Run only this scenario.")
@click.option("--case", "cases", multiple=True, metavar="TEXT", help="Run only cases whose name contains TEXT.")
@click.option(
    "--contestant", "specs", multiple=True, default=DEFAULT_CONTESTANTS, show_default=True, help="Queue to run."
)
@click.option("--peers", is_flag=True, help="Include the other queue libraries.")
@click.option("--repeat", type=click.IntRange(1), help="Number of repetitions (default: 3).")
@_scale_option
@click.option("--quick", is_flag=True, help=f"Same as --repeat 1 --scale {QUICK_SCALE:g}.")
@_url_option
@click.option("--json", "output", type=_FILE, help="Write the results to this file.")
@click.option("--from", "saved", multiple=True, type=_FILE, help="Print saved results instead of measuring.")
def measure(
    only: tuple[str, ...],
    cases: tuple[str, ...],
    specs: tuple[str, ...],
    peers: bool,
    repeat: int | None,
    scale: float | None,
    quick: bool,
    url: str | None,
    output: Path | None,
    saved: tuple[Path, ...],
) -> None:
    """Run scenarios and print their results."""
    if saved:
        for path in saved:
            _print_report(json.loads(path.read_text()))
        return
    if peers:
        specs += PEERS
    repeat = repeat or (1 if quick else 3)
    scale = scale or (QUICK_SCALE if quick else 1.0)
    plans = [Plan(name, specs, repeat, cases, scale) for name in only or SCENARIOS]
    empty = [plan.scenario for plan in plans if not plan.measurements()]
    if empty and (only or len(empty) == len(plans)):
        raise click.UsageError("\n".join(map(_explain_empty_selection, empty)))
    _run(plans, url, output)


def _explain_empty_selection(scenario: str) -> str:
    contestants = ", ".join(PUBLISHED_PLANS[scenario].contestants)
    cases = ", ".join(repr(case.name) for case in SCENARIOS[scenario].cases)
    return f"nothing to measure in {scenario}: choose --contestant from {contestants}, and --case from {cases}"


@main.command()
@_url_option
@click.option(
    "--only", multiple=True, type=click.Choice(list(PUBLISHED_PLANS)), help="Replace only this scenario in the file."
)
@_scale_option
@click.option("--repeat", type=click.IntRange(1), help="Number of repetitions (default: 1 or 3, by scenario).")
@click.option("--minutes", default=17.0, show_default=True, help="Skip repetitions that would end after this time.")
@click.option("--json", "output", type=_FILE, default=RESULTS_PATH, help="Write the results to this file.")
def publish(
    url: str | None, only: tuple[str, ...], scale: float | None, repeat: int | None, minutes: float, output: Path
) -> None:
    """Measure the results for the documentation. This needs an idle machine."""
    plans = []
    for name in only or PUBLISHED_PLANS:
        plan = PUBLISHED_PLANS[name]
        plans.append(replace(plan, scale=plan.scale * (scale or 1), repeat=repeat or plan.repeat))
    _run(plans, url, output, _load(output) if only else None, time.monotonic() + minutes * 60)


@main.command("soak")
@_url_option
@click.option("--minutes", type=click.FloatRange(0, min_open=True), default=20, show_default=True, help="Duration.")
@click.option("--rate", type=click.IntRange(1), default=2_000, show_default=True, help="Jobs per second.")
@click.option("--ttl", default="1m", show_default=True, help="How long finished jobs are kept.")
@click.option("--json", "output", type=_FILE, default=SOAK_PATH, help="Write the samples to this file.")
def run_soak(url: str | None, minutes: float, rate: int, ttl: str, output: Path) -> None:
    """Check that table size, latency and memory level off under constant load."""
    samples: list[soak.Sample] = []
    with Server(url) as server, server.database(load_contestant("ours:command")) as database:
        about = _describe_run(["ours:command"], server)
        document = {"about": about, "rate": rate, "ttl": ttl, "columns": soak.Sample._fields, "samples": samples}
        with suppress(KeyboardInterrupt), closing(soak.run(database, minutes * 60, rate, ttl)) as run:
            for sample in run:
                samples.append(sample)
                _save(document, output)
                click.echo(", ".join(f"{value} {name}" for name, value in sample._asdict().items()), err=True)
    click.echo("\n".join(soak.format_summary(samples)))


@main.command("steady")
@_url_option
@click.option("--minutes", type=click.FloatRange(0, min_open=True), default=2, show_default=True, help="Duration.")
@click.option("--dead-minutes", type=click.FloatRange(0), default=0, help="First add the dead rows of this long a run.")
@click.option("--rate", type=click.IntRange(1), default=800, show_default=True, help="Jobs per second.")
@click.option("--tasks", type=click.IntRange(1), default=1, show_default=True, help="Registered tasks; one is busy.")
@click.option("--interval", type=click.FloatRange(1), default=10, show_default=True, help="Seconds between reports.")
def run_steady(url: str | None, minutes: float, dead_minutes: float, rate: int, tasks: int, interval: float) -> None:
    """Check that a worker keeps up with a steady rate under a held snapshot. Exits with code 1 if it misses a goal."""
    periods: list[steady.Period] = []
    with Server(url) as server, server.database(load_contestant("ours:command")) as database, database.hold_snapshot():
        if count := round(dead_minutes * 60 * rate):
            started = time.monotonic()
            steady.add_dead_rows(database, count, rate)
            click.echo(f"Added the dead rows of {count:,} jobs in {time.monotonic() - started:.0f} s.")
        with suppress(KeyboardInterrupt), closing(steady.run(database, minutes * 60, interval, rate, tasks)) as run:
            for period in run:
                periods.append(period)
                click.echo(f"{sum(period.seconds for period in periods):5.0f} s: {period}")
    figures = list(steady.summarize(periods, rate)) if periods else []
    click.echo("\n".join(map(str, figures)))
    raise SystemExit(int(not all(figure.meets_goal for figure in figures)))


@main.command()
@click.option("--check", is_flag=True, help="Write nothing, and exit with code 1 if the page is out of date.")
@click.option("--file", "path", type=_FILE, default=PAGE_PATH, help="The page, with its results in performance/.")
def page(check: bool, path: Path) -> None:
    """Update the tables and the chart in docs/performance.md from the published results."""
    directory = path.parent / RESULTS_PATH.parent.name
    document = _load(directory / RESULTS_PATH.name) or {"about": {}, "results": []}
    soak_document = _load(directory / SOAK_PATH.name)
    text = path.read_text()
    rendered = render_page(text, document, soak_document)
    if check:
        raise SystemExit(int(text != rendered))
    path.write_text(rendered)
    if soak_document:
        charts.draw_soak(soak_document, directory)


def _run(
    plans: Sequence[Plan],
    url: str | None,
    output: Path | None,
    previous: Mapping[str, Any] | None = None,
    deadline: float = math.inf,
) -> None:
    """Measure, saving after each result. A scenario of *previous* is kept until it has a new result."""
    kept = load_results(previous) if previous else []
    measured: list[Result] = []
    with _limit_cores(), Server(url) as server:
        about = _describe_run((spec for plan in plans for spec in plan.contestants), server)
        if previous:
            about = previous["about"] | about
        try:
            for result in run_plans(plans, server, deadline):
                measured.append(result)
                kept = [old for old in kept if old.scenario != result.scenario]
                if output:
                    _save(_document(about, kept + measured), output)
                _print_progress(result)
        except KeyboardInterrupt:
            click.echo("Interrupted. The results are incomplete.", err=True)
    _print_report(_document(about, measured))


@contextmanager
def _limit_cores() -> Iterator[None]:
    """Restrict this thread, and so the servers and workers that it starts, to the same `CORES`."""
    available = os.sched_getaffinity(0)
    os.sched_setaffinity(0, sorted(available)[:CORES])
    try:
        yield
    finally:
        os.sched_setaffinity(0, available)


def _document(about: Mapping[str, str], results: Sequence[Result]) -> dict[str, Any]:
    counts = Counter((result.scenario, result.case, result.contestant) for result in results)
    repetitions = _format_range([*counts.values()] or [0])
    return {"about": {**about, "repetitions": repetitions}, "results": [asdict(result) for result in results]}


def _load(path: Path) -> dict[str, Any] | None:
    return json.loads(path.read_text()) if path.exists() else None


def _save(document: Mapping[str, Any], path: Path) -> None:
    """Replace the file atomically, with one result or sample per line."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".new")
    fields = []
    for key, value in document.items():
        text = "[\n" + ",\n".join(map(json.dumps, value)) + "\n]" if isinstance(value, list) else json.dumps(value)
        fields.append(f'"{key}": {text}')
    temporary.write_text("{" + ",\n".join(fields) + "}\n")
    temporary.replace(path)


def _print_report(document: Mapping[str, Any]) -> None:
    click.echo(format_report(document))
    results = load_results(document)
    if measured := [goal for goal in goals.GOALS if goal.values(results)]:
        click.echo("\n".join(["", "### Goals", "", *goals.format_goals(measured, results)]))


def _describe_run(specs: Iterable[str], server: Server) -> dict[str, str]:
    versions: dict[str, str] = {}
    for contestant in map(load_contestant, dict.fromkeys(specs)):
        if contestant.kind == "application":
            versions["Redis"] = comparison.redis_version()
        try:
            versions |= contestant.versions()
        except InstallError as error:
            versions[contestant.name] = f"unavailable: {error}"
    return {
        "date": datetime.now(UTC).strftime("%Y-%m-%d"),
        "machine": f"{len(os.sched_getaffinity(0))} cores, {platform.system()} {platform.machine()}",
        "Python": platform.python_version(),
        **versions,
        **{"PostgreSQL" if name == "server_version" else name: value for name, value in server.settings().items()},
        "load at the start": f"{os.getloadavg()[0]:.1f}",
    }


def _format_range(values: Sequence[float]) -> str:
    low, high = min(values), max(values)
    return f"{low:g}" if low == high else f"{low:g} to {high:g}"


def _print_progress(result: Result) -> None:
    summary = result.error or ", ".join(f"{value:,.2f} {name}" for name, value in result.figures.items())
    click.echo(f"{result.scenario} | {result.case} | {result.contestant} | {result.seconds} s | {summary}", err=True)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main(prog_name="python -m tests.benchmark")
