"""Statements for the metrics: the number of jobs by topic and state, and the age of the oldest ready job.

States and priorities are SQL literals, so that PostgreSQL can use the partial indexes with a generic plan too. No
statement here locks a row.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any, Final

from sqlalchemy import (
    CTE,
    ColumnElement,
    CompoundSelect,
    DateTime,
    Float,
    Integer,
    Interval,
    Text,
    TextClause,
    bindparam,
    cast,
    extract,
    func,
    literal_column,
    select,
    text,
    true,
    union_all,
)
from sqlalchemy import bindparam as bind
from sqlalchemy.dialects.postgresql import OID

from sqlalchemy_brooq.db.sql.catalog import oid
from sqlalchemy_brooq.db.sql.common import AnySelect, in_states, known, leased, readable
from sqlalchemy_brooq.models import JOB
from sqlalchemy_brooq.states import CLAIMABLE, PRIORITIES, TERMINAL, JobState

# Statements for the figures of the dashboard: throughput, lease holders, and what retention keeps and deletes.
#
# They use the partial indexes or the planner's statistics; none reads the whole table.


ORIGIN: Final = datetime(2000, 1, 1, tzinfo=UTC)
"""The first bucket of every chart begins here, so that the edges of buckets don't move as time passes."""
_TOPIC_AND_STATE: Final = (JOB.c.topic, JOB.c.state)
FINISHED_STATES: Final = tuple(state for state in JobState if state in TERMINAL)
"""The terminal states, in the order in which they are shown."""

#: The planner's estimate of the rows in each state; no row if the table was never analyzed.
_ESTIMATES: Final = """
    SELECT state, (reltuples * share)::bigint AS rows
    FROM pg_catalog.pg_class
    JOIN pg_catalog.pg_namespace ON pg_namespace.oid = relnamespace
    JOIN pg_catalog.pg_stats ON schemaname = nspname AND tablename = relname AND attname = 'state' AND NOT inherited
    CROSS JOIN unnest(most_common_vals::text::text[], most_common_freqs) AS known (state, share)
    WHERE pg_class.oid = :table AND reltuples > 0
"""
_REFERENCES: Final = """
    SELECT conrelid::regclass::text AS table, conname AS constraint
    FROM pg_catalog.pg_constraint
    WHERE contype = 'f' AND confrelid = :table
    AND conparentid = 0 -- of a partitioned table, its own and not that of each partition
    ORDER BY 1, 2
"""


def bucket_of_now() -> AnySelect:
    """Select the beginning of the current bucket. Parameter: ``width``, a ``timedelta``."""
    return select(_bucket(func.now()))


def throughput(topic: str | None) -> AnySelect:
    """Count the jobs that ended, by bucket: (topic, state, bucket, jobs). ``bucket`` is its beginning as a Unix
    time.

    Parameters: ``begin``, the time from which on jobs are counted, and ``width``, the length of a bucket.

    Args:
        topic: Count only this topic; ``None`` means all.
    """
    since = JOB.c.updated_at >= bindparam("begin", type_=DateTime(timezone=True))
    past = JOB.c.updated_at <= func.now()  # plain SQL may write any moment
    only = [] if topic is None else [JOB.c.topic == topic]
    bucket = _bucket(JOB.c.updated_at).label("bucket")
    found = (
        select(*_TOPIC_AND_STATE, bucket, func.count().label("jobs"))
        .where(in_states(TERMINAL), since, past, *only)
        .group_by(*_TOPIC_AND_STATE, bucket)
        .subquery()
    )
    # Drivers need several times as long to read a timestamp as to read a number, and there may be thousands.
    seconds = cast(extract("epoch", found.c.bucket), Float).label("bucket")
    return select(found.c.topic, found.c.state, seconds, found.c.jobs)


def holders() -> AnySelect:
    """Select the workers that hold leases: (worker, leases, oldest, until, expired, asked_at).

    ``leases`` and ``expired`` are counts, ``oldest`` is the time of the earliest claim, ``until`` the earliest end of a
    lease, and ``asked_at`` the time of the query.
    """
    expired = func.count().filter(JOB.c.locked_until < func.now())
    return (
        select(
            JOB.c.locked_by.label("worker"),
            func.count().label("leases"),
            known(func.min(JOB.c.claimed_at)).label("oldest"),
            readable(func.min(JOB.c.locked_until)).label("until"),
            expired.label("expired"),
            func.now().label("asked_at"),
        )
        .where(leased())
        .group_by(JOB.c.locked_by)
        .order_by(JOB.c.locked_by)
    )


def oldest_end() -> AnySelect:
    """Select (end, asked_at): when the oldest terminal job ended, ``NULL`` if there is none, and the time of the
    query.
    """
    columns: list[ColumnElement[Any]] = [known(func.min(JOB.c.updated_at)).label("end"), func.now().label("asked_at")]
    return select(*columns).where(in_states(TERMINAL))


def due(states: Iterable[JobState]) -> AnySelect:
    """Count the rows in *states* that are older than ``ttl``, which retention would delete. Counting stops at
    ``limit``.
    """
    since = JOB.c.updated_at < func.now() - bindparam("ttl", type_=Interval)
    some = select(JOB.c.id).where(in_states(states), since).limit(bindparam("limit", type_=Integer)).subquery()
    return select(func.count()).select_from(some)


def estimates() -> TextClause:
    """Select the planner's estimate of the rows in each state: (state, rows). Parameter: ``table``, the table's OID."""
    return text(_ESTIMATES).bindparams(bindparam("table", type_=OID))


def references() -> TextClause:
    """Select the foreign keys that reference the table: (table, constraint). Parameter: ``table``, the table's OID."""
    return text(_REFERENCES).bindparams(bindparam("table", type_=OID))


def _bucket(moment: ColumnElement[datetime]) -> ColumnElement[datetime]:
    width = bindparam("width", type_=Interval)
    origin: ColumnElement[datetime] = literal_column(f"'{ORIGIN.isoformat()}'::timestamptz")
    return func.date_bin(width, moment, origin)


def set_statement_timeout() -> AnySelect:
    """Set ``statement_timeout`` for the current transaction. Parameter: ``milliseconds``; 0 means no limit."""
    milliseconds = cast(bind("milliseconds", type_=Integer), Text)
    return select(func.set_config("statement_timeout", milliseconds, true()))


def active_counts() -> CompoundSelect[*tuple[Any, ...]]:
    """Count the jobs that are not terminal: (topic, state, count)."""
    return union_all(_counts(in_states(CLAIMABLE)), _counts(leased()))


def terminal_counts() -> AnySelect:
    """Count the terminal jobs: (topic, state, count). Slow on a large table."""
    return _counts(in_states(TERMINAL))


def ready_ages() -> AnySelect:
    """Select the age of the oldest ready job of each topic: (topic, seconds).

    ``seconds`` is NULL if all claimable jobs of the topic are scheduled for later. Each topic and its oldest jobs are
    found by lookups in an index, so the time doesn't depend on the number of jobs.
    """
    topics = _claimable_topics()
    oldest = func.least(*(_ready_since(topics, priority) for priority in PRIORITIES))
    # extract() before the subtraction: PostgreSQL before 17 can't subtract -infinity, which plain SQL may have written.
    seconds = extract("epoch", func.now()) - extract("epoch", oldest)
    return select(topics.c.topic, cast(seconds, Float).label("seconds")).where(topics.c.topic.is_not(None))


def table_identity(schema: str | None) -> AnySelect:
    """Select a row that identifies the table ``job`` among those of all servers, databases and schemas.

    Args:
        schema: The table's schema; ``None`` means that the connection's ``search_path`` finds it.
    """
    return select(func.pg_postmaster_start_time(), func.current_database(), oid(schema))


def _counts(condition: ColumnElement[bool]) -> AnySelect:
    return select(JOB.c.topic, JOB.c.state, func.count()).where(condition).group_by(JOB.c.topic, JOB.c.state)


def _claimable_topics() -> CTE:
    """Return a CTE with the topics of claimable jobs, and a NULL at the end. Each is one lookup in an index."""
    least = select(func.min(JOB.c.topic)).where(in_states(CLAIMABLE))
    topics = select(least.scalar_subquery().label("topic")).cte("topics", recursive=True)
    following = least.where(JOB.c.topic > topics.c.topic).scalar_subquery()
    return topics.union_all(select(following).where(topics.c.topic.is_not(None)))


def _ready_since(topics: CTE, priority: int) -> ColumnElement[Any]:
    """Return the least ``available_at`` of the ready jobs of a topic and *priority*; NULL if there are none."""
    return (
        select(func.min(JOB.c.available_at))
        .where(
            in_states(CLAIMABLE),
            JOB.c.topic == topics.c.topic,
            JOB.c.priority == literal_column(str(priority)),
            JOB.c.available_at <= func.now(),
        )
        .scalar_subquery()
    )
