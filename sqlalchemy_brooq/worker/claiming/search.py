"""The search for ready jobs: when it runs, and where in the index it starts.

A claimed job leaves a dead index entry. While any transaction holds an old snapshot, PostgreSQL can neither remove nor
skip these entries, so a scan from the start of the index gets ever slower. Most searches are then *partial*: they cover
only the jobs that have become ready recently. They miss a job that was committed long after its ``available_at``, so a
*full* search follows as soon as its time budget allows.
"""

from __future__ import annotations

import random
from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from sqlalchemy_brooq.worker.claiming.timing import TimeBudget, earliest, is_due
from sqlalchemy_brooq.worker.store import SearchResult

JITTER: Final = 1.5
"""The poll interval and the cooldown are multiplied by a random factor between 1 and this."""
FOLLOW_UP_DELAY: Final = 0.030
"""Seconds from a notification to a second search. Producers do not notify again for commits that follow closely."""
HANDLER_START_DELAY: Final = 0.001
"""Seconds by which a search is delayed after a claim, so that it does not compete with the handler for the GIL."""
COOLDOWN: Final = 0.25
"""Seconds for which an idle worker delays its next search after a *miss*: a notification that gave it no job.

Otherwise every worker of a large fleet would search for every job.
"""
MISS_BURST: Final = 3
"""How many misses may come in quick succession before the cooldown delays a search."""
MAX_RESULT_AGE: Final = 0.25
"""Seconds for which claims reuse the result of a search.

A more urgent job that arrives without a notification may be overlooked for this long.
"""
OVERRIDE_INTERVAL: Final = 1.0
"""The most seconds between two searches while jobs are ready, even if none can start. A search reads the overrides."""
SEARCH_SHARE: Final = 0.1
"""The share of the time that full searches may take."""
MAX_FULL_SEARCH_DELAY: Final = 20.0
LOOKBACK: Final = timedelta(seconds=1)
"""How far a partial search overlaps the previous search, to find the jobs of transactions that were still open."""


class Search(NamedTuple):
    """A search in progress."""

    started_at: float
    since: datetime | None
    """The earliest ``available_at`` to look at; ``None`` for a full search."""
    notified: Collection[str]
    """The topics that were notified since the previous search."""


class SearchSchedule:
    """Decides when a worker searches for ready jobs. Times are monotonic seconds. Not thread-safe.

    Args:
        poll_interval: Seconds between searches while idle.
    """

    def __init__(self, poll_interval: float) -> None:
        self._poll_interval = poll_interval
        self._poll_at = 0.0
        self._finished_at = 0.0  # of the latest search

        self._notified_at: float | None = None  # of the first notification since the latest search
        self._notified_topics: set[str] = set()
        self._follow_up_at: float | None = None
        self._cooldown_until: float | None = None
        self.single_topic: str | None = None
        """The topic that may be claimed without a search, because it was the only topic notified after a quiet period.

        Quiet means that no search is pending, no cooldown is in effect, and the latest search was a full search.
        """

        self._full_searches = TimeBudget(SEARCH_SHARE, MAX_FULL_SEARCH_DELAY)
        self._since: datetime | None = None  # where a partial search starts
        self._was_partial = False

    @property
    def due_while_idle(self) -> float | None:
        """When a worker that knows of no ready jobs searches."""
        notified_at = earliest(self._notified_at, self._follow_up_at)
        if notified_at is not None and self._cooldown_until is not None:
            notified_at = max(notified_at, self._cooldown_until)
        full_search_at = self._full_searches.allowed_at if self._was_partial else None
        return earliest(self._poll_at, notified_at, full_search_at)

    @property
    def due_before_claim(self) -> float | None:
        """The time from which the latest search is outdated, so that a new search must precede the next claim."""
        return earliest(self._poll_at, self._notified_at, self._finished_at + MAX_RESULT_AGE)

    @property
    def due_for_overrides(self) -> float:
        """When the overrides from the latest search are outdated."""
        return self._finished_at + OVERRIDE_INTERVAL

    def notify(self, topics: Collection[str], now: float) -> None:
        """Search now, and once more after `FOLLOW_UP_DELAY`. *topics* is empty if they are unknown."""
        is_pending = earliest(self._notified_at, self._follow_up_at) is not None or self._poll_at <= now
        is_quiet = not is_pending and self._cooldown_until is None and not self._was_partial
        self.single_topic = next(iter(topics)) if is_quiet and len(topics) == 1 else None
        self._notified_at = earliest(self._notified_at, now)
        self._notified_topics.update(topics)
        self._follow_up_at = now + FOLLOW_UP_DELAY

    def search_now(self) -> None:
        """Make the next search due immediately."""
        self._poll_at = 0.0

    def search_soon(self, now: float) -> None:
        """Make the next search due after `HANDLER_START_DELAY`."""
        self._poll_at = min(self._poll_at, now + HANDLER_START_DELAY)

    def consume_notifications(self) -> Collection[str]:
        """Return the topics that were notified since the previous call. The second search for them stays due."""
        topics = self._notified_topics
        self._notified_at, self._notified_topics, self.single_topic = None, set(), None
        return topics

    def begin(self, now: float) -> Search:
        """Start a search, which must end with `finish` or `fail`."""
        since = None if now >= self._full_searches.allowed_at else self._since
        search = Search(now, since, self.consume_notifications())
        if is_due(self._follow_up_at, now):
            self._follow_up_at = None
        self._poll_at = now + _jittered(self._poll_interval)
        return search

    def finish(self, search: Search, result: SearchResult, now: float) -> None:
        """Note the *result* of a search."""
        self._finished_at = now
        self._since = result.as_of - LOOKBACK
        self._was_partial = search.since is not None
        if not self._was_partial:
            self._full_searches.spend(result.seconds, now)
        if result.hold_ends_in is not None:
            self._poll_at = min(self._poll_at, now + result.hold_ends_in)

    def fail(self, search: Search, now: float) -> None:
        """Schedule a retry of a failed search. A full search may have timed out, so it uses up its time budget."""
        self.search_now()
        if search.since is None:
            self._full_searches.spend(now - search.started_at, now)

    def count_miss(self, now: float) -> None:
        """Count a miss, a notification that has given this worker no job so far, and extend the cooldown.

        Misses are limited like in a token bucket, so occasional ones delay nothing. The jitter spreads the searches of
        a large fleet, so that one of its workers is always about to search.
        """
        start = now - MISS_BURST * COOLDOWN
        if self._cooldown_until is not None:
            start = max(start, self._cooldown_until)
        self._cooldown_until = start + _jittered(COOLDOWN)

    def reset_misses(self) -> None:
        """End the cooldown, because a claim has found jobs."""
        self._cooldown_until = None


def _jittered(seconds: float) -> float:
    return seconds * random.uniform(1.0, JITTER)  # noqa: S311
