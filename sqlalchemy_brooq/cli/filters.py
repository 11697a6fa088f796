"""The options that select jobs, which the commands to list, cancel and replay jobs share."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final, TypeVar

import click

from sqlalchemy_brooq.admin.jobs import InvalidQuery, payload_conditions
from sqlalchemy_brooq.cli.database import duration, plain_text
from sqlalchemy_brooq.cli.errors import Refused
from sqlalchemy_brooq.db.sql.jobs import Filter
from sqlalchemy_brooq.states import TERMINAL, JobState
from sqlalchemy_brooq.util.durations import short_repr

Function = TypeVar("Function", bound=Callable[..., Any])

TOPIC: Final = click.option(
    "--topic",
    "topics",
    metavar="TOPIC",
    multiple=True,
    type=plain_text,
    help="Only jobs of this topic. Can be repeated.",
)


def _condition(text: str) -> tuple[str, str]:
    """Convert the value of ``--payload`` to a path and the value that must be there."""
    path, equals, value = plain_text(text).partition("=")
    if not equals:
        raise click.BadParameter(f"{short_repr(text)} has no =: write it like customer.id=42")
    return path, value


_OPTIONS: Final = (
    TOPIC,
    click.option(
        "--state",
        "states",
        multiple=True,
        type=click.Choice([state.value for state in JobState]),
        help="Only jobs in this state. Can be repeated.",
    ),
    click.option("--key", metavar="KEY", type=plain_text, help="Only jobs with this idempotency key."),
    click.option(
        "--older-than", metavar="DURATION", type=duration, help="Only jobs that were enqueued longer ago, such as 2h."
    ),
    click.option(
        "--newer-than", metavar="DURATION", type=duration, help="Only jobs that were enqueued within this time."
    ),
    click.option("--ended-within", metavar="DURATION", type=duration, help="Only jobs that ended within this time."),
    click.option(
        "--payload",
        metavar="PATH=VALUE",
        multiple=True,
        type=_condition,
        help="Only jobs with this value in the payload, such as customer.id=42. Can be repeated.",
    ),
)


def filter_options(function: Function) -> Function:
    """Decorate a command with the options that are the arguments of `made_filter`."""
    for option in reversed(_OPTIONS):
        function = option(function)
    return function


def made_filter(
    topics: tuple[str, ...],
    states: tuple[str, ...],
    key: str | None,
    older_than: timedelta | None,
    newer_than: timedelta | None,
    ended_within: timedelta | None,
    payload: tuple[tuple[str, str], ...],
) -> Filter:
    """Return the filter for the values of the options.

    Raises:
        Refused: The options contradict each other, so that no job could match, or a path is not valid.
    """
    wanted = frozenset(map(JobState, states))
    if ended_within is not None and wanted and not wanted & TERMINAL:
        raise Refused(f"--ended-within is about jobs that are over, and none is that is {' or '.join(sorted(wanted))}")
    if older_than is not None and newer_than is not None and older_than >= newer_than:
        raise Refused("--older-than is not shorter than --newer-than: no job is both")
    if ended_within is not None:
        wanted = (wanted or TERMINAL) & TERMINAL
    try:
        conditions = payload_conditions(payload)
    except InvalidQuery as error:
        raise Refused(f"--payload: {error}") from None
    return Filter(
        topics,
        wanted,
        key,
        created_since=newer_than,
        created_until=older_than,
        ended_since=ended_within,
        payload=conditions,
    )
