"""The benchmark's command line."""

from __future__ import annotations

import json
import os
import platform
import signal
from collections.abc import Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click

from tests.benchmark import charts
from tests.benchmark.contestants import load_contestant
from tests.benchmark.environments import InstallError
from tests.benchmark.page import PAGE_PATH, RESULTS_PATH, render_page
from tests.benchmark.report import format_report
from tests.benchmark.runner import OURS, PEERS, PUBLISHED_PLANS, Plan, Result
from tests.benchmark.scenarios import SCENARIOS
from tests.benchmark.server import Server

DEFAULT_CONTESTANTS: Final = (*OURS, "ours:command", "bare")
QUICK_SCALE: Final = 0.1
_FILE: Final = click.Path(dir_okay=False, path_type=Path)

_only_option = click.option("--only", multiple=True, type=click.Choice(list(SCENARIOS)), help="Run only this scenario.")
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
@_only_option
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
            click.echo(format_report(json.loads(path.read_text())))
        return
    if peers:
        specs += PEERS
    repeat = repeat or (1 if quick else 3)
    scale = scale or (QUICK_SCALE if quick else 1.0)
    _run([Plan(name, specs, repeat, cases, scale) for name in only or SCENARIOS], url, output)


@main.command()
@_url_option
@_only_option
@_scale_option
@click.option("--repeat", type=click.IntRange(1), help="Maximum number of repetitions.")
@click.option("--json", "output", type=_FILE, default=RESULTS_PATH, help="Write the results to this file.")
def publish(url: str | None, only: tuple[str, ...], scale: float | None, repeat: int | None, output: Path) -> None:
    """Measure the results for the documentation. This takes 15 minutes and needs an idle machine."""
    plans = []
    for name in only or PUBLISHED_PLANS:
        plan = PUBLISHED_PLANS[name]
        plans.append(replace(plan, scale=plan.scale * (scale or 1), repeat=min(plan.repeat, repeat or plan.repeat)))
    _run(plans, url, output)


@main.command()
@click.option("--check", is_flag=True, help="Write nothing, and exit with code 1 if the page is out of date.")
def page(check: bool) -> None:
    """Update the tables and charts in docs/performance.md from the published results."""
    document = json.loads(RESULTS_PATH.read_text())
    text = PAGE_PATH.read_text()
    rendered = render_page(text, document)
    if check:
        raise SystemExit(text != rendered)
    PAGE_PATH.write_text(rendered)
    for path in charts.draw(document, RESULTS_PATH.parent):
        click.echo(path)


def _run(plans: Sequence[Plan], url: str | None, output: Path | None) -> None:
    with Server(url) as server:
        document: dict[str, Any] = {"about": _describe_run(plans, server), "results": []}
        try:
            for plan in plans:
                for result in plan.run(server):
                    _print_progress(result)
                    document["results"].append(asdict(result))
        except KeyboardInterrupt:
            click.echo("Interrupted. The results are incomplete.", err=True)
        finally:
            if output and document["results"]:
                output.parent.mkdir(parents=True, exist_ok=True)
                output.write_text(json.dumps(document, indent=1) + "\n")
    click.echo(format_report(document))


def _describe_run(plans: Sequence[Plan], server: Server) -> dict[str, str]:
    versions: dict[str, str] = {}
    for contestant in map(load_contestant, dict.fromkeys(spec for plan in plans for spec in plan.contestants)):
        try:
            versions |= contestant.versions()
        except InstallError as error:
            versions[contestant.name] = f"unavailable: {error}"
    return {
        "date": datetime.now(UTC).strftime("%Y-%m-%d"),
        "machine": f"{os.cpu_count()} cores, {platform.system()} {platform.machine()}",
        "Python": platform.python_version(),
        **versions,
        **{"PostgreSQL" if name == "server_version" else name: value for name, value in server.settings().items()},
        "repetitions": _format_range([plan.repeat for plan in plans]),
        "scale": _format_range([plan.scale for plan in plans]),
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
