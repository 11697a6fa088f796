"""All queries and changes of the API and the pages.

This module also hides masked fields, limits the time of the statements and the number of jobs that one request may
change, and logs each change. It doesn't depend on HTTP.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, Final, Generic, TypeVar, cast
from uuid import UUID

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DataError, SQLAlchemyError

from sqlalchemy_brooq.admin import jobs, stats
from sqlalchemy_brooq.admin.bulk import CANCELABLE, BulkResult, IdList, cancel_jobs, replay_jobs
from sqlalchemy_brooq.admin.jobs import InvalidQuery, JobPage, JobQuery, JobView, MatchCounts, QueryTimeout
from sqlalchemy_brooq.admin.redact import RawJson, Redactor
from sqlalchemy_brooq.admin.stats import LeaseHolder, Retention, Throughput, TopicOverview
from sqlalchemy_brooq.db.connection import ConnectLimit, Transactions, abort_connection, short_transaction
from sqlalchemy_brooq.db.errors import format_error, server_message
from sqlalchemy_brooq.errors import BrooqError
from sqlalchemy_brooq.states import TERMINAL, Enqueued, JobState

# A cache for answers about the whole table, because several users may look at the same dashboard.


T_CACHE = TypeVar("T_CACHE")

FRESH: Final = timedelta(seconds=1)
"""How long an answer is reused by default."""
MOST_CACHE: Final = 200
"""The maximum number of cached answers. If there are more, all are removed."""


class Unreachable(BrooqError, ConnectionError):  # noqa: N818 - names the caller's situation
    """The database can't be queried. ``reason`` is only for the log, because it may contain host names."""

    def __init__(self, text: str, reason: str) -> None:
        super().__init__(text, reason)
        self.text = text
        self.reason = reason

    def __str__(self) -> str:
        return self.text


@dataclass(slots=True)
class _Slot:
    turn: threading.Lock = field(default_factory=threading.Lock)
    until: float = -math.inf
    """When the answer becomes too old."""
    found: Any = None
    failure: Unreachable | None = None
    """The error, if there is no answer."""


class Cache:
    """Reuses answers for some time. If an answer is being computed, others who need it wait for it.

    The error that the database can't be reached is cached as well, so that not everybody has to wait for the same
    timeout.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._guard = threading.Lock()
        self._slots: dict[Hashable, _Slot] = {}

    def answer(self, key: Hashable, age: timedelta, find: Callable[[], T_CACHE]) -> T_CACHE:
        """Return the cached result of *find* if it is no older than *age*; otherwise call *find*.

        Raises:
            Unreachable: *find* has raised it, now or up to `FRESH` ago.
        """
        slot = self._slot(key)
        with slot.turn:
            if slot.until <= self._clock():
                try:
                    slot.found, slot.failure = find(), None
                except Unreachable as error:
                    slot.found, slot.failure, age = None, Unreachable(error.text, error.reason), FRESH
                slot.until = self._clock() + age.total_seconds()
            found, failure = slot.found, slot.failure
        if failure is not None:
            raise Unreachable(failure.text, failure.reason)
        return cast(T_CACHE, found)

    def _slot(self, key: Hashable) -> _Slot:
        """Return the slot for *key*. When a new one is created, outdated ones are removed."""
        with self._guard:
            if key not in self._slots:
                now = self._clock()
                fresh = {key: slot for key, slot in self._slots.items() if slot.until > now or slot.turn.locked()}
                self._slots = fresh if len(fresh) < MOST_CACHE else {}
            return self._slots.setdefault(key, _Slot())

    def clear(self) -> None:
        """Remove all answers."""
        with self._guard:
            self._slots.clear()


# Transactions with a time limit on the side of the client.
#
# The server's own limits don't help if the server is frozen or the network is interrupted.


PATIENCE: Final = timedelta(seconds=10)
"""What a transaction may take in addition to the server's limit for a statement."""


class LimitedTransactions:
    """Returns connections in a transaction each. A transaction that takes longer than *limit* is interrupted.

    Connecting is limited as well, unless the engine's arguments set ``connect_timeout``. There is no limit for what a
    pool does before it returns a connection: with ``pool_pre_ping``, the ping waits as long as the server is silent.

    Args:
        engine: A psycopg engine, which may be used by others too.
        limit: The maximum duration of a transaction.
    """

    def __init__(self, engine: Engine, limit: timedelta) -> None:
        self._engine = engine
        self._limit = limit.total_seconds()
        self._limited = ConnectLimit(engine)

    @contextlib.contextmanager
    def __call__(self) -> Iterator[Connection]:
        """Yield a connection in a transaction."""
        with self._limited(), short_transaction(self._engine, self._guarded) as connection:
            yield connection

    @contextlib.contextmanager
    def _guarded(self, connection: Connection) -> Iterator[None]:
        driver: Any = connection.connection.driver_connection
        guard = threading.Lock()
        is_over = False

        def expire() -> None:
            with guard:  # or it would break off what the pool has handed to somebody else by now
                if not is_over:
                    abort_connection(driver)

        timer = threading.Timer(self._limit, expire)
        timer.name, timer.daemon = "brooq-patience", True
        timer.start()
        try:
            yield
        finally:
            with guard:
                is_over = True
            timer.cancel()


T = TypeVar("T")

audit: Final = logging.getLogger("sqlalchemy_brooq.web.audit")

BUDGET: Final = timedelta(seconds=1)
"""The time limit of a statement."""
MOST: Final = 10_000
"""The maximum number of jobs that are counted, and that one request may change."""
STALE: Final = timedelta(seconds=10)
"""The maximum age of a cached answer about the whole table. The minimum is `FRESH`."""
BUCKET_PARTS: Final = 60
"""A chart is queried again after this part of the time that one of its buckets covers."""
LISTED: Final = ("key", "error")
"""What a list shows of each job in addition to its state and times."""


class Grown(BrooqError, RuntimeError):  # noqa: N818 - names the caller's situation
    """More jobs match now than the user has confirmed. Nothing was changed."""

    def __init__(self, expected: int, found: int) -> None:
        if found > MOST:
            text = f"more than {MOST:,} jobs match, too many for one request: narrow the filter"
        else:
            text = f"{expected:,} jobs were expected, and {found:,} match now: count them again"
        super().__init__(f"{text}; nothing was changed")
        self.expected = expected
        self.found = found


@dataclass(frozen=True, slots=True)
class Answer(Generic[T]):
    """The result of a query, or the reason why it is unknown."""

    value: T | None
    reason: str | None = None


@dataclass(frozen=True, slots=True)
class Changes:
    """The result of a change."""

    counts: BulkResult
    replays: Mapping[UUID, Enqueued]
    """The ID of each replayed job -> its replay, which may be older. Empty after canceling."""


class Backend:
    """The queries and changes on one database.

    Args:
        transactions: Returns a context manager with a connection in a transaction.
        masks: The fields of payloads and results to hide.
        ttls: How long jobs are kept, if known.
        budget: The time limit of a statement.
    """

    def __init__(
        self,
        transactions: Transactions,
        *,
        masks: Iterable[str] = (),
        ttls: Mapping[JobState, timedelta] | None = None,
        budget: timedelta = BUDGET,
    ) -> None:
        self._transactions = transactions
        self._masks = Redactor(masks)
        self._ttls = ttls
        self._budget = budget
        self._cache = Cache()

    # -- the table as a whole

    def topics(self) -> Answer[list[TopicOverview]]:
        """Return the counts of each topic. A count that took too long is ``None``. The answer may be up to `FRESH`
        old.
        """
        return self._cache.answer(
            "topics",
            FRESH,
            lambda: self._answer(lambda: stats.topic_overview(self._transactions, timeout=self._budget)),
        )

    def throughput(self, period: timedelta, buckets: int, topic: str | None = None) -> Answer[Throughput]:
        """Return how many jobs ended in each of *buckets* parts of *period*.

        The answer may be up to `STALE` old, and not so old that the difference would be visible in a chart.
        """
        age = min(max(period / buckets / BUCKET_PARTS, FRESH), STALE)
        return self._cache.answer(
            (period, buckets, topic),
            age,
            lambda: self._answer(
                lambda: stats.throughput(self._transactions, period, buckets, topic, timeout=self._budget)
            ),
        )

    def holders(self) -> Answer[list[LeaseHolder]]:
        """Return the workers that hold leases."""
        return self._answer(lambda: stats.lease_holders(self._transactions, timeout=self._budget))

    def retention(self) -> Answer[Retention]:
        """Return how long jobs are kept, and how many are due for deletion."""
        return self._answer(lambda: stats.retention(self._transactions, self._ttls, timeout=self._budget))

    # -- jobs

    def in_flight(self, limit: int) -> Answer[list[JobView]]:
        """Return the running jobs, starting with the one that has run for the longest time."""
        return self._answer(
            lambda: jobs.list_running(self._transactions, limit=limit, private=LISTED, timeout=self._budget)
        )

    def died(self, limit: int) -> Answer[list[JobView]]:
        """Return the jobs that died within the last day, the latest first."""
        return self._answer(
            lambda: jobs.list_dead(self._transactions, limit=limit, private=LISTED, timeout=self._budget)
        )

    def jobs(
        self, query: JobQuery, after: str | None = None, limit: int = 50, *, private: Collection[str] = LISTED
    ) -> Answer[JobPage]:
        """Return a page of jobs. Pass its ``next`` as *after* to get the next page.

        Raises:
            InvalidQuery: *after* doesn't belong to this query, or the query uses a masked field.
        """
        self._check(query)

        def read() -> JobPage:
            found = jobs.get_page(
                self._transactions, query, after=after, limit=limit, private=private, timeout=self._budget
            )
            return replace(found, jobs=[self._masked(job) for job in found.jobs])

        return self._answer(read)

    def job(self, job_id: UUID, *, pretty: bool = True) -> JobView:
        """Return everything about a job. If *pretty*, payload and result are indented.

        Raises:
            JobNotFound: There is no such job.
            TooSlow: The query took too long.
        """
        with _reached():
            return self._masked(jobs.get_job(self._transactions, job_id, pretty=pretty, timeout=self._budget))

    # -- changes

    def count(self, query: JobQuery) -> Answer[MatchCounts]:
        """Return how many jobs a change would be for. If the total is `MOST` + 1, there may be more."""
        self._check(query)
        return self._answer(lambda: jobs.count_jobs(self._transactions, query, limit=MOST, timeout=self._budget))

    def cancel(self, which: JobQuery | Sequence[UUID], *, who: str, expected: int | None = None) -> Changes:
        """Cancel the jobs with the given IDs or those that match a query.

        Args:
            which: IDs or a query, which must not ask for jobs that have ended.
            who: The user, for the log.
            expected: The number of matching jobs that the user has confirmed.

        Raises:
            Grown: More jobs match now.
            InvalidQuery: The query asks for jobs that have ended, or there are too many IDs.
            TooSlow: The query took too long.
        """
        states = CANCELABLE
        if isinstance(which, JobQuery):
            which = self.cancelable(which)
            states = which.states
        counts = BulkResult()
        with _reached(), self._audited("canceled", which, who, counts) as note:
            ids = self._ids(which, expected)
            cancel_jobs(self._transactions, ids, counts=counts, states=states, progress=note)
        return Changes(counts, {})

    def replay(self, which: JobQuery | Sequence[UUID], *, who: str, expected: int | None = None) -> Changes:
        """Replay the jobs with the given IDs or those that match a query, which has to name states in which jobs
        have ended.

        The arguments and errors are those of `cancel`.
        """
        if isinstance(which, JobQuery):
            which = self.replayable(which)
        counts, replays = BulkResult(), dict[UUID, Enqueued]()
        with _reached(), self._audited("replayed", which, who, counts) as note:
            replay_jobs(self._transactions, self._ids(which, expected), counts=counts, replays=replays, progress=note)
        return Changes(counts, replays)

    def cancelable(self, query: JobQuery) -> JobQuery:
        """Return *query*, limited to jobs that can be canceled. Raise `InvalidQuery` if it asks for others."""
        states = query.states or CANCELABLE
        if not states <= CANCELABLE or query.has_end_range:
            raise InvalidQuery("a job that has ended can't be canceled: only a pending, failed or processing one can")
        return replace(query, states=states)

    def replayable(self, query: JobQuery) -> JobQuery:
        """Return *query*. Raise `InvalidQuery` unless it names only states in which jobs have ended."""
        if not query.states or not query.states <= TERMINAL:
            raise InvalidQuery(
                "only jobs that have ended can be replayed: give the states dead, canceled or done, and no others"
            )
        return query

    def _ids(self, which: JobQuery | Sequence[UUID], expected: int | None) -> IdList:
        if not isinstance(which, JobQuery):
            if len(which) > MOST:
                raise InvalidQuery(f"{len(which):,} ids are too many for one request: at most {MOST:,} are taken")
            return IdList(sorted(set(which)))
        self._check(which)
        limit = MOST if expected is None else min(expected, MOST)
        found = jobs.find_ids(self._transactions, which, limit=MOST, timeout=self._budget)
        if len(found) > limit:
            raise Grown(limit, len(found))
        return IdList(found)

    @contextlib.contextmanager
    def _audited(
        self, verb: str, which: JobQuery | Sequence[UUID], who: str, counts: BulkResult
    ) -> Iterator[Callable[[], None]]:
        """Log the change at the end of the ``with`` block, also if it was interrupted.

        The yielded function logs what was changed so far. Call it after each transaction: the process may be killed.
        """
        what, written = _described(which), 0

        def write(least: int = 1) -> None:
            nonlocal what, written
            count = counts.changed - written
            if count < least:
                return
            extra = {"event": verb, "who": who, "what": what, "count": count}
            audit.info("%s %s %d: %s", _in_one_line(who), verb, count, what, extra=extra)
            written = counts.changed
            if not isinstance(which, JobQuery):
                what = "more of these"  # thousands of ids are told once

        try:
            yield write
        finally:
            self._cache.clear()
            write(least=1 if written else 0)

    def _check(self, query: JobQuery) -> None:
        for path, value in query.payload:
            if self._masks.covers(path.split(".")):
                raise InvalidQuery(f"{path!r} is hidden here, and can't be searched for")
            if self._masks and value.startswith(("{", "[")):  # a guess at what it has within
                raise InvalidQuery("objects and arrays can't be searched for where fields are hidden: name one value")

    def _masked(self, job: JobView) -> JobView:
        if not self._masks:
            return job
        private = {
            name: self._masks.redact(value) if isinstance(value, RawJson) else value
            for name, value in job.private.items()
        }
        return replace(job, private=private)

    def _answer(self, ask: Callable[[], T]) -> Answer[T]:
        with _reached():
            try:
                return Answer(ask())
            except QueryTimeout as error:
                return Answer(None, str(error))


@contextlib.contextmanager
def _reached() -> Iterator[None]:
    """Convert errors of the database to `Unreachable` and `InvalidQuery`."""
    try:
        yield
    except DataError as error:
        raise InvalidQuery(f"the database refuses a value: {format_error(error)}") from error
    except SQLAlchemyError as error:
        raise _unreachable(error) from error


def _unreachable(error: SQLAlchemyError) -> Unreachable:
    """Return the exception for *error*. It shows the server's message, but not that of libpq, which contains hosts
    and paths.
    """
    said = server_message(error)
    text = f"the database can't be asked: {said}" if said else "the database can't be reached"
    return Unreachable(text, format_error(error))


def _described(which: JobQuery | Sequence[UUID]) -> str:
    """Return a description of the changed jobs for the log. It contains no values from payloads."""
    if not isinstance(which, JobQuery):
        return ", ".join(map(str, which))
    said: dict[str, Any] = {
        "topics": ",".join(map(_in_one_line, which.topics)),
        "states": ",".join(state for state in JobState if state in which.states),
        "key": which.key and _in_one_line(which.key),
        "created_since": which.created_since,
        "created_until": which.created_until,
        "ended_since": which.ended_since,
        "ended_until": which.ended_until,
        "payload": ",".join(_in_one_line(path) for path, _ in which.payload),
    }
    return " ".join(f"{name}={value}" for name, value in said.items() if value) or "all"


def _in_one_line(text: str) -> str:
    """Return *text*, escaped if it could start a new line in the log."""
    return text if text.isprintable() else repr(text)
