"""Searches a large table for jobs: pages for the dashboard and the API, and counts. Changes nothing.

Decides in which order pages come, so that an index can serve them, and how far back terminal jobs are searched by
default. Makes and reads the cursors that lead from one page to the next.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar
from uuid import UUID

from sqlalchemy import Connection, Executable
from sqlalchemy.exc import DataError, OperationalError

from sqlalchemy_brooq.admin.redact import RawJson
from sqlalchemy_brooq.config import server_timeout
from sqlalchemy_brooq.db.errors import QUERY_CANCELED, sqlstate
from sqlalchemy_brooq.db.sql import jobs as jobs_sql
from sqlalchemy_brooq.db.sql.jobs import DOCUMENTS, EVERY, PRIVATE_FIELDS, Filter, TimeBound, page_by_id
from sqlalchemy_brooq.db.sql.stats import FINISHED_STATES, ready_ages, set_statement_timeout
from sqlalchemy_brooq.errors import BrooqError, JobNotFound
from sqlalchemy_brooq.states import CLAIMABLE, HELD, TERMINAL, JobState, Lease
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import format_duration

# Reads jobs for people: lists, one job with all its details, and counts by topic. Changes nothing.
#
# Each question is a short transaction with a time limit. Payloads, keys, errors and results belong to the consumer: an
# answer has them only if the caller asks for them. `search` has the pages of the dashboard, `overview` its figures.


Transactions: TypeAlias = Callable[[], AbstractContextManager[Connection]]
"""Returns a context manager that lends a connection in a new transaction."""

PAGE_SIZE: Final = 1_000
"""Jobs that `iter_jobs` reads in one transaction."""
HOUR: Final = timedelta(hours=1)
LATEST: Final = 100_000
"""The most recently ended jobs, among which `topic_stats` counts the dead if counting all takes too long."""
EVER: Final = timedelta(days=3_650_000).total_seconds()
"""The age in seconds that is reported for a job whose ``available_at`` is ``-infinity``."""
_TIME_LIMIT: Final = set_statement_timeout()
_PLAIN: Final = (
    *("id", "topic", "priority", "attempts", "requeues"),
    *("available_at", "claimed_at", "created_at", "updated_at", "asked_at"),
)
PRIVATE_JSON_KEYS: Final = {"key": "idempotency_key", "error": "last_error", "payload": "payload", "result": "result"}
"""The names of `PRIVATE_FIELDS` in JSON, which are those of the columns."""


class QueryTimeout(BrooqError, TimeoutError):  # noqa: N818 - names the caller's situation
    """The database did not answer a question within its time limit."""


class Replay(NamedTuple):
    """The job that replays another one."""

    id: UUID
    state: str


@dataclass(frozen=True, slots=True)
class JobView:
    """A job as it was when the database was asked."""

    id: UUID
    topic: str
    priority: int
    state: JobState
    attempts: int
    requeues: int
    available_at: datetime
    claimed_at: datetime | None
    lease: Lease | None
    """The worker that has the job; for a terminal job, the last one."""
    created_at: datetime
    updated_at: datetime
    asked_at: datetime
    """When the database was asked, by its own clock."""
    private: Mapping[str, str | RawJson | None] = field(default_factory=dict)
    """Those of ``key``, ``error``, ``payload`` and ``result`` that the caller asked for."""
    chained_by: str | None = None
    replays: str | None = None
    replayed_by: Replay | None = None

    @property
    def is_ready(self) -> bool:
        """Whether a worker may claim the job now."""
        return self.state in CLAIMABLE and self.available_at <= self.asked_at

    @property
    def since(self) -> datetime:
        """When the job entered its present situation: became ready, was claimed, or ended.

        For a job that is scheduled for later it is the time at which it becomes ready.
        """
        if self.state in CLAIMABLE:
            return self.available_at
        return self.claimed_at or self.updated_at if self.state in HELD else self.updated_at

    @property
    def waited(self) -> timedelta | None:
        """How long the job was ready before its latest attempt began; for a waiting job, how long it has been ready.

        ``None`` if the row doesn't tell, or the job is not ready yet.
        """
        if self.state in CLAIMABLE:
            return self.asked_at - self.available_at if self.is_ready else None
        # A failure and a requeue write the time of the next attempt over that of the last one.
        is_known = self.claimed_at is not None and self.lease is not None and self.available_at <= self.claimed_at
        return self.claimed_at - self.available_at if self.claimed_at is not None and is_known else None

    @property
    def ran(self) -> timedelta | None:
        """How long the latest attempt took, or has taken so far. ``None`` if there was none, or the row doesn't
        tell.
        """
        if self.claimed_at is None:
            return None
        if self.state in HELD:
            return max(self.asked_at - self.claimed_at, timedelta(0))
        # A terminal row keeps its lease as a trace; one that was canceled while it waited has none.
        is_known = self.state == JobState.FAILED or (self.state in TERMINAL and self.lease is not None)
        is_known &= self.updated_at >= self.claimed_at  # plain SQL may have ended the job without a new updated_at
        return self.updated_at - self.claimed_at if is_known else None

    def to_dict(self) -> dict[str, Any]:
        """Return the job as a dictionary for `documents.to_json`."""
        lease = self.lease
        return {
            "id": str(self.id),
            "topic": self.topic,
            "priority": self.priority,
            "state": self.state.value,
            "attempts": self.attempts,
            "requeues": self.requeues,
            "is_ready": self.is_ready,
            **{
                name: format_iso(getattr(self, name))
                for name in ("created_at", "available_at", "claimed_at", "updated_at")
            },
            "waited_seconds": _seconds(self.waited),
            "ran_seconds": _seconds(self.ran),
            "locked_by": lease and lease.worker,
            "locked_until": lease and format_iso(lease.until),
            **{PRIVATE_JSON_KEYS[name]: value for name, value in self.private.items()},
        }

    def to_detailed_dict(self) -> dict[str, Any]:
        """Return `facts`, and the job's relations to other jobs."""
        replay = self.replayed_by
        return {
            **self.to_dict(),
            "chained_by": self.chained_by,
            "replays": self.replays,
            "replayed_by": replay and {"id": str(replay.id), "state": replay.state},
        }


@dataclass(slots=True)
class TopicCounts:
    """How many jobs of a topic are in which situation. ``None`` means unknown: counting took too long."""

    topic: str
    ready: int | None = 0
    scheduled: int | None = 0
    in_flight: int | None = 0
    failed: int | None = 0
    """The ready and scheduled jobs whose last attempt failed."""
    oldest_ready_seconds: float | None = None
    """The age of the job that has been ready for longest; ``None`` also if no job is ready."""
    last_hour: Mapping[str, int] | None = field(default_factory=lambda: dict.fromkeys(map(str, FINISHED_STATES), 0))
    """How many jobs ended within the last hour, by their terminal state."""


@dataclass(slots=True)
class TopicStats(TopicCounts):
    """The counts of `topic_stats`."""

    dead: int | None = 0
    dead_at_least: int | None = None
    """If ``dead`` is unknown: how many are among the `LATEST` jobs that ended."""


Counts = TypeVar("Counts", bound=TopicCounts)
Question: TypeAlias = tuple[tuple[str, ...], Executable, Mapping[str, Any]]
"""The fields of a `TopicCounts` that a statement fills, the statement, and its parameters."""


def iter_jobs(
    transactions: Transactions,
    wanted: Filter,
    *,
    limit: int,
    after: UUID | None = None,
    private: Collection[str] = (),
    budget: timedelta,
) -> Iterator[JobView]:
    """Yield up to *limit* jobs, newest first.

    They are read in pages, each in a transaction of its own. Ids don't change, so no job is missed or repeated,
    whatever happens to the jobs meanwhile.

    Args:
        transactions: Returns a context manager with a connection in a transaction.
        wanted: Which jobs.
        limit: The greatest number of jobs.
        after: Continue after this job, the last one of an earlier list.
        private: Those of ``key``, ``error``, ``payload`` and ``result`` to include.
        budget: The time limit for each page; zero is no limit.

    Raises:
        TooSlow: A page took longer than *budget*.
    """
    while limit > 0:
        size = min(limit, PAGE_SIZE)
        statement = page_by_id(wanted, private, goes_on=after is not None)
        rows = ask(transactions, statement, {"limit": size, **({} if after is None else {"after_id": after})}, budget)
        if rows is None:
            raise QueryTimeout(
                f"finding these jobs took longer than {format_duration(budget)}, and was given up: ask for a state or"
                " a topic, for what ended lately, or give it more time"
            )
        yield from map(view, rows)
        if len(rows) < size:
            return
        limit, after = limit - size, rows[-1].id


def get_job(
    transactions: Transactions, job_id: UUID, *, payload: bool = True, pretty: bool = False, budget: timedelta
) -> JobView:
    """Return all details of a job.

    Args:
        transactions: Returns a context manager with a connection in a transaction.
        job_id: The job's id.
        payload: Whether to include payload and result.
        pretty: Whether to indent their JSON.
        budget: The time limit; zero is no limit.

    Raises:
        JobNotFound: There is no such job.
        TooSlow: It took longer than *budget*.
    """
    statement = jobs_sql.one(payload=payload, pretty=pretty)
    rows = ask_or_raise(transactions, statement, {"job_id": job_id}, budget, "reading this job")
    if not rows:
        raise JobNotFound(job_id)
    return view(rows[0])


def topic_stats(transactions: Transactions, topics: Collection[str] = (), *, budget: timedelta) -> list[TopicStats]:
    """Count the jobs of each topic.

    Args:
        transactions: Returns a context manager with a connection in a transaction. Each count has a transaction of its
            own, so they may differ a little.
        topics: Only these; all topics if empty.
        budget: The time limit for each count; zero is no limit. A count that takes longer is unknown.

    Returns:
        The counts, sorted by topic. Topics without jobs are missing.
    """
    questions = (*topic_questions(topics), (("dead",), jobs_sql.dead(topics), {}))
    found, unknown = count_topics(transactions, TopicStats, questions, budget)
    by_topic = {one.topic: one for one in found}
    if "dead" in unknown:
        for row in ask(transactions, jobs_sql.latest_dead(), {"limit": LATEST}, budget) or ():
            one = by_topic.setdefault(row.topic, TopicStats(row.topic, **dict.fromkeys(unknown)))
            one.dead_at_least = row.dead_at_least
    return [by_topic[topic] for topic in sorted(by_topic) if not topics or topic in topics]


def topic_questions(topics: Collection[str] = ()) -> Iterator[Question]:
    """Yield the questions that fill a `TopicCounts`. The ages of ready jobs are always those of all topics."""
    yield ("ready", "scheduled", "failed"), jobs_sql.waiting(topics), {}
    yield ("in_flight",), jobs_sql.in_flight(topics), {}
    yield ("oldest_ready_seconds",), ready_ages(), {}
    yield ("last_hour",), jobs_sql.ended(topics), {"period": HOUR}


def count_topics(
    transactions: Transactions, kind: type[Counts], questions: Iterable[Question], budget: timedelta
) -> tuple[list[Counts], list[str]]:
    """Ask *questions*, and return a *kind* for each topic that they found, and the fields that took longer than
    *budget*.
    """
    found: dict[str, Counts] = {}
    unknown: list[str] = []
    for names, statement, parameters in questions:
        rows = ask(transactions, statement, parameters, budget)
        if rows is None:
            unknown += names
        for row in rows or ():
            counts = found.setdefault(row.topic, kind(row.topic))
            for name in names:
                setattr(counts, name, _count(name, row))
    for counts in found.values():
        for name in unknown:
            setattr(counts, name, None)
    return [found[topic] for topic in sorted(found)], unknown


def _count(name: str, row: Any) -> Any:
    if name.startswith("last_"):
        return {state.value: getattr(row, state) for state in FINISHED_STATES}
    if name == "oldest_ready_seconds":
        return None if row.seconds is None else min(row.seconds, EVER)
    return getattr(row, name)


def ask(
    transactions: Transactions, statement: Executable, parameters: Mapping[str, Any], budget: timedelta
) -> Sequence[Any] | None:
    """Return the rows of *statement*, run in a transaction of its own; ``None`` if it took longer than *budget*."""
    try:
        with transactions() as connection:
            connection.execute(_TIME_LIMIT, {"milliseconds": server_timeout(budget)})
            return connection.execute(statement, parameters).all()
    except OperationalError as error:
        if sqlstate(error) == QUERY_CANCELED:
            return None
        raise


def ask_or_raise(
    transactions: Transactions, statement: Executable, parameters: Mapping[str, Any], budget: timedelta, doing: str
) -> Sequence[Any]:
    """Return the rows of *statement*, as `ask` does.

    Raises:
        TooSlow: It took longer than *budget*. The message begins with *doing*, such as "counting these jobs".
    """
    rows = ask(transactions, statement, parameters, budget)
    if rows is None:
        raise too_slow(doing, budget)
    return rows


def too_slow(doing: str, budget: timedelta) -> QueryTimeout:
    """Return the error for something that took longer than *budget*."""
    return QueryTimeout(f"{doing} took longer than {format_duration(budget)}, and was given up")


def view(row: Any) -> JobView:
    """Return the `JobView` of a row that has at least the columns of `browsing.described`."""
    found = row._mapping  # noqa: SLF001 - SQLAlchemy's public name for it
    replay = found.get("replay_id")
    return JobView(
        **{name: found[name] for name in _PLAIN},
        state=JobState(row.state),
        lease=None if row.locked_by is None or row.locked_until is None else Lease(row.locked_by, row.locked_until),
        private={name: _private(name, found[name]) for name in PRIVATE_FIELDS if name in found},
        chained_by=found.get("chained_by"),
        replays=found.get("replays"),
        replayed_by=None if replay is None else Replay(replay, found["replay_state"]),
    )


def _private(name: str, text: str | None) -> str | RawJson | None:
    return RawJson(text) if name in DOCUMENTS and text is not None else text


def format_iso(moment: datetime | None) -> str | None:
    """Return *moment* in UTC as ISO 8601 text, such as ``2026-12-01T08:30:00Z``."""
    return None if moment is None else moment.astimezone(UTC).isoformat().replace("+00:00", "Z")


def _seconds(duration: timedelta | None) -> float | None:
    return None if duration is None else duration.total_seconds()


DAY: Final = timedelta(days=1)
"""How far back terminal jobs are searched by default."""
PATHS: Final = 16
"""The most paths into the payload that a query may have."""
NAMES: Final = 32
"""The most names that a path may have. PostgreSQL follows each path in each row."""
_MOMENT: Final = re.compile(r"-?infinity|[0-9]{4,6}-[0-9T:.+-]{11,40}( BC)?")


class InvalidQuery(BrooqError, ValueError):  # noqa: N818 - names the caller's situation
    """The query can't be answered; the message says why."""


@dataclass(frozen=True, slots=True)
class JobQuery:
    """What jobs to search for. A field that is not given sets no condition.

    A time is a ``datetime`` with a time zone, or a ``timedelta`` that counts back from now by the database's clock.

    Raises:
        InvalidQuery: No job can meet the conditions, or PostgreSQL can't take a value.
    """

    topics: tuple[str, ...] = ()
    states: frozenset[JobState] = frozenset()
    key: str | None = None
    """The exact idempotency key."""
    created_since: TimeBound | None = None
    created_until: TimeBound | None = None
    ended_since: TimeBound | None = None
    """Only terminal jobs that ended then or later."""
    ended_until: TimeBound | None = None
    """Only terminal jobs that ended before."""
    payload: tuple[tuple[str, str], ...] = ()
    """Dotted paths into the payload, each with the value that must be there, as text: ``"42"`` matches 42 and "42"."""

    def __post_init__(self) -> None:
        for text in (*self.topics, self.key or ""):
            _check_text(text)
        payload_conditions(self.payload)
        if self.has_end_range and self.states and not self.states & TERMINAL:
            raise InvalidQuery(
                f"ended_since and ended_until are about jobs that are over: {_named(self.states)} is not"
            )

    @property
    def has_end_range(self) -> bool:
        """Whether only terminal jobs can match."""
        return self.ended_since is not None or self.ended_until is not None

    @property
    def by_end(self) -> bool:
        """Whether pages are sorted by the time at which jobs ended, instead of by id."""
        return (bool(self.states) and self.states <= TERMINAL) or self.has_end_range

    @property
    def period(self) -> TimeBound | None:
        """How far back terminal jobs are searched; ``None`` means without a limit.

        If no other condition lets an index do most of the work, it is one day: the last one, or that before
        `ended_until`.
        """
        if self.ended_since is not None:
            return self.ended_since
        if self.key is not None or self == JobQuery() or not (self.states or EVERY) & TERMINAL:
            return None
        return _a_day_before(self.ended_until) if self.created_since is None else self.created_since

    def filter(self, asked_at: datetime | None = None) -> Filter:
        """Return the filter for the statements. Durations count back from *asked_at*, or from now."""
        return Filter(
            topics=self.topics,
            states=(self.states or TERMINAL) & TERMINAL if self.has_end_range else self.states,
            key=self.key,
            created_since=self.created_since,
            created_until=self.created_until,
            ended_since=self.period,
            ended_until=self.ended_until,
            payload=payload_conditions(self.payload),
            asked_at=asked_at,
        )


def payload_conditions(payload: Collection[tuple[str, str]]) -> tuple[tuple[tuple[str, ...], str], ...]:
    """Return the dotted paths of `JobQuery.payload` as names, for `Filter.payload`.

    Raises:
        InvalidQuery: A path has an empty name, there are too many paths or names, or PostgreSQL can't take a text.
    """
    for text in (text for pair in payload for text in pair):
        _check_text(text)
    conditions = tuple((tuple(path.split(".")), value) for path, value in payload)
    if any(not name for path, _ in conditions for name in path):
        raise InvalidQuery("a path into the payload is names with dots between them, such as customer.id")
    if len(conditions) > PATHS or any(len(path) > NAMES for path, _ in conditions):
        raise InvalidQuery(f"too much of the payload is asked for: at most {PATHS} paths of {NAMES} names")
    return conditions


@dataclass(frozen=True, slots=True)
class JobPage:
    """A page of jobs."""

    jobs: Sequence[JobView]
    next: str | None
    """The cursor of the next page; ``None`` if this is the last one."""
    period: TimeBound | None
    """How far back terminal jobs were searched; ``None`` means without a limit."""


class _Cursor(NamedTuple):
    """The end of a page: where the next one begins."""

    asked_at: datetime
    """When the first page was read: durations in the query count back from then on all pages."""
    id: UUID
    end: str | None
    """When the last job of the page ended, if pages are sorted by that."""


def get_page(
    transactions: Transactions,
    query: JobQuery,
    *,
    after: str | None = None,
    limit: int,
    private: Collection[str] = (),
    budget: timedelta,
) -> JobPage:
    """Return a page of jobs, the latest first: sorted by `JobQuery.by_end`.

    No job that stays as it is is missed or repeated between two pages, also if many ended at the same time.

    Args:
        transactions: Returns a context manager with a connection in a transaction.
        query: What to search for.
        after: The cursor of the page before; ``None`` for the first page.
        limit: The most jobs on the page.
        private: Those of ``key``, ``error``, ``payload`` and ``result`` to include.
        budget: The time limit.

    Raises:
        InvalidQuery: *after* is not a cursor, or belongs to another query.
        TooSlow: It took longer than *budget*.
    """
    position = None if after is None else _read(after, query)
    wanted = query.filter(position and position.asked_at)
    build = jobs_sql.page_by_end if query.by_end else jobs_sql.page_by_id
    statement = build(wanted, private, goes_on=position is not None)
    parameters: dict[str, Any] = {"limit": limit + 1}
    if position is not None:
        parameters |= {"after_id": position.id} | ({"after_end": position.end} if query.by_end else {})
    try:
        rows = ask_or_raise(transactions, statement, parameters, budget, "finding these jobs")
    except DataError as error:
        if after is None:
            raise
        raise _no_cursor() from error
    jobs = [view(row) for row in rows[:limit]]
    more = len(rows) > limit
    return JobPage(jobs, _written(query, rows[limit - 1], position) if more else None, query.period)


@dataclass(frozen=True, slots=True)
class MatchCounts:
    """How many jobs match a query."""

    states: Mapping[JobState, int]
    replayed: int
    """How many of them were replayed before, and can't be again. Counted only if the query names nothing but
    terminal states, as it does before a replay.
    """

    @property
    def total(self) -> int:
        """The number of jobs in all states."""
        return sum(self.states.values())


def count_jobs(transactions: Transactions, query: JobQuery, *, limit: int, budget: timedelta) -> MatchCounts:
    """Count the jobs that match *query*. Counting stops after *limit* + 1 jobs.

    Raises:
        TooSlow: It took longer than *budget*.
    """
    for_replay = bool(query.states) and query.states <= TERMINAL
    statement = jobs_sql.counts(query.filter(), for_replay=for_replay)
    rows = ask_or_raise(transactions, statement, {"limit": limit + 1}, budget, "counting these jobs")
    found = {row.state: row.jobs for row in rows}
    states = {state: found[state] for state in JobState if state in found}
    return MatchCounts(states, sum(row.replayed for row in rows))


def find_ids(transactions: Transactions, query: JobQuery, *, limit: int, budget: timedelta) -> list[UUID]:
    """Return the sorted ids of the jobs that match *query*, at most *limit* + 1 of them.

    Raises:
        TooSlow: It took longer than *budget*.
    """
    statement = jobs_sql.ids(query.filter())
    rows = ask_or_raise(transactions, statement, {"limit": limit + 1}, budget, "finding these jobs")
    return sorted(row.id for row in rows)


def list_running(
    transactions: Transactions, *, limit: int, private: Collection[str] = (), budget: timedelta
) -> list[JobView]:
    """Return up to *limit* running jobs, those that have run for longest first.

    Raises:
        TooSlow: It took longer than *budget*.
    """
    statement = jobs_sql.longest_running(private)
    return [*map(view, ask_or_raise(transactions, statement, {"limit": limit}, budget, "finding what is in flight"))]


def list_dead(
    transactions: Transactions, *, limit: int, private: Collection[str] = (), budget: timedelta
) -> list[JobView]:
    """Return up to *limit* jobs that died within the last day, the latest first.

    Raises:
        TooSlow: It took longer than *budget*.
    """
    parameters = {"limit": limit, "period": DAY}
    return [*map(view, ask_or_raise(transactions, jobs_sql.died(private), parameters, budget, "finding what died"))]


def _written(query: JobQuery, row: Any, position: _Cursor | None) -> str:
    asked_at = row.asked_at if position is None else position.asked_at
    parts = [_digest(query), asked_at.isoformat(), str(row.id), *([row.ended] if query.by_end else [])]
    return base64.urlsafe_b64encode(json.dumps(parts, separators=(",", ":")).encode()).decode().rstrip("=")


def _read(text: str, query: JobQuery) -> _Cursor:
    try:
        padded = text.encode("ascii") + b"=" * (-len(text) % 4)
        digest, asked_at, job_id, *end = json.loads(base64.b64decode(padded, altchars=b"-_", validate=True))
        cursor = _Cursor(datetime.fromisoformat(asked_at), UUID(job_id), end[0] if end else None)
        is_right = cursor.asked_at.tzinfo is not None and len(end) == query.by_end
        if not is_right or not (cursor.end is None or _MOMENT.fullmatch(cursor.end)):
            raise _no_cursor()
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise _no_cursor() from error
    if digest != _digest(query):
        raise InvalidQuery("this cursor leads on from another question: ask the same one, or begin without a cursor")
    return cursor


def _digest(query: JobQuery) -> int:
    """Return a checksum of *query*, by which a cursor is recognized that belongs to another one."""
    facts = repr(replace(query, states=frozenset())) + ",".join(sorted(query.states))
    return zlib.crc32(facts.encode())


def _a_day_before(when: TimeBound | None) -> TimeBound:
    if isinstance(when, timedelta):
        return when + DAY
    if when is None or when > datetime.now(UTC):
        return DAY
    return when - DAY if when.year > 1 else when


def _no_cursor() -> InvalidQuery:
    return InvalidQuery("this is no cursor: take the one that the page before names, or begin without one")


def _check_text(text: str) -> None:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise InvalidQuery(f"{short_repr(text)} is not UTF-8 text") from None
    if "\x00" in text:
        raise InvalidQuery(f"{short_repr(text)} has a NUL character, which no text in PostgreSQL has")


def _named(states: Collection[JobState]) -> str:
    return " or ".join(state for state in JobState if state in states)
