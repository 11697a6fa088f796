"""Claim planning: when to claim, how many jobs, and from which topics and priorities.

Claimed jobs leave dead index entries, which PostgreSQL has to step over until they are vacuumed. When that gets slow,
claims resume from a cursor instead of the start of the index. A cursor misses jobs that are committed behind it, so
some claims still scan from the start.
"""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import datetime
from typing import Final, NamedTuple
from uuid import UUID

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import PRIORITIES

MAX_BATCH_SIZE: Final = 500
"""The maximum number of outcomes, and of claims, in one statement."""
POLL_JITTER: Final = 1.5
"""The poll interval is multiplied by a random factor between 1 and this."""
FAST_POLL_INTERVAL: Final = 0.005
"""Seconds between claims after a wake-up, or while there is a backlog but few slots are free."""
FAST_POLL_WINDOW: Final = 0.030
"""Seconds of fast polling after a wake-up. Producers do not notify again for commits that follow closely."""
RESCAN_INTERVAL: Final = 1.0
"""The longest time between two scans from the start of the index, in seconds."""
MAX_RESCAN_SHARE: Final = 0.1
"""The share of time that slow scans may take after a wake-up."""
SLOW_SCAN_TIME: Final = 0.002
SLOW_SCAN_TIME_PER_JOB: Final = 0.000_015
"""A scan is slow if it takes longer than `SLOW_SCAN_TIME` plus this many seconds per requested job."""
STOP_TIMEOUT: Final = 1.0
"""Seconds that `ClaimPlanner.stop` waits for claims in progress."""
MAX_TOPICS_WITHOUT_PROBE: Final = 4
"""With more topics, a claim probes each priority for ready jobs before it scans its branches."""

Cursor = tuple[datetime, UUID]
"""The ``available_at`` and ``id`` of the last claimed row."""


class Branch(NamedTuple):
    """One index scan of a claim: up to `limit` jobs of one topic and priority."""

    priority: int
    topic: str
    limit: int
    skip: int
    """The number of jobs to skip because an earlier branch covers them."""
    after: Cursor | None
    """Where to resume; ``None`` scans from the start."""


class ClaimRequest(NamedTuple):
    """A request for up to `want` jobs, taken from the branches in order."""

    want: int
    branches: Sequence[Branch]
    skip_probe: Sequence[bool]
    """For each priority, highest first: whether to scan it without probing for ready jobs."""
    from_start: bool
    """Whether all branches scan from the start of the index."""


class ClaimPlanner:
    """Decides when the dispatchers of a worker claim, and how many jobs. Times are monotonic seconds.

    Args:
        round_robin: Orders the topics; ``None`` if the worker has no handlers.
        capacity: The number of jobs that the executor can hold, including prefetched ones.
        free: Returns how many more jobs the executor can accept.
        poll_interval: Seconds between claims while idle.
    """

    def __init__(
        self, round_robin: RoundRobin | None, capacity: int, free: Callable[[], int], poll_interval: float
    ) -> None:
        self.poll_interval = poll_interval
        self.min_batch_size = min(max(1, capacity // 4), MAX_BATCH_SIZE // 2)
        """The number of free slots or outcomes that justifies an extra statement."""
        self._round_robin = round_robin
        self._free = free
        self._condition = threading.Condition()
        self._claiming = round_robin is not None
        self._suspended = False
        self._reserved_slots = 0
        self._hinted = False
        self._last_claim_full = False
        self._next_claim_at = 0.0
        self._fast_poll_until = 0.0
        # The latest scan from the start of the index:
        self._scanned_at = 0.0
        self._scan_duration = 0.0
        self._scan_is_slow = False

    def take(self, now: float) -> ClaimRequest | None:
        """Return what to claim now, if anything. The slots stay reserved until `done` is called."""
        with self._condition:
            if self._hinted:
                self._hinted = False
                self._fast_poll_until = now + FAST_POLL_WINDOW
                self._next_claim_at = now
            if not self._claiming or self._suspended or self._round_robin is None:
                return None
            want = min(self._available_slots(), MAX_BATCH_SIZE)
            is_due = now >= self._next_claim_at or (self._last_claim_full and want >= self.min_batch_size)
            if want <= 0 or not is_due:
                return None
            self._reserved_slots += want
            self._next_claim_at = now + self.poll_interval  # done() may bring it forward
            return self._round_robin.request(want, from_start=self._should_rescan(now))

    def done(self, request: ClaimRequest, claims: Sequence[Claim] | None, started: float, finished: float) -> None:
        """Release the reserved slots and schedule the next claim.

        Args:
            request: The request returned by `take`.
            claims: The claimed jobs, already submitted to the executor; ``None`` if the statement failed.
            started: When the statement was sent.
            finished: When its result had been processed.
        """
        with self._condition:
            self._reserved_slots -= request.want
            self._condition.notify_all()
            if claims is None or self._round_robin is None:
                return
            self._last_claim_full = len(claims) >= request.want
            if request.from_start:
                self._scanned_at, self._scan_duration = started, finished - started
                self._scan_is_slow = self._scan_duration > SLOW_SCAN_TIME + SLOW_SCAN_TIME_PER_JOB * request.want
            self._round_robin.record(request, claims)
            if not self._last_claim_full:
                self._round_robin.reset_cursors()
            if self._last_claim_full or started < self._fast_poll_until:
                self._next_claim_at = started + FAST_POLL_INTERVAL
            else:
                self._next_claim_at = started + self.poll_interval * random.uniform(1.0, POLL_JITTER)  # noqa: S311

    def next_delay(self, now: float) -> float:
        """Return the seconds until the next claim."""
        if not self._claiming or self._available_slots() <= 0:
            return self.poll_interval
        if self._hinted or self.has_backlog():
            return 0.0
        return max(0.0, min(self.poll_interval, self._next_claim_at - now))

    def has_backlog(self) -> bool:
        """Return whether more jobs are probably ready and enough slots are free to claim them."""
        return self._last_claim_full and self._available_slots() >= self.min_batch_size

    def hint(self) -> None:
        """Note that jobs were enqueued: claim now, and poll fast for a short time."""
        self._hinted = True

    def claim_now(self) -> None:
        """Make the next claim due immediately."""
        self._next_claim_at = 0.0

    def suspend(self) -> bool:
        """Block claims until `resume`. Return False instead if one is in progress or they are already blocked."""
        with self._condition:
            if self._suspended or not self.is_idle():
                return False
            self._suspended = True
            return True

    def resume(self) -> None:
        """Allow claims again."""
        self._suspended = False

    def stop(self) -> None:
        """Stop claiming and wait briefly for claims in progress."""
        with self._condition:
            self._claiming = False
            self._condition.wait_for(self.is_idle, STOP_TIMEOUT)

    def is_idle(self) -> bool:
        """Return whether no claim is in progress."""
        return not self._reserved_slots

    def _available_slots(self) -> int:
        return self._free() - self._reserved_slots

    def _should_rescan(self, now: float) -> bool:
        if not (self._last_claim_full and self._scan_is_slow) or now >= self._scanned_at + RESCAN_INTERVAL:
            return True
        return self._scanned_at + self._scan_duration / MAX_RESCAN_SHARE <= now < self._fast_poll_until


class RoundRobin:
    """Builds claim requests in which the topics of each priority take turns. Not thread-safe.

    A request starts after the topic that was served last. Each topic is first offered an equal share of the slots. The
    rest goes to topics with more jobs, and then to the next lower priority. So a busy topic cannot starve the others,
    and no slot stays empty.
    """

    def __init__(self, topics: Collection[str]) -> None:
        self._topics = sorted(topics)
        self._offsets = dict.fromkeys(PRIORITIES, 0)  # the index of each priority's first topic
        self._cursors: dict[tuple[int, str], Cursor] = {}
        self._latest_request: ClaimRequest | None = None
        self._latest_offsets = self._offsets

    def request(self, want: int, *, from_start: bool = True) -> ClaimRequest:
        """Return a request for *want* jobs."""
        count = len(self._topics)
        share = max(1, math.ceil(want / count))
        cursors = {} if from_start else self._cursors
        # A probe would step over the dead index entries that a cursor avoids.
        resumed = {priority for priority, _ in cursors}
        skip_probe = [count <= MAX_TOPICS_WITHOUT_PROBE or priority in resumed for priority in reversed(PRIORITIES)]
        request = ClaimRequest(want, list(self._branches(want, share, cursors)), skip_probe, from_start)
        self._latest_request, self._latest_offsets = request, self._offsets
        # Assume that every topic has jobs, in case another request is made before this one returns.
        served = math.ceil(want / share)
        self._offsets = {priority: (offset + served) % count for priority, offset in self._offsets.items()}
        return request

    def record(self, request: ClaimRequest, claims: Iterable[Claim]) -> None:
        """Advance the cursors and the rotation past *claims*, the ordered result of *request*."""
        last_claims = {(claim.priority, claim.topic): claim for claim in claims}
        for key, claim in last_claims.items():
            cursor = (claim.available_at, claim.id)
            if request.from_start or key not in self._cursors or cursor > self._cursors[key]:
                self._cursors[key] = cursor
        if request is self._latest_request:  # otherwise a later request already relies on the assumed offsets
            self._offsets = dict(self._latest_offsets)
            for priority in {priority for priority, _ in last_claims}:
                served = [topic for topic in self._rotation(priority) if (priority, topic) in last_claims]
                self._offsets[priority] = (self._topics.index(served[-1]) + 1) % len(self._topics)

    def reset_cursors(self) -> None:
        """Make all branches scan from the start of the index."""
        self._cursors.clear()

    def _branches(self, want: int, share: int, cursors: dict[tuple[int, str], Cursor]) -> Iterator[Branch]:
        for priority in reversed(PRIORITIES):
            topics = self._rotation(priority)
            for topic in topics:
                yield Branch(priority, topic, share, 0, cursors.get((priority, topic)))
            if share < want:
                for topic in topics:
                    yield Branch(priority, topic, want - share, share, cursors.get((priority, topic)))

    def _rotation(self, priority: int) -> list[str]:
        offset = self._offsets[priority]
        return self._topics[offset:] + self._topics[:offset]
