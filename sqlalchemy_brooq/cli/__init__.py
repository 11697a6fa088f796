"""The command ``brooq-worker``. Each subcommand has a module of its own.

Errors that a user can cause are printed as one line each, without a traceback. The exit code is 0 if the command
succeeded, 1 if it failed, and 2 if its arguments or settings were wrong.
"""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from collections.abc import Iterator
from typing import Any, Final

import click

from sqlalchemy_brooq import __version__
from sqlalchemy_brooq.cli.database import check_command, migrate_command
from sqlalchemy_brooq.cli.errors import CommandError
from sqlalchemy_brooq.cli.jobs import cancel_command, jobs_command, replay_command, show_command, stats_command
from sqlalchemy_brooq.cli.output import speak_any_text
from sqlalchemy_brooq.cli.run import config_command, demo_command, run_command
from sqlalchemy_brooq.cli.web import web_command

__all__ = ["main"]

UNWRITABLE: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO, errno.EBADF})
"""Errors of writing to a full disk or to a closed or broken stdout. Click itself handles a closed pipe."""


class Commands(click.Group):
    """The group of subcommands. If the output can't be written, the command fails with a message."""

    def make_context(self, *arguments: Any, **extra: Any) -> click.Context:
        """Read the arguments, and print the help or the version if they ask for it."""
        with _writing():
            return super().make_context(*arguments, **extra)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand."""
        with _writing():
            return super().invoke(ctx)


@contextlib.contextmanager
def _writing() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in UNWRITABLE:
            raise
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115, PTH123 - what is still buffered goes there as well
        raise CommandError(f"the answer can't be written: {error.strerror}") from None


@click.group(cls=Commands, name="brooq-worker", context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="brooq-worker", message="%(prog)s %(version)s")
def main() -> None:
    """Run and manage the background jobs in your PostgreSQL database.

    A setting is read from the options, then from the environment, then from a .env file in the current folder or above
    it (if python-dotenv is installed).

    Exit codes: 0 success, 1 failure, 2 wrong usage or settings.
    """
    speak_any_text()


for _command in (
    *(run_command, migrate_command, config_command, demo_command),
    *(jobs_command, show_command, stats_command, cancel_command, replay_command, check_command),
    web_command,
):
    main.add_command(_command)
