"""The ``brooq-worker`` command."""

from __future__ import annotations

import io
import sys
from collections.abc import Sequence
from typing import Any

import click

from sqlalchemy_brooq import __version__
from sqlalchemy_brooq.cli.database import check_command, migrate_command
from sqlalchemy_brooq.cli.dev import dev_command
from sqlalchemy_brooq.cli.errors import translate_errors
from sqlalchemy_brooq.cli.jobs import (
    cancel_command,
    enqueue_command,
    jobs_command,
    pause_command,
    replay_command,
    resume_command,
    show_command,
    stats_command,
    workers_command,
)
from sqlalchemy_brooq.cli.run import config_command, demo_command, run_command
from sqlalchemy_brooq.cli.schedules import schedules_command
from sqlalchemy_brooq.cli.web import web_command

__all__ = ["execute", "main"]


class _Group(click.Group):
    def invoke(self, ctx: click.Context) -> Any:
        with translate_errors():
            return super().invoke(ctx)


@click.group("brooq-worker", cls=_Group, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="brooq-worker", message="%(prog)s %(version)s")
def main() -> None:
    """Run and manage background jobs in PostgreSQL.

    Options override environment variables, which override the nearest .env file (if python-dotenv is installed).

    Exit codes: 0 success, 1 failure, 2 invalid usage or settings.
    """
    # Jobs can contain characters that the locale cannot encode.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def execute(arguments: Sequence[str], *, prog_name: str, target: str) -> None:
    """Run a ``brooq-worker`` command from the command line of a framework, and raise ``SystemExit``.

    Args:
        arguments: The command and its options, such as ``["run", "--burst"]``.
        prog_name: Replaces ``brooq-worker`` in usage messages.
        target: The default for ``MODULE:QUEUE``. The database of that queue replaces ``DATABASE_URL``.
    """
    defaults = {name: {"target": target, "targets": [target]} for name in main.commands}
    main(arguments, prog_name=prog_name, default_map=defaults, obj=target)


main.add_command(run_command)
main.add_command(dev_command)
main.add_command(enqueue_command)
main.add_command(config_command)
main.add_command(demo_command)
main.add_command(migrate_command)
main.add_command(check_command)
main.add_command(jobs_command)
main.add_command(show_command)
main.add_command(stats_command)
main.add_command(cancel_command)
main.add_command(replay_command)
main.add_command(schedules_command)
main.add_command(pause_command)
main.add_command(resume_command)
main.add_command(workers_command)
main.add_command(web_command)
