"""Claim planning: when to claim, how many jobs, and from which topics and priorities.

Claimed jobs leave dead index entries, which PostgreSQL has to step over until they are vacuumed. When that gets slow,
claims resume from a cursor instead of the start of the index. A cursor misses jobs that are committed behind it, so
some claims still scan from the start.
"""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.producer.notify import THROTTLE_INTERVAL
from sqlalchemy_brooq.states import PRIORITIES
from sqlalchemy_brooq.worker.executor import Executor
from sqlalchemy_brooq.worker.limits import LimitedTopic
from sqlalchemy_brooq.worker.store import MAX_BATCH_SIZE, Branch, ClaimRequest, Cursor, JobStore, min_batch_size

POLL_JITTER: Final = 1.5
"""The poll interval is multiplied by a random factor between 1 and this."""
FAST_POLL_INTERVAL: Final = 0.005
"""Seconds between claims while there is a backlog but few slots are free."""
FAST_POLL_WINDOW: Final = 0.030
"""Seconds of fast polling after a wake-up. Producers do not notify again for commits that follow closely."""
RECHECK_DELAY: Final = 0.060
"""Seconds until a worker that was woken in vain claims once more, in case the one that got the job is now full."""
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
MAX_LIMITED_BATCH_SIZE: Final = 100
"""The maximum number of jobs in a claim for a limited topic, which keeps other workers waiting."""
HELD_BACK_POLL_INTERVAL: Final = 0.5
"""Seconds between polls while a limit holds jobs back. No notification tells of a slot that was freed elsewhere."""


class ClaimPlanner:
    """Decides when the dispatchers of a worker claim, and how many jobs. Times are monotonic seconds.

    Args:
        round_robin: Orders the topics; ``None`` if the worker has no handlers.
        capacity: The number of jobs that the executor can hold, including prefetched ones.
        free: Returns how many more jobs the executor can accept.
        poll_interval: Seconds between claims while idle.
        unavailable: Returns the topics whose jobs the executor cannot start at the moment.
    """

    def __init__(
        self,
        round_robin: RoundRobin | None,
        capacity: int,
        free: Callable[[], int],
        poll_interval: float,
        unavailable: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._unavailable = unavailable
        self.poll_interval = poll_interval
        self.min_batch_size = min_batch_size(capacity)
        """The number of free slots or outcomes that justifies an extra statement."""
        self._round_robin = round_robin
        self._free = free
        self._condition = threading.Condition()
        self._claiming = round_robin is not None
        self._suspended = False
        self._reserved_slots = 0
        self._hinted = False
        self.last_claim_full = False
        self._next_claim_at = 0.0
        self._fast_poll_until = 0.0
        self._found_at = 0.0
        self._arrival_interval = 0.0  # between the last two claims that found jobs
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
            is_due = now >= self._next_claim_at or (self.last_claim_full and want >= self.min_batch_size)
            if want <= 0 or not is_due:
                return None
            self._next_claim_at = now + self.poll_interval  # done() may bring it forward
            request = self._round_robin.request(want, self._unavailable(), from_start=self._should_rescan(now))
            if not request.branches:
                self.last_claim_full = False
                return None
            self._reserved_slots += want
            return request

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
            self.last_claim_full = len(claims) >= request.want
            if request.from_start:
                self._scanned_at, self._scan_duration = started, finished - started
                self._scan_is_slow = self._scan_duration > SLOW_SCAN_TIME + SLOW_SCAN_TIME_PER_JOB * request.want
            self._round_robin.record(request, claims)
            if not self.last_claim_full:
                self._round_robin.reset_cursors()
            if claims:
                self._arrival_interval = min(started - self._found_at, FAST_POLL_WINDOW)
                self._found_at = started
            self._next_claim_at = started + self._claim_interval(started)

    def next_delay(self, now: float) -> float:
        """Return the seconds until the next claim."""
        if not self._claiming or self._available_slots() <= 0:
            return self.poll_interval
        if self._hinted or self.has_backlog():
            return 0.0
        return max(0.0, min(self.poll_interval, self._next_claim_at - now))

    def has_backlog(self) -> bool:
        """Return whether more jobs are probably ready and enough slots are free to claim them."""
        return self.last_claim_full and self._available_slots() >= self.min_batch_size

    def poll(self, store: JobStore, now: float) -> None:
        """Look for jobs that `take` does not poll for."""

    def hint(self, _topics: Collection[str] | None = None, /) -> None:
        """Note that jobs of these topics, or of any, were enqueued: claim now, and poll fast for a short time."""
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

    def _claim_interval(self, now: float) -> float:
        """Return the seconds between a claim that started at *now* and the next one.

        After a wake-up, only a worker that finds jobs keeps polling, about twice as often as it finds them.
        """
        if self.last_claim_full:
            return FAST_POLL_INTERVAL
        if now >= self._fast_poll_until:
            return self.poll_interval * random.uniform(1.0, POLL_JITTER)  # noqa: S311
        idle_time = now - self._found_at
        return max(self._arrival_interval, idle_time) / 2 if idle_time < THROTTLE_INTERVAL else RECHECK_DELAY

    def _should_rescan(self, now: float) -> bool:
        if not (self.last_claim_full and self._scan_is_slow) or now >= self._scanned_at + RESCAN_INTERVAL:
            return True
        return self._scanned_at + self._scan_duration / MAX_RESCAN_SHARE <= now < self._fast_poll_until


class LimitPlanner(ClaimPlanner):
    """The planner of a worker that has limited topics.

    Each of them is claimed separately, and only if a poll has found it ready, one of its jobs has finished here, or its
    last claim asked for another. Such claims alternate with those for all other topics, so neither kind can starve.
    """

    def __init__(
        self,
        round_robin: RoundRobin | None,
        capacity: int,
        executor: Executor,
        poll_interval: float,
        limited: Mapping[str, LimitedTopic],
        unavailable: Callable[[], Collection[str]] = tuple,
    ) -> None:
        super().__init__(
            round_robin, capacity, lambda: executor.free(prefetch=self._prefetching), poll_interval, unavailable
        )
        self._claiming = True
        self._executor = executor
        self._limited = limited
        self._waiting = list(limited.values())  # those without a claim in progress, least recently served first
        self._prefetching = True
        self._is_limited_turn = True
        self._next_poll_at = 0.0
        self._poll_hinted = False

    def take(self, now: float) -> ClaimRequest | None:
        """Return what to claim now, if anything. The slots stay reserved until `done` is called."""
        with self._condition:
            topic = next((topic for topic in self._waiting if topic.due_at <= now and self._local_slots(topic)), None)
            # A limited job must start at once, and would never find a free slot behind prefetched jobs.
            self._prefetching = topic is None and len(self._waiting) == len(self._limited)
            if not (topic and self._is_limited_turn) and (request := super().take(now)):
                self._is_limited_turn = True
                return request
            if topic is None or not self._claiming or self._suspended or (free := self._available_slots()) <= 0:
                return None
            want = min(free, self._local_slots(topic), MAX_LIMITED_BATCH_SIZE)
            self._reserved_slots += want
            self._is_limited_turn = False
            self._waiting.remove(topic)
            topic.clear_request()
            return RoundRobin([topic.name]).request(want)._replace(limited=topic)

    def done(self, request: ClaimRequest, claims: Sequence[Claim] | None, started: float, finished: float) -> None:
        """Release the reserved slots and schedule the next claim."""
        with self._condition:
            if (topic := request.limited) is not None:
                self._waiting.append(topic)
                if claims and len(claims) >= request.want:
                    topic.request_claim()
            super().done(request, None if topic else claims, started, finished)

    def next_delay(self, now: float) -> float:
        """Return the seconds until the next claim or poll."""
        if not self._claiming:
            return self.poll_interval
        times = [self._next_poll_at]
        with self._condition:
            if self._round_robin is not None:
                times.append(now + super().next_delay(now))
            if self._available_slots() > 0:
                times += (topic.due_at for topic in self._waiting if self._local_slots(topic))
        return max(0.0, min(min(times) - now, self.poll_interval))

    def poll(self, store: JobStore, now: float) -> None:
        """Find the limited topics that are worth a claim, with one statement for all of them."""
        with self._condition:
            if now < self._next_poll_at or not self._claiming:
                return
            jitter = random.uniform(1.0, POLL_JITTER)  # noqa: S311
            self._next_poll_at = now + (RECHECK_DELAY if self._poll_hinted else self.poll_interval * jitter)
            self._poll_hinted = False
        for name, running in store.ready_topics(self._limited):
            if running < (self._limited[name].options.global_concurrency or math.inf):
                self._limited[name].request_claim()
            with self._condition:
                self._next_poll_at = min(self._next_poll_at, now + HELD_BACK_POLL_INTERVAL)

    def hint(self, topics: Collection[str] | None = None, /) -> None:
        """Note that jobs of *topics*, or of any, were enqueued."""
        if topics is None or any(topic not in self._limited for topic in topics):
            super().hint()
        if topics is None or any(topic in self._limited for topic in topics):
            with self._condition:
                self._next_poll_at, self._poll_hinted = 0.0, True

    def claim_now(self) -> None:
        """Make the next claim and the next poll due immediately."""
        super().claim_now()
        self._next_poll_at = 0.0

    def _local_slots(self, topic: LimitedTopic) -> int:
        if topic.name in self._unavailable():
            return 0
        limit = topic.options.local_concurrency
        return MAX_LIMITED_BATCH_SIZE if limit is None else limit - self._executor.count(topic.name)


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

    def request(self, want: int, excluded: Collection[str] = (), *, from_start: bool = True) -> ClaimRequest:
        """Return a request for *want* jobs of the topics that are not *excluded*."""
        count = len(self._topics)
        share = max(1, math.ceil(want / count))
        cursors = {} if from_start else self._cursors
        # A probe would step over the dead index entries that a cursor avoids.
        resumed = {priority for priority, _ in cursors}
        skip_probe = [count <= MAX_TOPICS_WITHOUT_PROBE or priority in resumed for priority in reversed(PRIORITIES)]
        branches = list(self._branches(want, share, cursors))
        if excluded:
            branches = [branch for branch in branches if branch.topic not in excluded]
        request = ClaimRequest(want, branches, skip_probe, from_start)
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
