"""The ``schedules`` command."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

import click

from sqlalchemy_brooq.admin.redact import format_iso
from sqlalchemy_brooq.admin.schedules import SchedulePage, ScheduleView, list_schedules, run_now, set_paused
from sqlalchemy_brooq.cli import output
from sqlalchemy_brooq.cli.errors import UsageError
from sqlalchemy_brooq.cli.options import connect, database_options, json_option, limit_option

_COLUMNS: Final = ("NAME", "TOPIC", "WHEN", "STATUS", "NEXT", "LAST JOB")


@click.command("schedules", short_help="List, pause, resume or run schedules.")
@click.argument("action", metavar="[ACTION]", type=click.Choice(["list", "pause", "resume", "run"]), default="list")
@click.argument("name", default="")
@limit_option(default=100, help="Rows per page.")
@click.option("--after", metavar="NAME", help="Continue after this schedule, the last one of the previous page.")
@json_option
@database_options
def schedules_command(
    action: str, name: str, limit: int, after: str | None, as_json: bool, url: str | None, schema: str | None
) -> None:
    """List the schedules of periodic jobs, or change one.

    \b
    list [NAME]  List those whose name starts with NAME. The default action.
    pause NAME   Drop its ticks until it is resumed. Deploys keep the pause.
    resume NAME  Continue with its next tick.
    run NAME     Enqueue an extra job now, and print the job's ID.

    Exits with code 1 if the schedule does not exist.
    """  # noqa: D301 - click's marker for preformatted text
    if action != "list" and not name:
        raise UsageError(f"the name of a schedule is missing: use `schedules {action} NAME`")
    with connect(url, schema) as transactions:
        if action == "list":
            _print_page(list_schedules(transactions, name, after, limit, timeout=timedelta(0)), as_json)
        elif action == "run":
            click.echo(run_now(transactions, name))
        elif set_paused(transactions, name, action == "pause"):
            click.echo(f"{action}d {name}")
        else:
            click.echo(f"{name} is {'already' if action == 'pause' else 'not'} paused")


def _print_page(page: SchedulePage, as_json: bool) -> None:
    if as_json:
        output.print_json_array(page.schedules)
    elif page.schedules:
        table = output.Table(_COLUMNS, map(_row, page.schedules), shrink="TOPIC")
        table.print_row(table.header)
        for schedule in page.schedules:
            table.print_row(_row(schedule))
            if schedule.last_error:
                click.echo(f"    error: {output.escape(schedule.last_error)}")
    else:
        click.echo("no schedules", err=True)
    if page.next:
        click.echo(f"next page: --after {page.next!r}", err=True)


def _row(schedule: ScheduleView) -> list[str]:
    next_at = schedule.next_at and format_iso(schedule.next_at.replace(microsecond=0))
    cells = schedule.name, schedule.topic, schedule.timing, schedule.status
    return [*cells, next_at or "-", schedule.last_job_state or "-"]
