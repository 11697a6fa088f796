"""The figures of the dashboard: counts by topic, throughput, lease holders and retention. Changes nothing.

No question here reads the whole table, however many terminal jobs it has.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final

from sqlalchemy_brooq.admin.jobs import (
    TopicCounts,
    Transactions,
    ask,
    ask_or_raise,
    count_topics,
    too_slow,
    topic_questions,
)
from sqlalchemy_brooq.db.schema import translated_schema
from sqlalchemy_brooq.db.sql import catalog as catalog_sql
from sqlalchemy_brooq.db.sql import jobs as jobs_sql
from sqlalchemy_brooq.db.sql import stats as stats_sql
from sqlalchemy_brooq.db.sql.stats import FINISHED_STATES
from sqlalchemy_brooq.states import JobState

DAY: Final = timedelta(days=1)
MOST: Final = 10_000
"""Counting due rows stops after this many."""


@dataclass(slots=True)
class TopicOverview(TopicCounts):
    """The counts of `topic_overview`."""

    last_day: Mapping[str, int] | None = field(default_factory=lambda: dict.fromkeys(map(str, FINISHED_STATES), 0))
    """As `last_hour`, for the last 24 hours."""

    @property
    def failure_share_last_hour(self) -> float | None:
        """The share of dead jobs among those that were done or died within the last hour, from 0 to 1.

        ``None`` if there were no such jobs, or their number is unknown.
        """
        return _failure_share(self.last_hour)

    @property
    def failure_share_last_day(self) -> float | None:
        """The same for the last 24 hours."""
        return _failure_share(self.last_day)


@dataclass(frozen=True, slots=True)
class Series:
    """How many jobs of a topic ended in each bucket of time, by their terminal state."""

    done: list[int]
    dead: list[int]
    canceled: list[int]


@dataclass(frozen=True, slots=True)
class Throughput:
    """How many jobs ended in each bucket of time."""

    moments: list[datetime]
    """When each bucket begins. The last bucket is the current one."""
    width: timedelta
    """The length of a bucket."""
    topics: dict[str, Series]


@dataclass(frozen=True, slots=True)
class LeaseHolder:
    """A worker that holds leases."""

    worker: str
    leases: int
    oldest: datetime | None
    """When it claimed the job that it has held for longest."""
    until: datetime
    """When the first of its leases expires."""
    expired: int
    """How many of its leases have expired."""
    asked_at: datetime
    """When the database was asked, by its own clock."""


@dataclass(frozen=True, slots=True)
class Reference:
    """A foreign key that references jobs: retention can't delete a job that it points at."""

    table: str
    constraint: str


@dataclass(frozen=True, slots=True)
class Retention:
    """What retention keeps, and what it has to delete."""

    ttls: Mapping[JobState, timedelta] | None
    """How long terminal jobs are kept, by state; zero means forever. ``None`` if no queue was given."""
    rows: Mapping[JobState, int] | None
    """The planner's estimate of the rows in each terminal state; ``None`` if the table was never analyzed."""
    oldest_end: datetime | None
    """When the oldest terminal job ended; ``None`` if there is none."""
    asked_at: datetime
    """When the database was asked, by its own clock."""
    due: Mapping[JobState, int | None] | None
    """How many rows are due for deletion. `MOST` + 1 means "more than `MOST`"; ``None`` means unknown."""
    held_by: Sequence[Reference]
    """The foreign keys that reference jobs."""


def topic_overview(transactions: Transactions, *, budget: timedelta) -> list[TopicOverview]:
    """Count the jobs of each topic that has active jobs, or jobs that ended within the last day; sorted by topic.

    Args:
        transactions: Returns a context manager with a connection in a transaction. Each count has a transaction of its
            own, so they may differ a little.
        budget: The time limit for each count. A count that takes longer is unknown.

    Raises:
        TooSlow: Counts took longer than *budget*, and the others found no topic.
    """
    questions = (*topic_questions(), (("last_day",), jobs_sql.ended(), {"period": DAY}))
    found, unknown = count_topics(transactions, TopicOverview, questions, budget)
    if unknown and not found:
        raise too_slow("counting jobs by topic", budget)
    return found


def throughput(
    transactions: Transactions, period: timedelta, buckets: int, topic: str | None = None, *, budget: timedelta
) -> Throughput:
    """Count the jobs that ended within the last *period*, in *buckets* parts of the same length.

    Raises:
        TooSlow: It took longer than *budget*.
    """
    width = period / buckets
    doing = "counting what ended"
    ((last,),) = ask_or_raise(transactions, stats_sql.bucket_of_now(), {"width": width}, budget, doing)
    moments = [(last - width * n).astimezone(UTC) for n in reversed(range(buckets))]
    parameters = {"width": width, "begin": moments[0]}
    found: dict[str, Series] = {}
    for row in ask_or_raise(transactions, stats_sql.throughput(topic), parameters, budget, doing):
        series = found.setdefault(row.topic, Series(*([0] * buckets for _ in FINISHED_STATES)))
        place = min(round((row.bucket - moments[0].timestamp()) / width.total_seconds()), buckets - 1)
        getattr(series, row.state)[place] += row.jobs
    return Throughput(moments, width, {name: found[name] for name in sorted(found)})


def lease_holders(transactions: Transactions, *, budget: timedelta) -> list[LeaseHolder]:
    """Return the workers that hold leases, sorted by name.

    Raises:
        TooSlow: It took longer than *budget*.
    """
    rows = ask_or_raise(transactions, stats_sql.holders(), {}, budget, "counting leases")
    return [LeaseHolder(**row._mapping) for row in rows]  # noqa: SLF001 - SQLAlchemy's public name for it


def retention(transactions: Transactions, ttls: Mapping[JobState, timedelta] | None, *, budget: timedelta) -> Retention:
    """Return what retention keeps, and what it has to delete.

    Args:
        transactions: Returns a context manager with a connection in a transaction.
        ttls: How long terminal jobs are kept, by state; ``None`` if that is unknown.
        budget: The time limit for each question. A count of due rows that takes longer is unknown.

    Raises:
        TooSlow: Another question took longer than *budget*.
    """
    doing = "looking at what is over"
    with transactions() as connection:
        table = connection.scalar(catalog_sql.table_oid(translated_schema(connection)))
    known = {"table": table}
    rows = {row.state: row.rows for row in ask_or_raise(transactions, stats_sql.estimates(), known, budget, doing)}
    (ends,) = ask_or_raise(transactions, stats_sql.oldest_end(), {}, budget, doing)
    references = ask_or_raise(transactions, stats_sql.references(), known, budget, doing)
    return Retention(
        ttls=ttls,
        rows={state: rows.get(state, 0) for state in FINISHED_STATES} if rows else None,
        oldest_end=ends.end,
        asked_at=ends.asked_at,
        due=None if ttls is None else {state: _due(transactions, state, ttl, budget) for state, ttl in ttls.items()},
        held_by=[Reference(row.table, row.constraint) for row in references],
    )


def _due(transactions: Transactions, state: JobState, ttl: timedelta, budget: timedelta) -> int | None:
    """Count the rows in *state* that are older than *ttl*, up to `MOST` + 1; zero if *ttl* is, which means forever."""
    if not ttl:
        return 0
    rows = ask(transactions, stats_sql.due({state}), {"ttl": ttl, "limit": MOST + 1}, budget)
    return None if rows is None else int(rows[0][0])


def _failure_share(ends: Mapping[str, int] | None) -> float | None:
    if ends is None:
        return None
    verdicts = ends[JobState.DONE] + ends[JobState.DEAD]
    return ends[JobState.DEAD] / verdicts if verdicts else None
