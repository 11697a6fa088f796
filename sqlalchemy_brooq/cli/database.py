"""``brooq-worker check``: prints what the examination of `doctor` finds, and what to do about it."""

from __future__ import annotations

import contextlib
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, cast

import click
from sqlalchemy import Engine

from sqlalchemy_brooq.admin.checks import Finding, Level, run_checks
from sqlalchemy_brooq.cli.errors import (
    EXIT_FAILURE,
    CommandError,
    UsageError,
    first_line,
    mask_secrets,
    translate_errors,
)
from sqlalchemy_brooq.cli.options import database_engine, database_options, duration, load_dotenv, settings_over
from sqlalchemy_brooq.cli.output import GAP, index_progress, print_json_array, room_on_stdout, safe
from sqlalchemy_brooq.cli.target import app_dir_option, load_queue
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.queue import Queue
from sqlalchemy_brooq.util.durations import parse_duration

# ``brooq-worker migrate``: creates and changes the table ``job`` for applications that don't use alembic
# themselves.


@click.command("migrate", short_help="Create or upgrade the table job.")
@click.option(
    "--to",
    "revision",
    metavar="REV",
    default="head",
    show_default=True,
    help="The target revision: head, a name such as brooq0001, or base, which drops the table with all its jobs.",
)
@click.option("--sql", is_flag=True, help="Print the SQL for an empty database, and change nothing.")
@click.option(
    "--stamp",
    is_flag=True,
    help="Only record the revision of the table. From then on, this command manages a table that your own alembic"
    " revisions created. With --to base, your own revisions manage it again.",
)
@click.option(
    "--lock-timeout",
    metavar="DURATION",
    default="1m",
    show_default=True,
    help="How long to wait for other migrations, and for transactions that use the table.",
)
@database_options
def migrate_command(
    revision: str, sql: bool, stamp: bool, lock_timeout: str, database_url: str | None, schema: str | None
) -> None:
    """Create the table "job", or upgrade it to the revision that this version needs.

    Use this command if your project does not use alembic. It records the revision in a table of its own,
    brooq_alembic_version. You can run it at any time, also several times at once: one run works, and the others wait.
    It does not change a table that your own alembic revisions manage.
    """
    options = {"--stamp": stamp, "--database-url": database_url is not None, "--schema": schema is not None}
    for unwanted in (option for option, given in options.items() if sql and given):
        raise click.UsageError(f"--sql prints what an empty database needs and reaches none: leave out {unwanted}")
    with translate_errors():
        click.echo(_sql(revision) if sql else _migrated(revision, stamp, _duration(lock_timeout), database_url, schema))


def _duration(text: str) -> timedelta:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise UsageError(f"--lock-timeout: {error}") from None


# Alembic is imported only inside of the functions, because a worker imports this module too, and doesn't need it.


def _sql(revision: str) -> str:
    from sqlalchemy_brooq.migrations import migration_sql

    return migration_sql(revision).rstrip()


def _migrated(revision: str, stamp: bool, lock_timeout: timedelta, url: str | None, schema: str | None) -> str:
    from alembic.util import CommandError as AlembicError

    from sqlalchemy_brooq import migrations

    work = migrations.stamp if stamp else migrations.migrate
    try:
        with database_engine(url, schema) as engine, index_progress(engine):
            return work(engine, to=revision, lock_timeout=lock_timeout).message
    except AlembicError as error:
        raise CommandError(f"the migration failed: {first_line(error)}") from None


LEVEL_WIDTH: Final = max(map(len, Level))
NARROWEST: Final = 40
"""Lines are not made shorter than this number of columns, however narrow the terminal is."""


@click.command("check", short_help="Look for problems.")
@click.argument("targets", metavar="[MODULE:QUEUE]...", nargs=-1)
@app_dir_option
@click.option(
    "--old-transaction",
    metavar="DURATION",
    type=duration,
    default="10m",
    show_default=True,
    help="The age at which a transaction that holds vacuum back is a problem.",
)
@click.option(
    "--long-wait",
    metavar="DURATION",
    type=duration,
    default="10m",
    show_default=True,
    help="How long a ready job may wait before it is a problem.",
)
@click.option("--json", "as_json", is_flag=True, help="Print a JSON array with an object for each finding.")
@database_options
@click.pass_context
def check_command(
    context: click.Context,
    targets: tuple[str, ...],
    app_dir: Path,
    old_transaction: timedelta,
    long_wait: timedelta,
    as_json: bool,
    database_url: str | None,
    schema: str | None,
) -> None:
    """Look for problems in the database and the table, and suggest solutions. The command changes nothing.

    Name every MODULE:QUEUE that your workers run, to find topics without a handler. The command then uses the database
    of the first queue, unless you name another one with --database-url.

    The exit code is 1 if something needs your attention.
    """
    levels: set[Level] = set()
    load_dotenv(app_dir)
    queues = [load_queue(target, app_dir) for target in targets]
    with translate_errors(), _engine(queues, database_url, schema) as engine:
        findings = _watched(_examined(queues, engine, old_transaction, long_wait), levels)
        if as_json:
            print_json_array(map(_facts, findings))
        else:
            _print(findings)
    if any(level.needs_attention for level in levels):
        context.exit(EXIT_FAILURE)


@contextlib.contextmanager
def _engine(queues: Sequence[Queue], url: str | None, schema: str | None) -> Iterator[Engine]:
    """Yield an engine for the database of the options, or else for that of the first queue."""
    if url is not None or not queues:
        with database_engine(url, schema) as engine:
            yield engine
        return
    with contextlib.closing(queues[0]) as queue:
        engine = queue.worker_engine()
        yield engine.execution_options(schema_translate_map={None: schema}) if schema else engine


def _examined(queues: Sequence[Queue], engine: Engine, old: timedelta, long: timedelta) -> Iterator[Finding]:
    """Examine the database with the settings that workers started here would use."""
    given = [queue.config for queue in queues] or [Config()]
    configs = [replace(config, **cast(dict[str, Any], settings_over(config, {}, {}))) for config in given]
    return run_checks(
        engine,
        topics=frozenset().union(*(queue.topics for queue in queues)) if queues else None,
        # One worker that looks for expired leases often is enough; one that listens needs notifications.
        reaper_period=min(config.reaper_period for config in configs),
        wakeup="poll" if all(config.wakeup == "poll" for config in configs) else "listen",
        old_transaction=old,
        long_wait=long,
    )


def _print(findings: Iterable[Finding]) -> None:
    """Print each finding as soon as it is known: its level, check and text, then a line for each step of the advice."""
    terminal = room_on_stdout()
    room = None if terminal is None else max(terminal, NARROWEST)
    margin = " " * (LEVEL_WIDTH + len(GAP))
    for finding in findings:
        click.echo(_wrapped(f"{finding.level:{LEVEL_WIDTH}}{GAP}", f"{finding.check}: {finding.text}", room))
        for step in finding.advice:
            click.echo(_wrapped(f"{margin}-> ", step, room))


def _wrapped(margin: str, text: str, room: int | None) -> str:
    """Return *text* after *margin*, wrapped to lines of *room* columns."""
    clean = safe(mask_secrets(text))
    if room is None:
        return margin + clean
    indent = " " * len(margin)
    return textwrap.fill(clean, room, initial_indent=margin, subsequent_indent=indent, break_on_hyphens=False)


def _facts(finding: Finding) -> dict[str, object]:
    return {
        "check": finding.check,
        "level": finding.level.value,
        "text": mask_secrets(finding.text),
        "advice": list(map(mask_secrets, finding.advice)),
    }


def _watched(findings: Iterable[Finding], levels: set[Level]) -> Iterator[Finding]:
    """Yield *findings*, and add their levels to *levels*."""
    for finding in findings:
        levels.add(finding.level)
        yield finding
