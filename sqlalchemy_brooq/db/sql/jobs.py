"""Statements that search for jobs, and that cancel or retry them in chunks."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import cache
from typing import Any, Final, Literal, TypeAlias
from uuid import UUID

from sqlalchemy import and_, bindparam, case, cast, exists, false, func, literal_column, or_, select, true, tuple_
from sqlalchemy.sql.expression import ColumnElement, Executable
from sqlalchemy.types import Double, Text

from sqlalchemy_brooq.db.sql.backfills import IS_CURSOR
from sqlalchemy_brooq.db.sql.common import (
    IN_CHUNK,
    NOW,
    TIMESTAMP,
    UUID_ARRAY,
    AnySelect,
    blocked,
    cancel_attributed,
    clamp_nullable,
    clamp_timestamp,
    distinct_topics,
    exact_interval,
    has_unused_hook,
    holds_unique_key,
    in_array,
    in_states,
    job_column,
    json_object,
    leased,
    result_dropped,
    skip_locked,
    to_seconds,
    update_keeping_timestamp,
)
from sqlalchemy_brooq.db.sql.dependencies import failure
from sqlalchemy_brooq.db.sql.messages import messages_and_waits
from sqlalchemy_brooq.db.sql.replays import (
    IS_CLEARED,
    IS_REPLAY,
    REPLAY,
    has_replay,
    is_repeated_by_replay,
    predecessors,
)
from sqlalchemy_brooq.db.sql.steps import kind_literal, of_kind
from sqlalchemy_brooq.db.sql.workers import handler_hung, worker_gone
from sqlalchemy_brooq.models import DEPENDENCY, JOB, MESSAGE, OPTION_COLUMNS, STEP, StepKind
from sqlalchemy_brooq.states import (
    CANCEL_ATTRIBUTION,
    CANCELABLE,
    CLAIMABLE,
    HOOK_FOR,
    LEASED,
    REPLAY_ATTRIBUTION,
    TERMINAL,
    UNSUCCESSFUL,
    JobState,
)

Conditions: TypeAlias = Sequence[ColumnElement[bool]]
TimeBound: TypeAlias = datetime | timedelta
"""An aware timestamp, or an age measured on the database clock."""
Waiting: TypeAlias = Literal["ready", "scheduled", "blocked", "message"]
"""What a ``pending`` or ``failed`` job waits for: a worker, its time, its parents or a message.

A job that waits for a message is also scheduled, for the end of its wait.
"""
Order: TypeAlias = Literal["newest", "oldest"]

PRIVATE_FIELDS: Final[Mapping[str, str]] = {
    "key": "idempotency_key",
    "error": "last_error",
    "payload": "payload",
    "result": "result",
}
"""Fields that may hold application data and are only selected on request, mapped to their column names."""
JSON_FIELDS: Final = ("payload", "result")
MAX_LISTED_BYTES: Final = 10_000
"""The size limit of each payload or result in a list."""
TOO_LARGE: Final = '"(too large to show here)"'
"""The JSON that replaces a value above a size limit. Truncated JSON could not be masked."""

SHOWN_OPTIONS: Final = tuple(name for name in OPTION_COLUMNS if name not in PRIVATE_FIELDS.values())
"""The columns with a job's enqueue options that its details always show; `PRIVATE_FIELDS` are left out."""

_SEARCHED_KEYS: Final[Mapping[str, ColumnElement[bool]]] = {
    "idempotency_key": JOB.c.idempotency_key.is_not(None),
    "unique_key": holds_unique_key(),
}
"""The columns in which `match_topics` looks for a key, with the predicates of their indexes."""
_VARIABLE_WORD: Final = r"[\w.+-]*(?:[\d@]|_[A-Za-z]*[a-z][A-Z])[\w.@-]*(?:,\d[\d.]*)*"
"""Matches the parts of an error message that vary between jobs, which `error_group` ignores.

These are words with a digit, email addresses, and random IDs that happen to have no digit, such as ``req_LqXbTzWe``.
"""
_EXCEPTION_NAME: Final = r"^[A-Z_]\w*"
_HTTP_STATUS: Final = r"(?i)(?:http|status|code)[a-z_]*\W{1,3}(?:error )?([1-5]\d\d)\M"
_WORKER_STATUS: Final = worker_gone().label("is_worker_gone"), handler_hung().label("is_hung")
_STARTS_HOOK: Final = and_(has_unused_hook(), ~in_states(TERMINAL)).label("starts_hook")
"""Whether canceling the job would start a hook."""


def match_topics(topics: Collection[str], key: str | None = None) -> Conditions:
    """Match jobs of *topics* (any topic if empty) that have *key*, if given, as their idempotency or unique key."""
    conditions: Conditions = [JOB.c.topic.in_(topics)] if topics else []
    if key is None:
        return conditions
    alternatives = []
    for name, indexed in _SEARCHED_KEYS.items():
        # The index starts with the topic, so before PostgreSQL 18 a search by key alone would scan all of it.
        in_topics = conditions or [in_array(JOB.c.topic, select(distinct_topics(indexed, f"{name}_topics")))]
        alternatives.append(and_(*in_topics, indexed, JOB.c[name] == key))
    return [or_(*alternatives)]


def match_ids(ids: Sequence[UUID]) -> ColumnElement[bool]:
    """Match the jobs *ids*, of which there may be thousands."""
    return in_array(JOB.c.id, select(func.unnest(bindparam(None, ids, type_=UUID_ARRAY))))


def match_states(states: frozenset[JobState], if_finished: Conditions) -> Conditions:
    """Match jobs in *states*. Finished jobs must also meet *if_finished*."""
    if not states:
        return [false()]
    if states == frozenset(JobState) and not if_finished:
        return []
    # One alternative per partial index, so that the planner can combine the indexes.
    is_leased = JOB.c.locked_until.is_not(None)
    groups: dict[frozenset[JobState], Conditions] = {CLAIMABLE: [], LEASED: [is_leased], TERMINAL: if_finished}
    return [or_(*(and_(in_states(states & group), *extra) for group, extra in groups.items() if states & group))]


def match_waiting(waiting: Waiting) -> ColumnElement[bool]:
    """Match the jobs that wait in the way that *waiting* names. The caller must also restrict the state."""
    if waiting == "blocked":
        return blocked()
    is_due = JOB.c.available_at <= func.now()
    if waiting == "ready":
        return is_due
    if waiting == "message":
        return and_(~is_due, JOB.c.receiving.is_not(None))
    return and_(~is_due, JOB.c.waits_for.is_(None))


def match_range(name: str, since: TimeBound | None, until: TimeBound | None, now: datetime | None) -> Conditions:
    """Match jobs whose column *name* lies in [*since*, *until*). Ages count back from *now*, by default ``now()``."""
    origin = func.now() if now is None else bindparam(None, now, TIMESTAMP)
    start, end = (origin - exact_interval(bound) if isinstance(bound, timedelta) else bound for bound in (since, until))
    conditions = [] if start is None else [JOB.c[name] >= start]
    return conditions if end is None else [*conditions, JOB.c[name] < end]


def match_payload(path: Sequence[str], value: str) -> ColumnElement[bool]:
    """Match jobs whose payload has *value*, compared as text, at *path*."""
    return func.jsonb_extract_path_text(JOB.c.payload, *path) == value


def match_concurrency_key(key: str) -> ColumnElement[bool]:
    """Match jobs with the concurrency key *key*."""
    return JOB.c.concurrency_key == key


def match_error(text: str) -> ColumnElement[bool]:
    """Match jobs whose ``last_error`` contains *text*. Unlike in LIKE, no character is special."""
    # sign() = 1 means "> 0". With a plain "> 0", the planner expects a third of all jobs to match, and reads the whole
    # table in order of ID.
    return and_(JOB.c.last_error.is_not(None), func.sign(func.strpos(JOB.c.last_error, text)) == 1)


def error_type() -> ColumnElement[str]:
    """Return the start of ``last_error``, which is the name of the exception's class."""
    first_line = func.split_part(func.left(JOB.c.last_error, 100), "\n", 1)
    return func.btrim(func.split_part(first_line, ":", 1))


def error_group(error: ColumnElement[str | None] = JOB.c.last_error) -> ColumnElement[str]:
    """Return a hash that is the same for all errors that differ only in IDs, numbers and email addresses.

    For example, "order 17 not found" and "order 42 not found" are in one group. The exception's name and an HTTP status
    are kept, because a 402 and a 502 need different remedies. It is a hash, because a message may not fit into a URL.
    """
    masked = func.regexp_replace(error, _VARIABLE_WORD, "0", "g")
    pattern = func.concat(func.substring(error, _EXCEPTION_NAME), " ", func.substring(error, _HTTP_STATUS), " ", masked)
    return func.to_hex(func.hashtextextended(pattern, literal_column("0::bigint")), type_=Text)


def match_error_group(group: str) -> ColumnElement[bool]:
    """Match jobs whose ``last_error`` belongs to the `error_group` *group*."""
    return and_(JOB.c.last_error.is_not(None), error_group() == group)


def job_details(job_id: UUID, private: Collection[str], *, max_bytes: int | None = None) -> AnySelect:
    """Select a job with its optional columns, its metadata, its replay and its hook."""
    meta = ("chained_by", "replays", "schedule", "scheduled_at", HOOK_FOR)
    documents = {"errors": JOB.c.errors, "progress": JOB.c.progress, "headers": JOB.c.meta["headers"]}
    documents |= {
        "canceled": JOB.c.meta[CANCEL_ATTRIBUTION],
        "enqueued": JOB.c.meta[REPLAY_ATTRIBUTION],
        "replayed": REPLAY.c.meta[REPLAY_ATTRIBUTION],
    }
    # Show only the counts of the batch cursor. It also has a key from the application's table, which no mask hides.
    batches = json_object(count=STEP.c.data["batches"], rows=STEP.c.data["rows"])
    counts = select(cast(batches, Text)).where(STEP.c.job_id == job_id, IS_CURSOR)
    first_step = select(func.min(STEP.c.created_at)).where(STEP.c.job_id == job_id).scalar_subquery()
    return (
        _select_jobs(private, max_bytes=max_bytes)
        .add_columns(*JOB.c[*SHOWN_OPTIONS, "waits_for"], IS_CLEARED.label("payload_cleared"))
        .add_columns(clamp_nullable(JOB.c.expires_at).label("expires_at"), result_dropped())
        .add_columns(clamp_nullable(first_step).label("first_step_at"))
        .add_columns(*(JOB.c.meta[name].astext.label(name) for name in meta))
        .add_columns(*(cast(document, Text).label(name) for name, document in documents.items()))
        .add_columns(predecessors()[-1].astext.label("continues"), predecessors()[0].astext.label("original_id"))
        .add_columns(counts.scalar_subquery().label("batch_counts"))
        .add_columns(JOB.c.hook_id, job_column("state", JOB.c.hook_id).label("hook_state"))
        .outerjoin_from(JOB, REPLAY, IS_REPLAY)
        .where(JOB.c.id == job_id)
    )


def latest_steps(job_id: UUID, limit: int) -> AnySelect:
    """Select a job's steps and sleeps, newest first: (name, kind, created_at, value, error, total).

    A step has either a ``value`` or the text of a stored ``error``. ``total`` counts them all.
    """
    is_shown = of_kind(StepKind.RESULT, StepKind.FAILURE, StepKind.SLEEP)
    steps = select(STEP, func.count().over().label("total")).where(STEP.c.job_id == job_id, is_shown)
    step = steps.order_by(STEP.c.created_at.desc(), STEP.c.name).limit(limit).subquery().c
    is_failure = step.kind == kind_literal(StepKind.FAILURE)
    value = case((~is_failure, _json_text(step.data, MAX_LISTED_BYTES))).label("value")
    error = case((is_failure, step.data["error"].astext)).label("error")
    created_at = clamp_timestamp(step.created_at).label("created_at")
    return select(step.name, step.kind, created_at, value, error, step.total).order_by(step.created_at.desc())


def failed_steps(job_id: UUID, limit: int) -> AnySelect:
    """Select the steps of a job that have failed for good, oldest first: (name, is_repeated)."""
    steps = select(STEP.c.name, is_repeated_by_replay().is_(true()).label("is_repeated"))
    steps = steps.where(STEP.c.job_id == job_id, of_kind(StepKind.FAILURE))
    return steps.order_by(STEP.c.created_at, STEP.c.name).limit(limit)


def latest_messages(job_id: UUID, limit: int) -> AnySelect:
    """Select the `messages_and_waits` of a job and their ``total``: the open waits, and then the newest messages."""
    rows = messages_and_waits(job_id).add_columns(func.count().over().label("total"))
    name, _, _, created_at, expires_at, _ = rows.selected_columns
    row = rows.order_by(created_at.desc(), expires_at, name).limit(limit).subquery().c
    timestamps = (clamp_nullable(column).label(column.name) for column in (row.created_at, row.expires_at))
    value = _json_text(row.value, MAX_LISTED_BYTES).label("value")
    columns = row.name, row.timed_out, *timestamps, value, row.total
    return select(*columns).order_by(row.created_at.desc(), row.expires_at, row.name)


def parents(job_id: UUID, limit: int, parent_id: UUID | None = None) -> AnySelect:
    """Select any *limit* parents of a job, or only *parent_id*: (id, topic, state, required, is_blocked)."""
    statement = _relatives(DEPENDENCY.c.parent_id).where(DEPENDENCY.c.job_id == job_id).limit(limit)
    return statement if parent_id is None else statement.where(DEPENDENCY.c.parent_id == parent_id)


def children(job_id: UUID, limit: int) -> AnySelect:
    """Select any *limit* children of a job, with the columns of `parents`."""
    is_indexed = DEPENDENCY.c.job_id != DEPENDENCY.c.parent_id
    return _relatives(DEPENDENCY.c.job_id).where(DEPENDENCY.c.parent_id == job_id, is_indexed).limit(limit)


def page(
    where: Conditions,
    private: Collection[str],
    limit: int,
    *,
    by_end: bool,
    after: Sequence[Any],
    order: Order = "newest",
) -> AnySelect:
    """Select a page of jobs, using keyset pagination.

    Args:
        where: The filter.
        private: The `PRIVATE_FIELDS` to include.
        limit: The page size.
        by_end: Sort by (``ended``, ``id``) instead of (``id``,). ``ended`` is ``updated_at`` as a string that can be
            cast back without loss, whatever the session's settings are.
        after: The sort key of the last row of the previous page; empty for the first page.
        order: Which jobs come first.
    """
    key = (JOB.c.updated_at, JOB.c.id) if by_end else (JOB.c.id,)
    ended = func.to_jsonb(JOB.c.updated_at).op("#>>")(literal_column("'{}'")).label("ended")
    is_newest_first = order == "newest"
    sorting = [column.desc() if is_newest_first else column.asc() for column in key]
    ids = select(JOB.c.id).where(*where).correlate(None)
    if after:
        values = (cast(bindparam(None, value), column.type) for value, column in zip(after, key, strict=True))
        last = tuple_(*values)
        ids = ids.where(tuple_(*key) < last if is_newest_first else tuple_(*key) > last)
    if is_newest_first or by_end or not where:
        ids = ids.order_by(*sorting)
    else:
        # OFFSET keeps the planner from walking the primary key through all the old jobs before the first match.
        matches = ids.offset(0).subquery()
        ids = select(matches.c.id).order_by(matches.c.id)
    # In a single SELECT, the columns could be computed for all matches before they are sorted.
    return _list_jobs(private).add_columns(ended).where(in_array(JOB.c.id, ids.limit(limit))).order_by(*sorting)


def longest_running(limit: int) -> AnySelect:
    """Select running jobs, earliest claim first."""
    return _list_jobs(()).where(leased()).order_by(JOB.c.claimed_at, JOB.c.id).limit(limit)


def matching(where: Conditions, limit: int | None = None, *, for_replay: bool = False) -> AnySelect:
    """Select (id, state, is_replayed, starts_hook) of any *limit* matching jobs, or of all of them in ID order.

    Replays are only looked up if *for_replay*; otherwise ``is_replayed`` is false.
    """
    is_replayed = has_replay() if for_replay else false()
    statement = select(JOB.c.id, JOB.c.state, is_replayed.label("is_replayed"), _STARTS_HOOK).where(*where)
    return statement.order_by(JOB.c.id) if limit is None else statement.limit(limit)


def count_matching(where: Conditions, limit: int, *, for_replay: bool) -> AnySelect:
    """Count the rows of `matching` by state: (state, jobs, replayed, hooks)."""
    jobs = matching(where, limit, for_replay=for_replay).subquery()
    replayed = func.count().filter(jobs.c.is_replayed).label("replayed")
    hooks = func.count().filter(jobs.c.starts_hook).label("hooks")
    return select(jobs.c.state, func.count().label("jobs"), replayed, hooks).group_by(jobs.c.state)


def replay_choices(where: Conditions, limit: int) -> AnySelect:
    """Select whether any of *limit* matching jobs can be replayed, has steps or messages, and has a failed step."""
    job = _statuses().where(*where).limit(limit).subquery().c
    has_no_obstacle = job.replay_id.is_(None), ~job.is_cleared, job.failure.is_(None), job.holder_id.is_(None)
    has_progress = or_(*(exists().where(table.c.job_id == job.id) for table in (STEP, MESSAGE)))
    has_failure = exists().where(STEP.c.job_id == job.id, of_kind(StepKind.FAILURE))
    continuing = (func.count().filter(job.state.in_(sorted(UNSUCCESSFUL)), has) for has in (has_progress, has_failure))
    choices = select(*(count > 0 for count in (func.count(), *continuing)))
    return choices.where(job.state.in_(sorted(TERMINAL)), *has_no_obstacle)


def count_states(where: Conditions) -> AnySelect:
    """Count all matching jobs: (state, jobs)."""
    return select(JOB.c.state, func.count().label("jobs")).where(*where).group_by(JOB.c.state)


def count_hooks(ids: Collection[UUID]) -> AnySelect:
    """Count the hooks that canceling the jobs *ids* would start."""
    return select(func.count().filter(_STARTS_HOOK)).where(JOB.c.id.in_(ids))


def is_sleeping() -> ColumnElement[bool]:
    """Match jobs that are suspended in `Claim.sleep`: they have an unfinished sleep, and are not due before it ends."""
    seconds = case((of_kind(StepKind.SLEEP), cast(STEP.c.data["sleep"].astext, Double)))
    ends_at = to_seconds(STEP.c.created_at) + seconds
    latest_end = to_seconds(JOB.c.available_at) + 1  # allows for rounding
    sleeps = select(STEP.c.name).where(STEP.c.job_id == JOB.c.id, ends_at.between(to_seconds(func.now()), latest_end))
    first = sleeps.limit(literal_column("1")).correlate(JOB).scalar_subquery()
    return and_(in_states([JobState.PENDING]), first.is_not(None))


def is_suspended() -> ColumnElement[bool]:
    """Match the waiting jobs that wait for parents, a message or the end of a sleep. ``retry`` leaves these alone."""
    return or_(JOB.c.waits_for.is_not(None), JOB.c.receiving.is_not(None), is_sleeping())


def retry_chunk(states: Iterable[JobState]) -> Executable:
    """Make the jobs in the array ``job_id`` due now, if they are in *states* and scheduled for later.

    Locked and suspended jobs (`is_suspended`) are skipped. Returns (id, topic) of each changed job.
    """
    is_delayed = and_(in_states(CLAIMABLE & frozenset(states)), JOB.c.available_at > func.now())
    jobs = skip_locked(IN_CHUNK, is_delayed.is_(true()), ~is_suspended())  # IS TRUE: by ID, not via a partial index
    return update_keeping_timestamp(jobs).values(available_at=func.now()).returning(JOB.c.id, JOB.c.topic)


@cache
def retry_statuses() -> AnySelect:
    """Select (id, state, is_due, is_suspended) of the jobs in the array ``job_id``."""
    is_due = (JOB.c.available_at <= func.now()).label("is_due")
    return select(JOB.c.id, JOB.c.state, is_due, is_suspended().label("is_suspended")).where(IN_CHUNK)


def cancel_chunk(states: Iterable[JobState]) -> Executable:
    """Cancel the jobs in the array ``job_id`` that are in *states* and not locked.

    Returns (id, locked_by, starts_hook) of each. The other parameters are ``by`` and ``reason``.
    """
    is_cancelable = in_states(CANCELABLE & frozenset(states)).is_(true())  # IS TRUE: by ID, not via a partial index
    canceled = cancel_attributed(skip_locked(IN_CHUNK, is_cancelable))
    return canceled.returning(JOB.c.id, JOB.c.locked_by, has_unused_hook().label("starts_hook"))


@cache
def job_statuses() -> AnySelect:
    """Select (id, topic, state, replay_id, is_cleared, failure, holder_id) of the jobs in the array ``job_id``.

    These tell why a job was not canceled or replayed. ``is_cleared`` means that its payload was removed, ``failure``
    describes a failed parent, and ``holder_id`` is the unfinished job that has the same unique key.
    """
    return _statuses().where(IN_CHUNK)


def job_status(job_id: UUID) -> AnySelect:
    """Select the row of `job_statuses` for one job."""
    return _statuses().where(JOB.c.id == job_id)


def _statuses() -> AnySelect:
    holder = JOB.alias("holder")
    has_key = holder.c.topic == JOB.c.topic, holder.c.unique_key == JOB.c.unique_key, holds_unique_key(holder)
    holder_id = select(holder.c.id).where(*has_key).limit(literal_column("1")).scalar_subquery().label("holder_id")
    obstacles = REPLAY.c.id.label("replay_id"), IS_CLEARED.label("is_cleared"), failure().label("failure"), holder_id
    return select(*JOB.c["id", "topic", "state"], *obstacles).outerjoin_from(JOB, REPLAY, IS_REPLAY)


def worker_status(job_id: UUID) -> AnySelect:
    """Select (is_worker_gone, is_hung) of a job; see `worker_gone` and `handler_hung`."""
    return select(*_WORKER_STATUS).where(JOB.c.id == job_id)


def _list_jobs(private: Collection[str]) -> AnySelect:
    return _select_jobs(private, max_bytes=MAX_LISTED_BYTES).add_columns(*_WORKER_STATUS)


def _select_jobs(private: Collection[str], *, max_bytes: int | None) -> AnySelect:
    timestamps = JOB.c["available_at", "claimed_at", "locked_until", "created_at", "updated_at"]
    replay = select(REPLAY.c.id, REPLAY.c.state).where(IS_REPLAY).limit(1).correlate(JOB).lateral()
    cursor = select(STEP.c.name).where(STEP.c.job_id == JOB.c.id, IS_CURSOR).correlate(JOB).scalar_subquery()
    statement: AnySelect = select(
        *JOB.c["id", "topic", "priority", "state", "attempts", "requeues", "locked_by"],
        *(clamp_nullable(column).label(column.name) for column in timestamps),
        NOW.label("as_of"),
        blocked().label("is_blocked"),
        case((match_waiting("message") & in_states(CLAIMABLE), cast(JOB.c.receiving, Text))).label("receiving"),
        and_(in_states([JobState.PENDING]), cursor.is_not(None)).label("is_between_batches"),
        is_sleeping().label("is_sleeping"),
        replay.c.id.label("replay_id"),
        replay.c.state.label("replay_state"),
    ).outerjoin_from(JOB, replay, true())
    for name in sorted(set(private)):
        column = JOB.c[PRIVATE_FIELDS[name]]
        value = _json_text(column, max_bytes) if name in JSON_FIELDS else column
        statement = statement.add_columns(value.label(column.name))
    return statement


def _json_text(column: ColumnElement[Any], max_bytes: int | None) -> ColumnElement[Any]:
    """Return a JSON column as text, or `TOO_LARGE` above *max_bytes*. Decoding it in Python could change a number."""
    text = cast(column, Text)
    if max_bytes is None:
        return text
    # Check the stored size first, which needs no read of the value. It may be compressed, so check the text's size too.
    sizes = func.pg_column_size(column), func.octet_length(text)
    return case(*((size > max_bytes, TOO_LARGE) for size in sizes), else_=text)


def _relatives(job_id: ColumnElement[UUID]) -> AnySelect:
    # The LIMIT forces one index lookup per dependency, instead of a join that could scan all jobs.
    job = select(JOB.c.topic, JOB.c.state, blocked().label("is_blocked")).where(JOB.c.id == job_id).limit(1).lateral()
    state = func.coalesce(job.c.state, "deleted", type_=Text).label("state")
    columns = job.c.topic, state, DEPENDENCY.c.required, job.c.is_blocked.is_(true()).label("is_blocked")
    return select(job_id.label("id"), *columns).outerjoin_from(DEPENDENCY, job, true())
