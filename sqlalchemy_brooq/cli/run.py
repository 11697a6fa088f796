"""``brooq-worker run``: runs a worker with the queue of an application."""

from __future__ import annotations

import contextlib
import gc
import os
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from sqlalchemy_brooq.cli.errors import Failed, Refused, explained
from sqlalchemy_brooq.cli.logs import FORMATS, LEVELS, log_to_stderr
from sqlalchemy_brooq.cli.processes import OPTION, Supervision, supervise
from sqlalchemy_brooq.cli.settings import load_dotenv, setting_option, settings_over
from sqlalchemy_brooq.cli.target import app_dir_option, load_queue
from sqlalchemy_brooq.errors import SchemaMismatch
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.telemetry.server import HealthServer, ServiceError
from sqlalchemy_brooq.util.durations import pluralize
from sqlalchemy_brooq.worker.health import service_app
from sqlalchemy_brooq.worker.worker import StopReport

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
    with explained():
        queue.reconfigure(**settings_over(queue.config, options, FLAGS))
    if not queue.topics:
        raise Refused(f"{target} has no handlers: import the modules that register them where the queue is made")
    if queue.config.wakeup == "listen":
        _name_connections()
    _freeze_loaded_objects()
    report = _run(queue) if supervision is None else _run_supervised(queue, supervision)
    if not report.clean:
        raise Failed(*_left_behind(report))


def _run(queue: Queue) -> StopReport:
    with _service(queue) as address, contextlib.closing(queue), explained():
        return queue.run(ready=lambda: _announce(queue, address))


def _run_supervised(queue: Queue, supervision: Supervision) -> StopReport:
    """Run as one of several workers. The supervisor serves ``/healthz`` and ``/metrics`` for all of them."""
    supervision.await_go(queue)
    with supervision.counting(), contextlib.closing(queue), explained():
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
        raise Refused(str(error)) from None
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
