"""The search for ready jobs: when it runs, and where in the index it starts.

A claimed job leaves a dead index entry. While any transaction holds an old snapshot, PostgreSQL can neither remove nor
skip these entries, so a scan from the start of the index gets ever slower. Most searches then cover only the jobs that
have become ready recently. They miss a job that was committed long after its ``available_at``, so a *full* search
follows as soon as its cost allows.
"""

from __future__ import annotations

import math
import random
from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from sqlalchemy_brooq.producer.notify import THROTTLE_INTERVAL
from sqlalchemy_brooq.worker.store import SearchResult

POLL_JITTER: Final = 1.5
"""The poll interval is multiplied by a random factor between 1 and this."""
FAST_POLL_WINDOW: Final = 0.030
"""Seconds of fast polling after a notification. Producers do not notify again for commits that follow closely."""
RECHECK_DELAY: Final = 0.060
"""Seconds until a worker that was notified but found no job searches once more, in case the others are now full."""
MISS_INTERVAL: Final = 0.3
MISS_BURST: Final = 3
"""After this many notifications without a job for it, a worker follows only one per `MISS_INTERVAL` seconds."""
MAX_SEARCH_SHARE: Final = 0.1
"""The share of time that full searches may take, and during a backlog those that follow a notification."""
BACKLOG_SEARCH_SHARE: Final = 0.02
"""The same for the other searches during a backlog, including the round trip."""
MAX_FULL_SEARCH_INTERVAL: Final = 20.0
"""The longest delay of a full search, in seconds, however slow the previous one was."""
MIN_RESULT_AGE: Final = 0.010
MAX_RESULT_AGE: Final = 0.1
"""Bounds of the seconds for which claims rely on a search. After a notification, there is no lower bound."""
OVERRIDE_INTERVAL: Final = 1.0
"""The most seconds between two searches while jobs are ready, even if none can start. A search reads the overrides."""
LOOKBACK: Final = timedelta(seconds=1)
"""How far a partial search overlaps the previous search, to find the jobs of transactions that were still open."""


class Search(NamedTuple):
    """A search in progress."""

    started_at: float
    since: datetime | None
    """The earliest ``available_at`` to look at; ``None`` for a full search."""
    notified: Collection[str]
    """The topics of the notifications that it follows."""


class SearchSchedule:
    """Decides when a worker searches for ready jobs. Times are monotonic seconds. Not thread-safe.

    Args:
        poll_interval: Seconds between searches while idle.
    """

    def __init__(self, poll_interval: float) -> None:
        self._poll_interval = poll_interval
        self._poll_at = 0.0
        self._searched_at = self._finished_at = 0.0  # of the latest search
        self._duration = 0.0
        self._postponed_until = -math.inf
        self._since: datetime | None = None
        self._full_allowed_at = 0.0
        self._was_partial = False
        self._is_notified = False
        self._notified_topics: set[str] = set()
        self._fast_poll_until = -math.inf
        self._found_at = -math.inf
        self._arrival_interval = 0.0  # between the last two claims that found jobs
        self._ignore_until = -math.inf

    def due_at(self, *, has_backlog: bool) -> float:
        """Return when to search. With a backlog, that is only worthwhile right before a claim."""
        if has_backlog:
            age = max((self._finished_at - self._searched_at) / BACKLOG_SEARCH_SHARE, MIN_RESULT_AGE)
            if self._is_notified:
                age = self._duration / MAX_SEARCH_SHARE
            stale_at = min(self._finished_at + min(age, MAX_RESULT_AGE), self._poll_at)
            return max(stale_at, self._postponed_until)
        full_at = self._full_allowed_at if self._was_partial else math.inf
        return min(self._poll_at, full_at, max(self._follow_up_at(), self._ignore_until))

    @property
    def overrides_due_at(self) -> float:
        """When the overrides from the latest search are outdated."""
        return self._finished_at + OVERRIDE_INTERVAL

    def notify(self, topics: Collection[str], now: float) -> None:
        """Search soon, and keep searching for a short time. *topics* is empty if they are unknown."""
        self._is_notified = True
        self._notified_topics.update(topics)
        self._fast_poll_until = now + FAST_POLL_WINDOW

    def search_now(self) -> None:
        """Make the next search due immediately."""
        self._poll_at = 0.0

    def postpone(self, now: float) -> None:
        """Let a claim that has left slots free continue with the remaining backlogs.

        A search could find a higher priority again each time, and the lower ones would never be reached.
        """
        self._postponed_until = now + MIN_RESULT_AGE

    def begin(self, now: float) -> Search:
        """Start a search, which must end with `finish` or `fail`."""
        search = Search(now, None if now >= self._full_allowed_at else self._since, self._notified_topics)
        self._is_notified, self._notified_topics = False, set()
        self._poll_at = now + self._poll_interval * random.uniform(1.0, POLL_JITTER)  # noqa: S311
        return search

    def finish(self, search: Search, result: SearchResult, now: float) -> None:
        """Note the *result* of a search."""
        self._searched_at, self._since = search.started_at, result.as_of - LOOKBACK
        self._finished_at, self._duration = now, result.seconds
        if result.hold_ends_in is not None:
            self._poll_at = min(self._poll_at, now + result.hold_ends_in)
        self._was_partial = search.since is not None
        if not self._was_partial:
            self._full_allowed_at = now + min(result.seconds / MAX_SEARCH_SHARE, MAX_FULL_SEARCH_INTERVAL)

    def fail(self, search: Search, now: float) -> None:
        """Repeat a search that has failed. A full one may have timed out, so a partial one follows it."""
        self.search_now()
        if search.since is None:
            self._full_allowed_at = now + min((now - search.started_at) / MAX_SEARCH_SHARE, MAX_FULL_SEARCH_INTERVAL)

    def record_claim(self, now: float) -> None:
        """Note that a claim found jobs."""
        self._arrival_interval = min(now - self._found_at, FAST_POLL_WINDOW)
        self._found_at = now
        self.forget_misses()

    def forget_misses(self) -> None:
        """Follow every notification again."""
        self._ignore_until = -math.inf

    def record_miss(self, now: float) -> None:
        """Note that the worker was notified, but that another one got the job.

        Each notification reaches all workers. If all of them followed it, the cost of a job would grow with their
        number. The jitter spreads their searches, so that in a large fleet one is always about to search.
        """
        interval = MISS_INTERVAL * random.uniform(0.75, 1.25)  # noqa: S311
        self._ignore_until = max(self._ignore_until, now - MISS_BURST * MISS_INTERVAL) + interval

    def is_finding_jobs(self, now: float) -> bool:
        """Return whether a claim has found jobs a moment ago."""
        return now - self._found_at < FAST_POLL_WINDOW

    def _follow_up_at(self) -> float:
        """Return when the latest notification asks for a search.

        Only a worker that finds jobs polls fast, about twice as often as it finds them.
        """
        if self._is_notified:
            return -math.inf
        if self._searched_at >= self._fast_poll_until:
            return math.inf
        idle_time = self._searched_at - self._found_at
        if idle_time >= THROTTLE_INTERVAL:
            return self._searched_at + RECHECK_DELAY
        return self._searched_at + max(self._arrival_interval, idle_time) / 2
