"""Aggregate queries for metrics, the dashboard and the checks. None of them locks a row.

A *topics* argument restricts a count to these topics; if it is empty, all are counted.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy import case, cast, false, func, literal_column, null, select, true, union_all
from sqlalchemy.dialects.postgresql import ARRAY, aggregate_order_by
from sqlalchemy.sql.expression import ColumnElement, CompoundSelect
from sqlalchemy.sql.visitors import replacement_traverse
from sqlalchemy.types import Float, Text

from sqlalchemy_brooq.db.sql.common import (
    NOW,
    AnySelect,
    UtcTimestamp,
    blocked,
    clamp_nullable,
    clamp_timestamp,
    distinct_topics,
    exact_interval,
    in_states,
    leased,
    not_paused_or_held,
    state_literal,
)
from sqlalchemy_brooq.db.sql.dependencies import is_needed
from sqlalchemy_brooq.db.sql.jobs import error_type, match_states, match_topics
from sqlalchemy_brooq.db.sql.replays import has_replay
from sqlalchemy_brooq.db.sql.workers import served_topics, worker_gone
from sqlalchemy_brooq.models import JOB, PAUSE
from sqlalchemy_brooq.states import BLOCKED, CLAIMABLE, HELD, PRIORITIES, TERMINAL, JobState

FINISHED_STATES: Final = tuple(state for state in JobState if state in TERMINAL)
"""The terminal states in display order."""
MAX_SAMPLE_LENGTH: Final = 200
_FAILURE_STATES: Final = (JobState.FAILED, JobState.DEAD)
_FIXED_START: Final = "^[^ ]* (?:[^ 0-9@/]*(?:[1-5][0-9][0-9][^ 0-9@/]*)? )*"
"""The words of an error before the first path, email address, or number that is not an HTTP status.

Each word must end with a space, because a lookahead would be several times slower.
"""


def waiting(topics: Collection[str] = ()) -> AnySelect:
    """Count waiting jobs: (topic, ready, scheduled, blocked, failed). Failed jobs also count as ready or scheduled."""
    is_ready = JOB.c.available_at <= func.now()
    groups = {"ready": is_ready, "scheduled": ~is_ready & ~blocked(), "blocked": blocked()}
    counts = (func.count().filter(condition).label(name) for name, condition in groups.items())
    return _by_topic(topics, *counts, _count_state(JobState.FAILED)).where(in_states(CLAIMABLE))


def count_failed_scheduled() -> ColumnElement[int]:
    """Return an extra column for `waiting`: how many of the scheduled jobs are failed."""
    is_delayed = in_states({JobState.FAILED}), JOB.c.available_at > func.now()
    return func.count().filter(*is_delayed).label("failed_scheduled")


def in_flight(topics: Collection[str] = ()) -> AnySelect:
    """Count running jobs: (topic, in_flight)."""
    return _by_topic(topics, func.count().label("in_flight")).where(leased())


def finished(topics: Collection[str], period: timedelta) -> AnySelect:
    """Count jobs that finished within the last *period*: (topic, done, dead, canceled)."""
    counts = _by_topic(topics, *map(_count_state, FINISHED_STATES))
    return counts.where(in_states(TERMINAL), JOB.c.updated_at > func.now() - exact_interval(period))


def replayed_last_hour(topics: Collection[str]) -> AnySelect:
    """Count the jobs that died within the last hour and have been replayed: (topic, replayed_last_hour)."""
    died = in_states({JobState.DEAD}), JOB.c.updated_at > func.now() - timedelta(hours=1)
    return _by_topic(topics, func.count().filter(has_replay()).label("replayed_last_hour")).where(*died)


def dead(topics: Collection[str] = ()) -> AnySelect:
    """Count dead jobs: (topic, dead). Slow if there are many finished jobs."""
    return _by_topic(topics, func.count().label("dead")).where(in_states({JobState.DEAD}))


def latest_dead(limit: int) -> AnySelect:
    """Count dead jobs among the *limit* most recently finished: (topic, dead_at_least)."""
    jobs = select(JOB.c.topic, JOB.c.state).where(in_states(TERMINAL))
    latest = jobs.order_by(JOB.c.updated_at.desc()).limit(limit).subquery()
    count = func.count().label("dead_at_least")
    return select(latest.c.topic, count).where(latest.c.state == state_literal(JobState.DEAD)).group_by(latest.c.topic)


def active_counts() -> CompoundSelect[*tuple[Any, ...]]:
    """Count unfinished jobs: (topic, state, jobs). Blocked jobs are counted separately from ``pending`` ones."""
    state = case((blocked(), literal_column(f"'{BLOCKED}'")), else_=JOB.c.state)
    return _by_state(in_states(CLAIMABLE), state).union_all(_by_state(leased()))


def terminal_counts() -> AnySelect:
    """Count finished jobs: (topic, state, jobs). Slow on a large table."""
    return _by_state(in_states(TERMINAL))


def ready_ages() -> AnySelect:
    """Select the age of each topic's oldest ready job: (topic, seconds), with NULL if all its jobs are scheduled.

    This takes one index lookup per topic and priority, however many jobs there are.
    """
    topics = distinct_topics(in_states(CLAIMABLE))
    ready = in_states(CLAIMABLE), JOB.c.topic == topics.c.topic, JOB.c.available_at <= func.now()
    oldest = select(func.min(JOB.c.available_at)).where(*ready)
    by_priority = (oldest.where(JOB.c.priority == literal_column(str(n))).scalar_subquery() for n in PRIORITIES)
    return select(topics.c.topic, _age(func.least(*by_priority))).where(topics.c.topic.is_not(None))


def ready_age(topic: str) -> AnySelect:
    """Like `ready_ages` for one topic, but without a row if none of its jobs is ready."""
    ages = ready_ages().subquery()
    return select(ages).where(ages.c.topic == topic, ages.c.seconds.is_not(None))


def backlog_ages() -> AnySelect:
    """Like `ready_ages`, without the paused and held topics, whose jobs are meant to wait."""
    ages = ready_ages().subquery()
    return select(ages).where(not_paused_or_held(ages.c.topic))


def paused(topics: Collection[str] = ()) -> AnySelect:
    """Select the paused topics in order: (topic, paused, paused_by, reason, paused_at, as_of)."""
    times = clamp_timestamp(PAUSE.c.paused_at).label("paused_at"), NOW.label("as_of")
    statement = select(PAUSE.c.topic, true().label("paused"), *PAUSE.c["paused_by", "reason"], *times)
    statement = statement.order_by(PAUSE.c.topic)
    return statement.where(PAUSE.c.topic.in_(topics)) if topics else statement


def unserved() -> AnySelect:
    """Select the topics that have ready jobs and no live worker, unless paused or held: (topic, unserved)."""
    ages = backlog_ages().subquery()
    statement = select(ages.c.topic, true().label("unserved")).order_by(ages.c.topic)
    return statement.where(ages.c.seconds.is_not(None), ages.c.topic.not_in(served_topics()))


def running_by_worker(topic: str, key: str | None) -> AnySelect:
    """Count a topic's running jobs, and those with the concurrency key *key*: (topic, locked_by, jobs, same_key)."""
    same_key = func.count().filter(func.coalesce(JOB.c.concurrency_key, "") == (key or "")).label("same_key")
    counts = _by_topic([topic], JOB.c.locked_by, func.count().label("jobs"), same_key)
    return counts.where(leased()).group_by(JOB.c.locked_by)


def often_requeued(times: int, limit: int) -> AnySelect:
    """Select the unfinished jobs that were requeued most, and at least *times*: (id, topic, requeues, total)."""
    jobs = select(*JOB.c["id", "topic", "requeues"], func.count().over().label("total"))
    jobs = jobs.where(*match_states(CLAIMABLE | HELD, ()), JOB.c.requeues >= times)
    return jobs.order_by(JOB.c.requeues.desc(), JOB.c.id).limit(limit)


def failure_groups(
    topics: Collection[str], period: timedelta, max_jobs: int, limit: int, *, by_message: bool
) -> AnySelect:
    """Group up to *max_jobs* failed jobs, and as many that died within *period*, by topic and exception type.

    The columns are (topic, error_type, failed, dead, replayed, prefix, messages, sample, latest, as_of). The groups
    with the most jobs that have no replay come first. If *by_message*, a group also has only one ``prefix``.
    """
    line = func.left(func.split_part(JOB.c.last_error, "\n", 1), MAX_SAMPLE_LENGTH).label("line")
    jobs = select(*JOB.c["topic", "state", "updated_at"], error_type().label("error_type"), line)
    jobs = jobs.where(*match_topics(topics)).limit(max_jobs)
    failed = jobs.add_columns(false().label("is_replayed")).where(in_states({JobState.FAILED}))
    died = jobs.add_columns(has_replay()).where(
        in_states({JobState.DEAD}), JOB.c.updated_at > func.now() - exact_interval(period)
    )
    both = union_all(failed, died.order_by(JOB.c.updated_at.desc())).subquery()
    prefix = func.rtrim(func.substring(func.concat(both.c.line, " "), _FIXED_START), ": ").label("prefix")
    job = select(both, prefix).subquery().c
    group = [job.topic, job.error_type, job.prefix] if by_message else [job.topic, job.error_type]
    lines = func.array_agg(aggregate_order_by(job.line, job.is_replayed, job.updated_at.desc()), type_=ARRAY(Text))
    groups = select(
        job.topic,
        job.error_type,
        *(func.count().filter(job.state == state_literal(state)).label(state) for state in _FAILURE_STATES),
        func.count().filter(job.is_replayed).label("replayed"),
        (job.prefix if by_message else null()).label("prefix"),
        func.count(job.prefix.distinct()).label("messages"),
        lines[1].label("sample"),
        clamp_timestamp(func.max(job.updated_at)).label("latest"),
        NOW.label("as_of"),
    )
    order = func.count().filter(~job.is_replayed).desc(), func.count().desc(), *group
    return groups.where(job.error_type != "").group_by(*group).order_by(*order).limit(limit)


def sampled(statement: AnySelect, fraction: float) -> Any:
    """Return *statement*, changed to read only a random *fraction* of the pages of ``job``."""
    sample = JOB.tablesample(func.system(100 * fraction))
    replacements: dict[Any, Any] = dict(zip(JOB.c, sample.c, strict=True))
    return replacement_traverse(statement, {}, lambda element, **_: replacements.get(element))


def current_bucket(width: timedelta) -> AnySelect:
    """Select the start of the current time bucket."""
    return select(_bucket(func.now(), width))


def throughput(topics: Collection[str], start: datetime, width: timedelta) -> AnySelect:
    """Count jobs finished since *start*: (topic, state, bucket, jobs). ``bucket`` is its start as a Unix time."""
    bucket = _bucket(JOB.c.updated_at, width).label("bucket")
    recent = terminal_counts().where(JOB.c.updated_at.between(start, func.now()), *match_topics(topics))
    counts = recent.add_columns(bucket).group_by(bucket).subquery()
    # There may be thousands of rows, and drivers parse numbers several times faster than timestamps.
    seconds = cast(func.extract("epoch", counts.c.bucket), Float).label("bucket")
    return select(counts.c.topic, counts.c.state, seconds, counts.c.jobs)


def lease_holders(topics: Collection[str] = ()) -> AnySelect:
    """Summarize the leases of each worker: (worker, leases, oldest, until, expired, is_gone, as_of)."""
    summary = select(
        JOB.c.locked_by.label("worker"),
        func.count().label("leases"),
        clamp_nullable(func.min(JOB.c.claimed_at)).label("oldest"),
        clamp_timestamp(func.min(JOB.c.locked_until)).label("until"),
        func.count().filter(JOB.c.locked_until < func.now()).label("expired"),
        func.bool_or(worker_gone()).label("is_gone"),
        NOW.label("as_of"),
    )
    return summary.where(leased(), *match_topics(topics)).group_by(JOB.c.locked_by).order_by(JOB.c.locked_by)


def abandoned_job(topic: str) -> AnySelect:
    """Select the ID of the job of *topic* whose worker is gone and whose lease expires first."""
    return select(JOB.c.id).where(worker_gone(), JOB.c.topic == topic).order_by(JOB.c.locked_until).limit(1)


def expired_leases(grace: timedelta) -> AnySelect:
    """Count leases that expired more than *grace* ago: (topic, jobs, seconds since the earliest expiry)."""
    counts = _by_topic((), func.count().label("jobs"), _age(func.min(JOB.c.locked_until)))
    return counts.where(leased(), JOB.c.locked_until < func.now() - exact_interval(grace)).order_by(JOB.c.topic)


def oldest_finished() -> AnySelect:
    """Select the earliest finish time (NULL if no job has finished) and the current time."""
    return select(clamp_nullable(func.min(JOB.c.updated_at)), func.now()).where(in_states(TERMINAL))


def due_for_deletion(state: JobState, ttl: timedelta, limit: int) -> AnySelect:
    """Count up to *limit* jobs that have been in *state* for longer than *ttl*."""
    due = (
        select(JOB.c.id)
        .where(in_states({state}), JOB.c.updated_at < func.now() - exact_interval(ttl), ~is_needed())
        .limit(limit)
    )
    return select(func.count()).select_from(due.subquery())


def _by_topic(topics: Collection[str], *columns: ColumnElement[Any]) -> AnySelect:
    return select(JOB.c.topic, *columns).where(*match_topics(topics)).group_by(JOB.c.topic)


def _by_state(condition: ColumnElement[bool], state: ColumnElement[str] = JOB.c.state) -> AnySelect:
    return _by_topic((), state.label("state"), func.count().label("jobs")).where(condition).group_by(state)


def _count_state(state: JobState) -> ColumnElement[int]:
    return func.count().filter(JOB.c.state == state_literal(state)).label(state.value)


def _age(timestamp: ColumnElement[Any]) -> ColumnElement[Any]:
    # Extract first: before version 17, PostgreSQL cannot subtract infinite timestamps.
    return cast(func.extract("epoch", func.now()) - func.extract("epoch", timestamp), Float).label("seconds")


def _bucket(timestamp: ColumnElement[datetime], width: timedelta) -> ColumnElement[datetime]:
    # A fixed origin keeps the bucket boundaries from moving as time passes.
    return func.date_bin(width, timestamp, literal_column("'2000-01-01T00:00:00Z'::timestamptz"), type_=UtcTimestamp())
