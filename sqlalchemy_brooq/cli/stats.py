"""``brooq-worker stats``: prints the number of jobs in each state, by topic."""

from __future__ import annotations

from dataclasses import asdict
from datetime import timedelta
from typing import Any, Final

import click

from sqlalchemy_brooq.admin import jobs
from sqlalchemy_brooq.admin.jobs import TopicStats
from sqlalchemy_brooq.cli.database import database_options, duration, jobs_database
from sqlalchemy_brooq.cli.filters import TOPIC
from sqlalchemy_brooq.cli.output import DASH, Table, brief, print_json_array, room_on_stdout

HEADER: Final = ("TOPIC", "READY>", "SCHEDULED>", "IN FLIGHT>", "FAILED>", "DEAD>", "OLDEST>", "DONE/H>")
UNKNOWN: Final = "?"


@click.command("stats", short_help="Count jobs by topic.")
@TOPIC
@click.option("--json", "as_json", is_flag=True, help="Print a JSON array with an object for each topic.")
@click.option(
    "--timeout",
    metavar="DURATION",
    type=duration,
    default="2s",
    show_default=True,
    help="How long each count may take; a longer one is shown as unknown. 0 means no limit.",
)
@database_options
def stats_command(
    topics: tuple[str, ...], as_json: bool, timeout: timedelta, database_url: str | None, schema: str | None
) -> None:
    """Count the jobs of each topic.

    READY jobs wait for a free slot of a worker; OLDEST is the longest such wait. SCHEDULED jobs wait for their time.
    FAILED is how many of both wait for another attempt. DONE/H is how many jobs were done within the last hour. A "?"
    means that counting took too long, and "7+" that at least 7 were found; use a longer --timeout.
    """
    with jobs_database(database_url, schema) as transactions:
        found = jobs.stats(transactions, topics, budget=timeout)
    if as_json:
        print_json_array(map(asdict, found))
    elif found:
        rows = list(map(_cells, found))
        table = Table(HEADER, rows, flexible=0, room=room_on_stdout())
        click.echo("\n".join([table.header, *map(table.line, rows)]))
    else:
        click.echo("nothing to count: no job waits, runs, is dead, or ended within the last hour", err=True)


def _cells(stats: TopicStats) -> tuple[str, ...]:
    counts = (stats.ready, stats.scheduled, stats.in_flight, stats.failed)
    dead = f"{stats.dead_at_least}+" if stats.dead_at_least else _number(stats.dead)
    done: Any = stats.last_hour and stats.last_hour["done"]
    return stats.topic, *map(_number, counts), dead, _age(stats), _number(done)


def _number(count: int | None) -> str:
    return UNKNOWN if count is None else str(count)


def _age(stats: TopicStats) -> str:
    seconds = stats.oldest_ready_seconds
    if seconds is not None:
        return brief(timedelta(seconds=seconds))
    return UNKNOWN if stats.ready is None else DASH
