"""The command that runs the feature scenarios."""

from __future__ import annotations

import pkgutil
import signal
import traceback
from importlib import import_module
from typing import Final

import click

from tests.benchmark import features
from tests.benchmark.contestants import load_contestant
from tests.benchmark.features import SCENARIOS, FeatureTrial
from tests.benchmark.server import Server

TINY_SCALE: Final = 0.002

for _module in pkgutil.iter_modules(features.__path__):
    if not _module.name.startswith("_"):
        import_module(f"{features.__name__}.{_module.name}")

#: The names of the scenarios of each module.
MODULES: Final[dict[str, list[str]]] = {}
for _name, _function in SCENARIOS.items():
    MODULES.setdefault(f"{_function.__module__.rpartition('.')[2]}.py", []).append(_name)


@click.command()
@click.argument("names", nargs=-1, type=click.Choice([*SCENARIOS, *MODULES]))
@click.option("--tiny", is_flag=True, help="Only check that the scenarios run: once, at a tiny size, ignoring goals.")
@click.option("--scale", type=click.FloatRange(0, min_open=True), default=1.0, help="Multiply all sizes by this.")
@click.option("--repeat", type=click.IntRange(1), default=3, show_default=True, help="Repetitions for a ratio.")
@click.option("--url", help="Superuser URL of a server to use instead of an embedded one.")
def main(names: tuple[str, ...], tiny: bool, scale: float, repeat: int, url: str | None) -> None:
    """Run the named scenarios or modules, or all of them. Exits with code 1 if one fails or misses a goal."""
    selected = [scenario for name in names for scenario in MODULES.get(name, [name])]
    failed = False
    with Server(url) as server:
        trial = FeatureTrial(
            server, load_contestant("ours:async"), TINY_SCALE if tiny else scale, 1 if tiny else repeat
        )
        for name in selected or SCENARIOS:
            click.echo(name)
            try:
                for figure in SCENARIOS[name](trial):
                    click.echo(f"  {figure}")
                    failed |= not (tiny or figure.meets_goal)
            except Exception:
                traceback.print_exc()
                failed = True
    raise SystemExit(int(failed))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main(prog_name="python -m tests.benchmark.features")
