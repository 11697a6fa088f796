"""``brooq-worker demo``: runs `sqlalchemy_brooq.demo`, if its requirements are installed."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import click

from sqlalchemy_brooq import config as environment
from sqlalchemy_brooq.cli.errors import CommandError, UsageError, first_line, mask_secrets, translate_errors
from sqlalchemy_brooq.cli.logs import FORMATS, LEVELS, log_to_stderr
from sqlalchemy_brooq.cli.options import URL_VARIABLE, database_url, load_dotenv, setting_option, settings_over
from sqlalchemy_brooq.cli.processes import OPTION, Supervision, supervise
from sqlalchemy_brooq.cli.target import app_dir_option, load_queue
from sqlalchemy_brooq.config import SETTINGS, Config, Origin, Setting
from sqlalchemy_brooq.errors import SchemaMismatch
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.telemetry.server import HealthServer, ServiceError
from sqlalchemy_brooq.util import pluralize
from sqlalchemy_brooq.worker.health import service_app
from sqlalchemy_brooq.worker.worker import StopReport

# ``brooq-worker run``: runs a worker with the queue of an application.


#: setting -> (its option, what the option takes)
OPTIONS: Final = {
    "workers": ("--workers", "N"),
    "prefetch": ("--prefetch", "N"),
    "wakeup": ("--wakeup", "listen|poll"),
    "lease": ("--lease", "DURATION"),
    "shutdown_grace": ("--shutdown-grace", "DURATION"),
    "listen_address": ("--listen", "HOST:PORT"),
}
FLAGS: Final = {name: flag for name, (flag, _) in OPTIONS.items()}

Function = TypeVar("Function", bound=Callable[..., Any])


def setting_options(function: Function) -> Function:
    """Decorate a command with the options of ``run`` for settings."""
    for name, (flag, metavar) in reversed(OPTIONS.items()):
        function = setting_option(flag, name, metavar)(function)
    return function


@click.command("run", short_help="Run a worker.")
@click.argument("target", metavar="MODULE:QUEUE")
@app_dir_option
@click.option(
    "--log-level",
    type=click.Choice(LEVELS, case_sensitive=False),
    help="The lowest level to log to stderr; info by default, or what your program has configured.",
)
@click.option(
    "--log-format",
    type=click.Choice(FORMATS, case_sensitive=False),
    help="The format of the log; text by default, or what your program has configured. json writes one object in each"
    " line.",
)
@click.option(
    OPTION,
    metavar="N",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="How many worker processes to run; several run under a supervisor, which restarts them.",
)
@setting_options
def run_command(
    target: str,
    app_dir: Path,
    log_level: str | None,
    log_format: str | None,
    processes: int,
    **options: str | None,
) -> None:
    """Start a worker that runs the jobs of a queue, until SIGINT or SIGTERM.

    MODULE:QUEUE says where to find the queue, such as "shop.jobs:queue". It can also be a function without arguments
    that returns a queue.

    A setting is read from the options, then from the QUEUE_* variables, then from the .env file, then from your
    program. Options of a single handler are not changed.

    After the first signal, the worker claims no more jobs and gives running handlers --shutdown-grace to finish. A
    second signal ends this time at once. The exit code is 0 if the worker left nothing behind. It is 1 if a handler did
    not stop, if an outcome could not be written, or if hung handlers occupied all slots.

    With --processes, all processes receive the signals, and SIGHUP replaces them one after the other.
    """
    supervision = Supervision.found()
    if supervision is None and processes > 1:
        supervise(processes, log_level, log_format)
    load_dotenv(app_dir)
    queue = load_queue(target, app_dir, show_traceback=log_level == "debug")
    log_to_stderr(log_level, log_format)
    with translate_errors():
        queue.reconfigure(**settings_over(queue.config, options, FLAGS))
    if not queue.topics:
        raise UsageError(f"{target} has no handlers: import the modules that register them where the queue is made")
    if queue.config.wakeup == "listen":
        _name_connections()
    _freeze_loaded_objects()
    report = _run(queue) if supervision is None else _run_supervised(queue, supervision)
    if not report.clean:
        raise CommandError(*_left_behind(report))


def _run(queue: Queue) -> StopReport:
    with _service(queue) as address, contextlib.closing(queue), translate_errors():
        return queue.run(ready=lambda: _announce(queue, address))


def _run_supervised(queue: Queue, supervision: Supervision) -> StopReport:
    """Run as one of several workers. The supervisor serves ``/healthz`` and ``/metrics`` for all of them."""
    supervision.await_go(queue)
    with supervision.counting(), contextlib.closing(queue), translate_errors():
        try:
            return queue.run(ready=lambda: supervision.ready(queue), signals=supervision.signals)
        except SchemaMismatch:
            supervision.final()
            raise


def _name_connections() -> None:
    """Give the connections of this process the beginning of the worker's name, as ``locked_by`` has it.

    This is libpq's default, so a name that the program chooses itself has precedence. Without notifications there is
    probably a pooler, which would have to rename its connections between the transactions of different processes.
    """
    os.environ.setdefault("PGAPPNAME", f"{socket.gethostname()}:{os.getpid()}")


def _freeze_loaded_objects() -> None:
    """Exclude all objects that exist now from garbage collection.

    The program's modules stay until the end. Searching them again and again, as the many short-lived objects of jobs
    would cause, takes longer than the jobs.
    """
    gc.collect()
    gc.freeze()


@contextlib.contextmanager
def _service(queue: Queue) -> Iterator[str | None]:
    """Serve ``/healthz`` and ``/metrics`` within the ``with`` block, and yield the URL, or ``None`` if that is
    turned off.

    The port is bound before any job is claimed. So a second worker that was started by mistake ends without doing
    anything.
    """
    if queue.config.listen is None:
        yield None
        return
    try:
        server = HealthServer(service_app(queue), *queue.config.listen)
    except ServiceError as error:
        raise UsageError(str(error)) from None
    with server:
        yield f"{server.url}/healthz"


def _announce(queue: Queue, address: str | None) -> None:
    health = queue.health()
    if health is None:
        return
    where = f"health at {address}" if address else "no health address"
    topics = ", ".join(sorted(queue.topics))
    line = f"worker {health.worker} serves {topics} in {pluralize(health.slots, 'slot')}; {where}"
    try:
        click.echo(line)
    except OSError:  # nobody reads it: no reason not to work, nor to complain again when the process ends
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115, PTH123 - it lives as long as the process


def _left_behind(report: StopReport) -> Iterator[str]:
    again = "such a job runs again, at the latest when its lease has expired"
    if report.hung:
        yield f"all slots ({report.hung}) were taken by handlers that hang: start another worker in this one's place"
    if report.abandoned:
        yield f"{pluralize(report.abandoned, 'handler')} ignored the end of the worker: {again}"
    if report.unwritten:
        yield f"{pluralize(report.unwritten, 'outcome')} could not be written: {again}"


# ``brooq-worker config``: shows the settings that are in force, and where each one comes from.
#
# Tokens and the password of the database URL are masked.


NONE: Final = "none"


class Row(NamedTuple):
    """A setting as it is shown."""

    variable: str
    value: object
    source: str
    """``option``, ``environment``, ``.env``, ``file``, ``credential``, ``program`` or ``default``."""
    place: str
    """Details of the source: the name of an option or variable, a path, or the rule of a derived default."""


@click.command("config", short_help="Show the settings, and where each comes from.")
@click.argument("target", metavar="[MODULE:QUEUE]", required=False)
@app_dir_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@setting_options
def config_command(target: str | None, app_dir: Path, as_json: bool, **options: str | None) -> None:
    """Show the settings that "run" would use with the same options, environment and folder.

    Add MODULE:QUEUE to include the settings in your program. Secrets are hidden, and the database is not needed. If
    settings are invalid, the command names all of them, and the exit code is 2.
    """
    from_dotenv = load_dotenv(app_dir)
    queue = None if target is None else load_queue(target, app_dir)
    given = {name: text for name, text in options.items() if text is not None and text.strip()}
    config, problems = _config(queue, given)
    rows = []
    try:
        rows.append(_database(from_dotenv))
    except UsageError as refused:
        problems += refused.problems
    if config is None or problems:
        raise UsageError(*problems)
    rows = [*_settings(config, given, target, from_dotenv), *rows]
    click.echo(json.dumps([row._asdict() for row in rows], indent=2) if as_json else "\n".join(_lines(rows)))


def _config(queue: Queue | None, options: Mapping[str, str]) -> tuple[Config | None, list[str]]:
    """Return the settings in force, or ``None`` and the problems."""
    try:
        with translate_errors():
            over = settings_over(Config() if queue is None else queue.config, options, FLAGS)
            if queue is None:
                return Config(**over), []
            queue.reconfigure(**over)  # it knows what the handlers have set for themselves
    except UsageError as refused:
        return None, list(refused.problems)
    return queue.config, []


def _settings(
    config: Config, options: Mapping[str, str], target: str | None, from_dotenv: Mapping[str, Path]
) -> Iterator[Row]:
    found = environment.origins(os.environ)
    for name, row in SETTINGS.items():
        value = row.plain(getattr(config, name))
        if name in options:
            yield Row(row.variable, value, "option", FLAGS[name])
        elif name in found:
            yield Row(row.variable, value, *_origin(found[name], from_dotenv))
        elif value != _default(row, config):
            yield Row(row.variable, value, "program", target or "")
        else:
            yield Row(row.variable, value, "default", row.derived.text if row.derived else "")


def _default(row: Setting, config: Config) -> object:
    """Return the default of *row*, which may depend on the other settings of *config*."""
    if row.derived is None:
        return row.plain(row.accept(row.default))
    return row.plain(row.derived.of({name: getattr(config, name) for name in SETTINGS}))


def _origin(origin: Origin, from_dotenv: Mapping[str, Path]) -> tuple[str, str]:
    if origin.kind == "environment" and origin.name in from_dotenv:
        return ".env", str(from_dotenv[origin.name])
    return origin


def _database(from_dotenv: Mapping[str, Path]) -> Row:
    """Return the row of the database URL, which commands without a queue use."""
    set_here = bool(os.environ.get(URL_VARIABLE, "").strip())
    file = environment.secret_file(os.environ, URL_VARIABLE)
    if not set_here and file is None:
        return Row(URL_VARIABLE, None, "default", "")
    address = mask_secrets(database_url(None).render_as_string(hide_password=True))
    origin = Origin("environment", URL_VARIABLE) if set_here or file is None else file
    return Row(URL_VARIABLE, address, *_origin(origin, from_dotenv))


def _lines(rows: list[Row]) -> Iterator[str]:
    texts = [(row.variable, NONE if row.value is None else str(row.value), row) for row in rows]
    left, middle = (max(len(text[column]) for text in texts) for column in (0, 1))
    for variable, value, row in texts:
        place = "" if row.place in ("", row.variable) else f" ({row.place})"
        yield f"{variable:<{left}}  {value:<{middle}}  {row.source}{place}"


@click.command("demo", short_help="Watch a small shop process its jobs.")
@click.option(
    "--database-url",
    metavar="URL",
    help="Use this PostgreSQL, in a separate schema, instead of an embedded one.",
)
@click.option("--seed", type=int, metavar="N", help="Choose other orders; the same number repeats the same orders.")
@click.pass_context
def demo_command(context: click.Context, database_url: str | None, seed: int | None) -> None:
    """Start a PostgreSQL and a small shop that enqueues jobs in its transactions, and show what happens.

    Two worker processes run the jobs, and one of them is killed. The demo takes less than a minute and leaves nothing
    behind.

    It ignores DATABASE_URL, so that it never changes a database by accident.
    """
    with translate_errors():
        context.exit(_run_demo(database_url, seed))


def _run_demo(option: str | None, seed: int | None) -> int:
    url = None if option is None else database_url(option).render_as_string(hide_password=False)
    try:
        from sqlalchemy_brooq.demo.runner import run_demo
    except ImportError as error:
        raise CommandError(
            f"the demo needs more than a worker does ({first_line(error)}): "
            "pip install 'sqlalchemy-brooq[demo]', then try again"
        ) from None
    return run_demo(url) if seed is None else run_demo(url, seed=seed)
