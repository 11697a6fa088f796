"""Read-only job searches for the CLI and the dashboard.

Each query runs in its own short transaction, opened by *transactions*, and raises `QueryTimeout` after *timeout* (zero
disables it). Keys, errors, payloads and results may be sensitive, and are only returned if *private* names them.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple, Self
from uuid import UUID

from sqlalchemy import Executable, false, or_
from sqlalchemy.exc import DataError, OperationalError

from sqlalchemy_brooq.admin.redact import NOT_IN_JSON, OMITTED, RawJson, Redactor, format_iso, from_json
from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.db.errors import QUERY_CANCELED, sqlstate
from sqlalchemy_brooq.db.sql import filters as filters_sql
from sqlalchemy_brooq.db.sql import jobs as jobs_sql
from sqlalchemy_brooq.db.sql.common import set_statement_timeout
from sqlalchemy_brooq.db.sql.jobs import JSON_FIELDS, PRIVATE_FIELDS, Conditions, Order, TimeBound, Waiting
from sqlalchemy_brooq.db.sql.replays import has_replay
from sqlalchemy_brooq.db.transactions import Transactions
from sqlalchemy_brooq.errors import BrooqError
from sqlalchemy_brooq.states import BLOCKED, CLAIMABLE, LEASED, SUSPICIOUS_REQUEUES, TERMINAL, JobState, Lease
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import format_duration

PAGE_SIZE: Final = 1_000
"""Jobs that `iter_jobs` reads per transaction."""
DEFAULT_PERIOD: Final = timedelta(days=1)
MAX_SEARCH_LENGTH: Final = 1_000
MAX_PATHS: Final = 16
MAX_PATH_DEPTH: Final = 32

_TIMESTAMP_PATTERN: Final = re.compile(r"-?infinity|[0-9]{4,6}-[0-9T:.+-]{11,40}( BC)?")
_INVALID_CURSOR: Final = "Invalid cursor. Use the one returned with the previous page, or omit it."


class InvalidQuery(BrooqError, ValueError):  # noqa: N818
    """A filter, cursor or other query parameter is invalid."""


class QueryTimeout(BrooqError, TimeoutError):  # noqa: N818
    """A query exceeded its statement timeout."""


@dataclass(frozen=True, slots=True)
class JobQuery:
    """A filter on jobs. Omitted fields match everything; time ranges include their start and exclude their end.

    Raises:
        InvalidQuery: A value is invalid, or the conditions contradict each other.
    """

    topics: tuple[str, ...] = ()
    states: frozenset[JobState] = frozenset()
    waiting: Waiting | None = None
    key: str | None = None
    """The exact idempotency key, or the unique key of an unfinished job."""
    concurrency_key: str | None = None
    hide_replayed: bool = False
    created_since: TimeBound | None = None
    created_until: TimeBound | None = None
    ended_since: TimeBound | None = None
    ended_until: TimeBound | None = None
    payload: tuple[tuple[str, str], ...] = ()
    """Pairs of a dotted path and a value, compared as text: ``"42"`` matches both 42 and "42"."""
    error_type: str | None = None
    """The exception type that ``last_error`` starts with."""
    error: str | None = None
    """Text that ``last_error`` contains, in the same case."""
    error_group: str | None = None
    """The ID of a group of failures, whose errors differ only in IDs and numbers."""
    since: TimeBound | None = None
    until: TimeBound | None = None
    """With `since`, the range of ``updated_at``: the last change of a job in any state."""
    search: str | None = None
    """A full or short ID, a key, a value anywhere in the payload, or a part of ``last_error`` in any case."""
    redactor: Redactor = field(default_factory=Redactor, repr=False, compare=False)
    """The masks. `search` does not look at the fields that they hide."""
    any_time: bool = False
    """Search finished jobs of any age, instead of the `DEFAULT_PERIOD`."""

    def __post_init__(self) -> None:
        _validate_strings(self.search or "", self.concurrency_key or "")
        if self.search is not None and not 0 < len(self.search) <= MAX_SEARCH_LENGTH:
            raise InvalidQuery(f"the search text must have 1 to {MAX_SEARCH_LENGTH:,} characters")
        _validate_strings(*self.topics, self.key or "", self.error_type or "", self.error or "", self.error_group or "")
        if self.error == "":
            raise InvalidQuery("the error text must not be empty")
        for path, value in self.payload:
            _validate_strings(path, value)
            if not all(path.split(".")):
                raise InvalidQuery("a payload path must be names separated by dots, such as customer.id")
            if len(self.payload) > MAX_PATHS or path.count(".") >= MAX_PATH_DEPTH:
                raise InvalidQuery(f"a payload filter can have at most {MAX_PATHS} paths of {MAX_PATH_DEPTH} names")
        if self.has_end_range and self.states and not self.states & TERMINAL:
            states = ", ".join(sorted(self.states))
            raise InvalidQuery(f"ended_since and ended_until only apply to finished jobs, got state {states}")

    @property
    def has_end_range(self) -> bool:
        """Whether the query filters by finish time, which excludes unfinished jobs."""
        return self.ended_since is not None or self.ended_until is not None

    @property
    def is_expensive(self) -> bool:
        """Whether the query may have to read the whole table, or to parse every payload or error of its period."""
        return self.search is not None or self.error_group is not None or self.any_time

    @property
    def possible_states(self) -> frozenset[JobState]:
        """The states that a matching job can be in."""
        states = self.states or frozenset(JobState)
        if self.waiting:
            states &= CLAIMABLE
        return states & TERMINAL if self.has_end_range else states

    @property
    def by_end(self) -> bool:
        """Whether only finished jobs can match. `get_page` then sorts by finish time, for which they have an index."""
        return self.possible_states <= TERMINAL

    @property
    def period(self) -> TimeBound | None:
        """How far back a bounded search looks for finished jobs; ``None`` if it needs no bound.

        The table may have millions of finished jobs. Unless an index narrows the search, it covers the `DEFAULT_PERIOD`
        before `ended_until` or now. `since` and `until` replace that default, as they do in the commands.
        """
        if self.ended_since is not None:
            return self.ended_since
        if not self.possible_states & TERMINAL:
            return None
        if self.since is not None or self.until is not None:
            return self.since
        if self.any_time or self.key is not None or self == JobQuery():
            return None
        return _default_start(self.ended_until) if self.created_since is None else self.created_since

    @property
    def is_within_last_day(self) -> bool:
        """Whether a bounded search does not have to read the jobs that finished before the `DEFAULT_PERIOD`."""
        if (start := self.period) is None:
            return not self.any_time and self.until is None
        age = start if isinstance(start, timedelta) else datetime.now(UTC) - start
        return age <= DEFAULT_PERIOD

    def conditions(self, *, bounded: bool = False, now: datetime | None = None) -> Conditions:
        """Return the SQL conditions, limited to `period` if *bounded*. Ages count back from *now* if it is given."""
        filters = self._filters(bounded=bounded, now=now)
        if self.search is None:
            return filters
        columns = [name for name in filters_sql.TEXT_COLUMNS if not self.redactor.covers([name])]
        matches = [filters_sql.match_column(name, self.search) for name in columns]
        if not self.redactor.covers(["payload"]):
            matches.append(filters_sql.match_value(self.search, self.redactor.names))
        alternatives = [[*filters, or_(false(), *matches)]]
        # IDs, and the keys that have an index, are also found before the default period.
        if self.key is None:
            filters = self._filters(bounded=False, now=now)
            if {"idempotency_key", "unique_key"}.issubset(columns):
                alternatives.append([*filters, *jobs_sql.match_topics(self.topics, self.search)])
        if (has_id := filters_sql.match_id(self.search)) is not None:
            alternatives.append([*filters, has_id])
        return [filters_sql.match_any(alternatives)]

    def _filters(self, *, bounded: bool, now: datetime | None) -> Conditions:
        ended = jobs_sql.match_range("updated_at", self.period if bounded else self.ended_since, self.ended_until, now)
        return [
            *jobs_sql.match_topics(self.topics, self.key),
            *jobs_sql.match_states(self.possible_states, ended),
            *([] if self.waiting is None else [jobs_sql.match_waiting(self.waiting)]),
            *([] if self.concurrency_key is None else [jobs_sql.match_concurrency_key(self.concurrency_key)]),
            *([~has_replay()] if self.hide_replayed else []),
            *jobs_sql.match_range("created_at", self.created_since, self.created_until, now),
            *jobs_sql.match_range("updated_at", self.since, self.until, now),
            *(jobs_sql.match_payload(path.split("."), value) for path, value in self.payload),
            *([] if self.error_type is None else [jobs_sql.error_type() == self.error_type]),
            *([] if self.error is None else [jobs_sql.match_error(self.error)]),
            *([] if self.error_group is None else [jobs_sql.match_error_group(self.error_group)]),
        ]


@dataclass(frozen=True, slots=True)
class RelatedJob:
    """A reference to another job."""

    id: UUID
    state: JobState


@dataclass(kw_only=True)
class JobView:
    """A snapshot of a job. The key, error, payload and result are only present on request; masked values are •••.

    `is_ready` means that a worker may claim the job now, and `is_blocked` that it waits for its parents.
    `is_worker_gone` means that it is processing, but its worker was killed or cannot reach the database.
    `awaited_messages` names the messages for which it is waiting. `is_between_batches` means that it has committed a
    batch and waits for its next turn.
    """

    id: UUID
    topic: str
    priority: int
    state: JobState
    attempts: int
    requeues: int
    is_ready: bool = False
    is_blocked: bool = False
    is_worker_gone: bool = False
    is_hung: bool = field(default=False, metadata=NOT_IN_JSON)
    """Whether its handler is overdue, or has ignored another interruption. In JSON, the list of workers says so."""
    is_sleeping: bool = field(default=False, metadata=NOT_IN_JSON)
    is_between_batches: bool = False
    awaited_messages: list[str] = field(default_factory=list)
    created_at: datetime
    available_at: datetime
    claimed_at: datetime | None
    updated_at: datetime
    waited_seconds: float | None = None
    ran_seconds: float | None = None
    locked_by: str | None
    locked_until: datetime | None
    replayed_by: RelatedJob | None = None
    idempotency_key: str | None = OMITTED
    last_error: str | None = OMITTED
    payload: Any = OMITTED
    result: Any = OMITTED
    as_of: datetime = field(metadata=NOT_IN_JSON)
    """The time of the snapshot, on the database clock."""

    def __post_init__(self) -> None:
        self.state = JobState(self.state)
        self.is_ready = self.state in CLAIMABLE and self.available_at <= self.as_of
        self.waited_seconds = None if self.waited is None else self.waited.total_seconds()
        self.ran_seconds = None if self.ran is None else self.ran.total_seconds()

    @classmethod
    def from_row(cls, row: Any, **overrides: Any) -> Self:
        """Take each field from *overrides*, or else from the column of the same name."""
        values = row._asdict() | overrides
        values["replayed_by"] = row.replay_id and RelatedJob(row.replay_id, JobState(row.replay_state))
        names = from_json(row.receiving or "[]")  # plain SQL can write any JSON
        values["awaited_messages"] = list(map(str, names)) if isinstance(names, list) else []
        values |= {name: RawJson(values[name]) for name in JSON_FIELDS if values.get(name) is not None}
        return cls(**{each.name: values[each.name] for each in fields(cls) if each.name in values})

    @property
    def private(self) -> dict[str, str | RawJson | None]:
        """The requested fields out of ``key``, ``error``, ``payload`` and ``result``."""
        return {name: value for name, key in PRIVATE_FIELDS.items() if (value := getattr(self, key)) is not OMITTED}

    @property
    def label(self) -> str:
        """The state, or ``blocked``."""
        return BLOCKED if self.is_blocked else self.state.value

    @property
    def is_crashing(self) -> bool:
        """Whether the job is unfinished and keeps killing its worker."""
        return self.state not in TERMINAL and self.requeues >= SUSPICIOUS_REQUEUES

    @property
    def is_delayed(self) -> bool:
        """Whether the job waits only for its scheduled time or a retry, so that an operator can make it ready."""
        is_suspended = self.is_blocked or self.is_sleeping or self.awaited_messages
        return self.state in CLAIMABLE and not (self.is_ready or is_suspended)

    @property
    def lease(self) -> Lease | None:
        """The current lease or, for a finished job, the last one."""
        return None if self.locked_by is None or self.locked_until is None else Lease(self.locked_by, self.locked_until)

    @property
    def since(self) -> datetime:
        """When the job became (or will become) ready or blocked, was claimed, or finished, depending on its state."""
        if self.state in CLAIMABLE:
            return self.created_at if self.is_blocked else self.available_at
        return (self.claimed_at or self.updated_at) if self.state in LEASED else self.updated_at

    @property
    def waited(self) -> timedelta | None:
        """How long the job has been ready, or was before its latest attempt; ``None`` if unknown or not yet ready."""
        if self.state in CLAIMABLE:
            return self.as_of - self.available_at if self.is_ready else None
        # A failure or requeue overwrites available_at with the time of the next attempt.
        if self.claimed_at is None or self.lease is None or self.available_at > self.claimed_at:
            return None
        return self.claimed_at - self.available_at

    @property
    def ran(self) -> timedelta | None:
        """The duration of the latest attempt, so far if it is running; ``None`` if unknown or never attempted."""
        if self.claimed_at is None:
            return None
        if self.state in LEASED:
            return max(self.as_of - self.claimed_at, timedelta(0))
        # A job that was canceled while waiting has no lease, and plain SQL may finish a job without setting updated_at.
        settled = self.state == JobState.FAILED or (self.state in TERMINAL and self.lease is not None)
        return self.updated_at - self.claimed_at if settled and self.updated_at >= self.claimed_at else None


@dataclass(frozen=True, slots=True)
class JobPage:
    """A page of search results."""

    jobs: list[JobView]
    next: str | None
    """The cursor of the next page, or ``None`` on the last page."""
    period: TimeBound | None
    """See `JobQuery.period`."""


@dataclass(frozen=True, slots=True)
class MatchCounts:
    """The number of jobs that match a query."""

    states: Mapping[JobState, int]
    replayed: int
    """How many of them already have a replay. Only counted if the query is limited to finished jobs."""
    hooks: int = 0
    """How many ``on_failure`` hooks canceling them would start."""

    @property
    def total(self) -> int:
        """The sum over all states."""
        return sum(self.states.values())


class ReplayChoices(NamedTuple):
    """Whether any selected job can be replayed, and whether ``restart`` and ``retry_steps`` would make a difference."""

    can_replay: bool
    can_restart: bool
    can_retry_steps: bool


def get_page(
    transactions: Transactions,
    query: JobQuery,
    *,
    after: str | None = None,
    limit: int,
    private: Collection[str] = (),
    order: Order = "newest",
    exhaustive: bool = False,
    timeout: timedelta,
) -> JobPage:
    """Return up to *limit* jobs in the given *order*, continuing from the cursor *after*.

    Unchanged jobs are never skipped or repeated between pages, and ages in *query* count back from the time of the
    first page. An *exhaustive* search ignores `JobQuery.period` and always sorts by ID, which can be slow.

    Raises:
        InvalidQuery: *after* is not a cursor of this query.
    """
    by_end = query.by_end and not exhaustive
    now, key = (None, ()) if after is None else _decode_cursor(after, query, order, by_end=by_end)
    where = query.conditions(bounded=not exhaustive, now=now)
    statement = jobs_sql.page(where, private, limit + 1, by_end=by_end, after=key, order=order)
    try:
        rows = fetch_rows(transactions, statement, timeout)
    except DataError as error:
        if after is None or not by_end:
            raise
        raise InvalidQuery(_INVALID_CURSOR) from error  # only the server can parse the cursor's finish time
    cursor = None
    if len(rows) > limit:
        last = rows[limit - 1]
        cursor = _encode_cursor(query, order, now or last.as_of, last.id, last.ended if by_end else None)
    jobs = [JobView.from_row(row) for row in rows[:limit]]
    return JobPage(jobs, cursor, query.ended_since if exhaustive else query.period)


def iter_jobs(
    transactions: Transactions,
    query: JobQuery,
    *,
    limit: int,
    after: UUID | None = None,
    private: Collection[str] = (),
    order: Order = "newest",
    timeout: timedelta,
) -> Iterator[JobView]:
    """Yield up to *limit* jobs from an exhaustive search, starting after the job *after*. *timeout* is per page."""
    cursor = None if after is None else _encode_cursor(query, order, None, after, None)
    for remaining in range(limit, 0, -PAGE_SIZE):
        size = min(remaining, PAGE_SIZE)
        page = get_page(
            transactions,
            query,
            after=cursor,
            limit=size,
            private=private,
            order=order,
            exhaustive=True,
            timeout=timeout,
        )
        yield from page.jobs
        if (cursor := page.next) is None:
            return


def count_jobs(transactions: Transactions, query: JobQuery, *, limit: int, timeout: timedelta) -> MatchCounts:
    """Count the matching jobs within `JobQuery.period`, stopping at *limit* + 1."""
    for_replay = query.by_end and not query.hide_replayed
    statement = jobs_sql.count_matching(query.conditions(bounded=True), limit + 1, for_replay=for_replay)
    rows = {row.state: row for row in fetch_rows(transactions, statement, timeout)}
    states = {state: rows[state].jobs for state in JobState if state in rows}
    return MatchCounts(states, sum(row.replayed for row in rows.values()), sum(row.hooks for row in rows.values()))


def count_states(transactions: Transactions, query: JobQuery, *, timeout: timedelta) -> dict[JobState, int]:
    """Count the jobs in each state that match *query*, ignoring its own `states` filter.

    States that its other filters rule out are omitted.
    """
    query = replace(query, states=frozenset(JobState))
    counts = dict(fetch_rows(transactions, jobs_sql.count_states(query.conditions(bounded=True)), timeout))
    return {state: counts.get(state, 0) for state in JobState if state in query.possible_states}


def count_hooks(transactions: Transactions, ids: Collection[UUID], *, timeout: timedelta) -> int:
    """Count the ``on_failure`` hooks that canceling the jobs *ids* would start."""
    [(count,)] = fetch_rows(transactions, jobs_sql.count_hooks(ids), timeout)
    return int(count)


def find_replay_choices(
    transactions: Transactions, selection: JobQuery | Sequence[UUID], *, limit: int, timeout: timedelta
) -> ReplayChoices:
    """Return the ways in which up to *limit* selected jobs can be replayed."""
    where = selection.conditions(bounded=True) if isinstance(selection, JobQuery) else [jobs_sql.match_ids(selection)]
    return ReplayChoices(*fetch_rows(transactions, jobs_sql.replay_choices(where, limit), timeout)[0])


def find_ids(transactions: Transactions, query: JobQuery, *, limit: int, timeout: timedelta) -> list[UUID]:
    """Return the sorted IDs of up to *limit* + 1 matching jobs within `JobQuery.period`."""
    statement = jobs_sql.matching(query.conditions(bounded=True), limit + 1)
    return sorted(row.id for row in fetch_rows(transactions, statement, timeout))


def find_by_id(transactions: Transactions, text: str, *, limit: int, timeout: timedelta) -> list[JobView]:
    """Return up to *limit* jobs of any age whose full or short ID is *text*, newest first."""
    if (has_id := filters_sql.match_id(text)) is None:
        return []
    statement = jobs_sql.page([filters_sql.match_any([[has_id]])], (), limit, by_end=False, after=())
    return [JobView.from_row(row) for row in fetch_rows(transactions, statement, timeout)]


def list_running(transactions: Transactions, *, limit: int, timeout: timedelta) -> list[JobView]:
    """Return up to *limit* running jobs, longest-running first."""
    return [JobView.from_row(row) for row in fetch_rows(transactions, jobs_sql.longest_running(limit), timeout)]


def fetch_rows(transactions: Transactions, statement: Executable, timeout: timedelta) -> Sequence[Any]:
    """Run *statement* in its own transaction and return all rows, or raise `QueryTimeout`."""
    try:
        with transactions() as connection:
            connection.execute(set_statement_timeout(), {"milliseconds": server_timeout(timeout)})
            return connection.execute(statement).all()
    except OperationalError as error:
        if sqlstate(error) != QUERY_CANCELED:
            raise
        raise QueryTimeout(f"the query took longer than {format_duration(timeout)} and was canceled") from None


def _encode_cursor(query: JobQuery, order: Order, now: datetime | None, job_id: UUID, ended: str | None) -> str:
    parts = [_checksum(query, order), format_iso(now), str(job_id), ended]
    return base64.urlsafe_b64encode(json.dumps(parts, separators=(",", ":")).encode()).decode().rstrip("=")


def _decode_cursor(
    cursor: str, query: JobQuery, order: Order, *, by_end: bool
) -> tuple[datetime | None, Sequence[Any]]:
    """Return the time of the first page and the sort key of the last job returned so far."""
    try:
        padded = cursor + "=" * (-len(cursor) % 4)
        checksum, started, job_id, ended = json.loads(base64.b64decode(padded, altchars=b"-_", validate=True))
        now = None if started is None else datetime.fromisoformat(started)
        key = (str(ended), UUID(job_id)) if by_end else (UUID(job_id),)
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise InvalidQuery(_INVALID_CURSOR) from error
    if checksum != _checksum(query, order):
        raise InvalidQuery("The cursor belongs to a different query.")
    if by_end and not _TIMESTAMP_PATTERN.fullmatch(str(ended)):
        raise InvalidQuery(_INVALID_CURSOR)
    return now, key


def _checksum(query: JobQuery, order: Order) -> int:
    # The order of a set differs between processes.
    return zlib.crc32(f"{replace(query, states=frozenset())!r}{sorted(map(str, query.states))}{order}".encode())


def _default_start(end: TimeBound | None) -> TimeBound:
    if isinstance(end, timedelta):
        return end + DEFAULT_PERIOD
    if end is None or end > datetime.now(UTC):
        return DEFAULT_PERIOD
    return end - DEFAULT_PERIOD if end.year > 1 else end


def _validate_strings(*values: str) -> None:
    for value in values:
        if re.search("[\ud800-\udfff]", value):
            raise InvalidQuery(f"{short_repr(value)} is not UTF-8 text")
        if "\x00" in value:
            raise InvalidQuery(f"{short_repr(value)} must not contain a NUL character")
