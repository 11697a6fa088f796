"""The ``brooq-worker`` command."""

from __future__ import annotations

import io
import os
import signal
import sys
from collections.abc import Sequence
from typing import Any

import click

from sqlalchemy_brooq import __version__
from sqlalchemy_brooq.cli import actions, database, dev, jobs, limits, run, schedules, web
from sqlalchemy_brooq.cli.errors import translate_errors
from sqlalchemy_brooq.cli.options import IS_PROGRAM
from sqlalchemy_brooq.config.fields import suggest_name

__all__ = ["execute", "main"]


class _Group(click.Group):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[IS_PROGRAM] = args == sys.orig_argv[-len(args) :]
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        with translate_errors():
            try:
                return super().invoke(ctx)
            except click.NoSuchOption as error:
                raise _with_suggestion(error) from None


def _with_suggestion(error: click.NoSuchOption) -> click.UsageError:
    """Return *error* with a better suggestion: click only finds typos, not the option names of other job queues."""
    parameters = error.ctx.command.params if error.ctx else ()
    known = [flag.removeprefix("--") for parameter in parameters for flag in parameter.opts if flag.startswith("--")]
    hint = suggest_name(error.option_name.removeprefix("--"), known, lambda name: name.replace("_", "-"), "--")
    return click.UsageError(f"No such option: {error.option_name}{hint}", error.ctx) if hint else error


@click.group("brooq-worker", cls=_Group, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="brooq-worker", message="%(prog)s %(version)s")
def main() -> None:
    """Run and manage background jobs in PostgreSQL.

    Options override environment variables, which override the nearest .env file (if python-dotenv is installed).

    Exit codes: 0 success, 1 failure, 2 invalid usage or settings.
    """
    # Jobs can contain characters that the locale cannot encode. What handlers print must reach a piped log at once.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace", line_buffering=True)
    # The kernel drops a signal without a handler if it is for PID 1, as in a container. Imitate the default action.
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda signum, _: os._exit(128 + signum))


def execute(arguments: Sequence[str], *, prog_name: str, target: str) -> None:
    """Run a ``brooq-worker`` command from the command line of a framework, and raise ``SystemExit``.

    Args:
        arguments: The command and its options, such as ``["run", "--burst"]``.
        prog_name: Replaces ``brooq-worker`` in usage messages.
        target: The default for ``MODULE:QUEUE``. The database of that queue replaces ``DATABASE_URL``.
    """
    defaults = {name: {"target": target} for name in main.commands}
    main(arguments, prog_name=prog_name, default_map=defaults, obj=target)


main.add_command(run.run_command)
main.add_command(dev.dev_command)
main.add_command(actions.enqueue_command)
main.add_command(run.config_command)
main.add_command(run.demo_command)
main.add_command(database.init_command)
main.add_command(database.migrate_command)
main.add_command(database.check_command)
main.add_command(jobs.jobs_command)
main.add_command(jobs.show_command)
main.add_command(jobs.stats_command)
main.add_command(actions.cancel_command)
main.add_command(actions.replay_command)
main.add_command(actions.retry_command)
main.add_command(actions.send_command)
main.add_command(schedules.schedules_command)
main.add_command(actions.pause_command)
main.add_command(actions.resume_command)
main.add_command(limits.limit_command)
main.add_command(jobs.workers_command)
main.add_command(web.web_command)
