"""Concurrency limits, rate limits and FIFO order: which jobs of a limited topic may start, and when to try again.

Limits that span workers are enforced under a lock on the topic's row (see ``db/sql/limits.py``). They count the jobs
that hold a lease, so there is no counter that a crash could leave wrong. The state in this module only decides when
and where to look.

An override can give limits to any topic while the worker runs. The topic then gets a new `LimitedTopic`.
"""

from __future__ import annotations

import math
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final, TypeAlias
from uuid import UUID

from sqlalchemy import Connection

from sqlalchemy_brooq.config import KEY_LIMITS, ResolvedOptions, parse_rate
from sqlalchemy_brooq.db.connection import Rows
from sqlalchemy_brooq.db.sql import holds as holds_sql
from sqlalchemy_brooq.db.sql import limits as limits_sql
from sqlalchemy_brooq.overrides import apply_override, describe_limits, split_override
from sqlalchemy_brooq.states import PRIORITIES
from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.worker.keygaps import MAX_KEY, MIN_KEY, KeyGaps

MIN_LOCK_RETRY_DELAY: Final = 0.002
"""Seconds before a topic's lock is tried again. The delay grows while the lock stays taken."""
CONTINUE_DELAY: Final = 0.05
"""Seconds before a claim is continued that met locked jobs, or too many keys whose jobs cannot start."""
DEFAULT_BURST_TIME: Final = 0.1
"""The default ``rate_burst``, in seconds' worth of claims."""
MAX_CHARGE_LAG: Final = 0.01
"""A claim is charged to the rate limit as of its lock, but at most this many seconds before it took place."""
MAX_UNKEYED_JOBS: Final = 250
"""How many jobs without a key are looked up in advance."""
UNKEYED_SEARCH_SHARE: Final = 0.03
"""The share of time that looking them up may take."""
CHECK_INTERVAL: Final = 0.5
"""Seconds between checks while a limit holds jobs back. No notification tells of a slot that was freed elsewhere."""
MAX_CHECK_SHARE: Final = 0.2
"""The share of time that these checks may take."""
MAX_REPEAT_DELAY: Final = 2.0
"""The most seconds by which `repeat_at` delays work, however slow it was."""
RECLAIM_INTERVAL: Final = 5.0
"""Seconds between claims for a topic that seems unchanged, one at a time. A check does not see a deleted job."""
KEY_COUNT: Final = 2**64

LOCK_TOPIC: Final = limits_sql.lock_topic()
SPEND_TOKENS: Final = limits_sql.spend_tokens()
SPEND_KEY_TOKENS: Final = holds_sql.spend_key_tokens()
NEXT_JOBS: Final = limits_sql.next_jobs()

Overrides: TypeAlias = Mapping[str, Mapping[str, Any]]
"""The stored values of each override, by topic. They may be invalid."""


def override_options(options: ResolvedOptions, override: Mapping[str, Any] | None) -> ResolvedOptions:
    """Return the options of a handler with the limits of *override*, if there is one."""
    return ResolvedOptions(**apply_override(vars(options), override)) if override else options


def has_key_limit(options: ResolvedOptions) -> bool:
    """Return whether the jobs of a topic are claimed by key."""
    return any(getattr(options, name) for name in KEY_LIMITS)


def repeat_at(started_at: float, finished_at: float, share: float) -> float:
    """Return when to repeat some work so that it takes only this *share* of the time, within `MAX_REPEAT_DELAY`."""
    return min(started_at + (finished_at - started_at) / share, finished_at + MAX_REPEAT_DELAY)


class LimitedTopics:
    """The limited topics of a worker, and which of them are worth a claim. Times are monotonic seconds.

    Such a claim takes several statements, and often finds that no job may start. So a keyed topic is claimed
    only after something has changed: a job has ended here, or one statement for all topics shows a new checksum.

    Args:
        topics: All topics of the worker, with the options from their code.
    """

    def __init__(self, topics: Iterable[LimitedTopic] = ()) -> None:
        self._lock = threading.Lock()
        declared = list(topics)
        self._declared = {topic.name: topic.options for topic in declared}
        self._overrides: Overrides = {}
        self._topics = {topic.name: topic for topic in declared if topic.has_limits}  # least recently served first
        self._claiming: set[str] = set()
        self._checksums: dict[str, object] = {}  # of the topics that have ready jobs; None if unknown
        self._notified_until: dict[str, float] = {}
        self._checked_at = -math.inf
        self._check_at = self._check_allowed_at = self._reclaim_at = 0.0

    def __contains__(self, name: str) -> bool:
        return name in self._topics

    @property
    def check_due_at(self) -> float:
        """When `check` has something to do."""
        return max(self._check_at, self._check_allowed_at) if self._checksums else math.inf

    def has_work(self, now: float) -> bool:
        """Return whether a topic has ready jobs, as far as is known, or is about to be claimed."""
        with self._lock:
            return bool(self._checksums) or any(topic.due_at <= now for topic in self._topics.values())

    def follow(self, overrides: Overrides) -> list[str]:
        """Apply the current *overrides*, and return the topics for which they have changed."""
        previous, self._overrides = self._overrides, overrides
        if overrides == previous:
            return []
        changed = sorted(name for name in {*previous, *overrides} if previous.get(name) != overrides.get(name))
        for name in changed:
            topic = LimitedTopic(name, override_options(self._declared[name], overrides.get(name)))
            topic.request_claim()
            with self._lock:
                if topic.has_limits:
                    self._topics[name] = topic
                    self._checksums[name] = None
                else:
                    self._topics.pop(name, None)
                    self._checksums.pop(name, None)
            _log_override(name, overrides.get(name, {}))
        return changed

    def notify(self, names: Iterable[str], until: float) -> None:
        """Note that jobs were enqueued for these topics, and that more may follow without a notification."""
        with self._lock:
            for name in self._topics.keys() & names:
                self._notified_until[name] = until
                if name in self._checksums:
                    self._checksums[name] = None

    def update(self, ready: Collection[str], *, complete: bool) -> None:
        """Note the topics in which a search has found *ready* jobs. If it was *complete*, the others have none."""
        with self._lock:
            if complete:
                self._checksums = {name: checksum for name, checksum in self._checksums.items() if name in ready}
            for name in self._topics.keys() & ready:
                is_unknown = self._checksums.setdefault(name, None) is None
                if is_unknown or self._checked_at < self._notified_until.get(name, -math.inf):
                    self._check_at = 0.0

    def check(self, fetch_statuses: Callable[[Collection[LimitedTopic]], Rows]) -> None:
        """Request a claim for each topic that has changed, if it is time to. See `JobStore.topic_statuses`."""
        started_at = time.monotonic()
        with self._lock:
            if started_at < self.check_due_at:
                return
            self._checked_at, self._check_at = started_at, started_at + CHECK_INTERVAL
            topics = [self._topics[name] for name in self._checksums]
        try:
            statuses = {status.topic: status for status in fetch_statuses(topics)}
        finally:  # a check that keeps timing out must leave time for claims
            self._check_allowed_at = repeat_at(started_at, time.monotonic(), MAX_CHECK_SHARE)
        with self._lock:
            for topic in topics:
                if self._topics.get(topic.name) is topic:  # otherwise its override has changed meanwhile
                    self._compare(topic, statuses.get(topic.name))
            if started_at >= self._reclaim_at:
                self._reclaim_at = started_at + RECLAIM_INTERVAL
                if waiting := [topic for topic in self._idle() if topic.name in statuses and topic.due_at == math.inf]:
                    waiting[0].request_claim()

    def release(self, names: Iterable[str]) -> None:
        """Note that jobs of these topics no longer count against their limits."""
        if self._topics:
            with self._lock:
                for name in self._topics.keys() & names:
                    self._topics[name].mark_changed()

    def requested(self) -> list[LimitedTopic]:
        """Return the topics that are worth a claim now or later, in the order in which to serve them."""
        now = time.monotonic()
        with self._lock:
            topics = [topic for topic in self._idle() if topic.due_at < math.inf]
        return sorted(topics, key=lambda topic: max(topic.due_at, now))

    def begin_claim(self, topic: LimitedTopic) -> None:
        """Keep other dispatchers from claiming *topic* until `end_claim`."""
        with self._lock:
            self._claiming.add(topic.name)
        topic.clear_request()

    def end_claim(self, topic: LimitedTopic, *, again: bool) -> None:
        """Move *topic* behind the others, and request another claim if *again*."""
        with self._lock:
            self._claiming.remove(topic.name)
            if topic.name in self._topics:  # an override may have replaced or removed it
                self._topics[topic.name] = self._topics.pop(topic.name)
        if again:
            topic.mark_changed()

    def _idle(self) -> list[LimitedTopic]:
        return [topic for name, topic in self._topics.items() if name not in self._claiming]

    def _compare(self, topic: LimitedTopic, status: Any) -> None:
        if status is None:
            self._checksums.pop(topic.name, None)
        elif topic.keys is None or status.checksum != self._checksums.get(topic.name):  # only keys hide ready jobs
            self._checksums[topic.name] = status.checksum
            if status.running < (topic.options.global_concurrency or math.inf):
                topic.mark_changed()


def _log_override(topic: str, override: Mapping[str, Any]) -> None:
    limits, problems = split_override(override)
    extra = {"event": LogEvent.LIMITS_CHANGED.value, "topic": topic}
    if problems:
        log.warning("ignoring an invalid value in the override of %s: %s", topic, "; ".join(problems), extra=extra)
    if limits:
        log.info("%s has the override %s", topic, describe_limits(limits), extra=extra)
    else:
        log.info("%s has the limits from its code", topic, extra=extra)


class LimitedTopic:
    """A topic with limits. One dispatcher at a time claims for it. Times are monotonic seconds."""

    def __init__(self, name: str, options: ResolvedOptions) -> None:
        self.name = name
        self.options = options
        self.keys = None
        if has_key_limit(options):
            self.keys = KeyRotation(name, fifo=options.fifo, rate_limit=options.key_rate_limit)
        self._bucket = TokenBucket(options.rate_limit, options.rate_burst) if options.rate_limit else None
        self.counts_leases = bool(options.global_concurrency or self.keys)
        self.needs_lock = bool(self.counts_leases or self._bucket)
        """Whether any of the limits spans workers."""
        self.has_limits = self.needs_lock or options.local_concurrency is not None
        self._requested_at = math.inf
        self._refilled_at = 0.0
        self._lock_failures = 0
        self._locked_jobs: set[UUID] = set()

    @property
    def due_at(self) -> float:
        """When to claim next; infinite if there is no reason to."""
        return max(self._requested_at, self._refilled_at)

    def request_claim(self, at: float = 0.0) -> None:
        """Claim no later than *at*, or as soon afterwards as the rate limit allows."""
        self._requested_at = min(self._requested_at, at)

    def mark_changed(self) -> None:
        """Claim as soon as possible, and look at every key again."""
        if self.keys is not None:
            self.keys.mark_changed()
        self.request_claim()

    def clear_request(self) -> None:
        """Note that the requested claim is about to start."""
        self._requested_at = math.inf

    def claim(self, connection: Connection, want: int, skip: set[UUID], write: Callable[[list[UUID]], Rows]) -> Rows:
        """Claim as many jobs as the limits allow, and return the rows from *write*.

        Args:
            connection: A connection in a new READ COMMITTED transaction.
            want: The number of free slots.
            skip: Jobs not to claim.
            write: Claims the given jobs, and returns (id, claimed_at) of those that it got.
        """
        self.clear_request()  # this claim also sees the outcomes that were written since it was planned
        started_at = time.monotonic()
        lock = connection.execute(LOCK_TOPIC, {"topic_name": self.name}).one()
        if lock.spent_until is None:
            self._lock_failures += 1
            self.request_claim(time.monotonic() + MIN_LOCK_RETRY_DELAY * random.uniform(0, self._lock_failures))  # noqa: S311
            return []
        self._lock_failures = 0
        if (bucket := self._bucket) is None:
            return self.claim_jobs(connection, want, skip, write)

        spent_until = lock.spent_until
        want = min(want, bucket.tokens(spent_until, lock.now))
        if claimed := self.claim_jobs(connection, want, skip, write) if want else []:
            spent_until = bucket.spend(spent_until, _charged_at(claimed, lock.now), len(claimed))
            connection.execute(SPEND_TOKENS, {"topic_name": self.name, "until": spent_until})
        if not bucket.tokens(spent_until, lock.now):
            self._refilled_at = started_at + bucket.refilled_at(spent_until) - lock.now
            self.request_claim()
        return claimed

    def claim_jobs(self, connection: Connection, want: int, skip: set[UUID], write: Callable[..., Rows]) -> Rows:
        """Like `claim`, but without the lock and the rate limit of the whole topic."""
        parameters = {
            "topic_name": self.name,
            "want": want,
            "global_limit": self.options.global_concurrency,
            "key_limit": 1 if self.options.fifo else self.options.key_concurrency,
            "skip": [*skip, *self._locked_jobs],
        }
        if self.keys is None:
            ids = list(connection.scalars(NEXT_JOBS, parameters))
        else:
            ids = self.keys.select(connection, parameters)
        claimed = write(ids) if ids else []
        if self.keys is not None:
            self.keys.spend_tokens(connection, claimed)
            self.request_claim(self.keys.continue_at)
        if missed := set(ids).difference(row.id for row in claimed):
            self.request_claim(time.monotonic() + CONTINUE_DELAY)
        elif self._locked_jobs:  # no checksum changes if the transaction that has locked them is rolled back
            self.request_claim(time.monotonic() + CHECK_INTERVAL)
        self._locked_jobs = self._locked_jobs | missed if missed else set()
        return claimed


def _charged_at(claimed: Rows, checked_at: float) -> float:
    return max(checked_at, float(claimed[0].claimed_at.timestamp()) - MAX_CHARGE_LAG)


class TokenBucket:
    """A token bucket whose whole state is one timestamp, as in the generic cell rate algorithm.

    The tokens that accrued before ``spent_until`` are used up. Times are seconds on the database's clock.
    """

    def __init__(self, rate_limit: str, burst: int | None) -> None:
        self._rate = parse_rate(rate_limit)
        self.burst = burst or max(1.0, self._rate * DEFAULT_BURST_TIME)
        self.interval = 1 / self._rate
        """The seconds between two tokens."""

    def tokens(self, spent_until: float, now: float) -> int:
        """Return how many claims are allowed."""
        return max(0, int(min(self.burst, (now - spent_until) * self._rate)))

    def spend(self, spent_until: float, now: float, count: int) -> float:
        """Return the new ``spent_until`` after *count* claims."""
        return max(spent_until, now - self.burst / self._rate) + count / self._rate

    def refilled_at(self, spent_until: float) -> float:
        """Return when to claim again: at a high rate not for each token, but well before the bucket overflows."""
        return spent_until + max(1.0, min(self.burst, self._rate * DEFAULT_BURST_TIME) / 2) / self._rate


class KeyRotation:
    """Selects jobs so that the keys of each priority take turns: a selection starts after the key served last.

    It skips the keys that are held, or have no token of *rate_limit*. For both, ``brooq_key`` says when a key is free.
    """

    def __init__(self, topic: str, *, fifo: bool, rate_limit: str | None = None) -> None:
        self._topic = topic
        self.bucket = TokenBucket(rate_limit, None) if rate_limit else None
        self.gaps = KeyGaps(topic)
        self._keyed_groups = limits_sql.keyed_groups(fifo=fifo)
        self._unkeyed_groups = limits_sql.unkeyed_groups(fifo=fifo)
        self._find_unkeyed = limits_sql.find_unkeyed(fifo=fifo)
        self._unkeyed: list[UUID] = []
        # A random start keeps workers that restart often from favoring the same keys.
        self.cursors = dict.fromkeys(reversed(PRIORITIES), random.randint(MIN_KEY, MAX_KEY))  # noqa: S311
        self.max_keys = 1_000
        """How many keys a selection visits in a row. It bounds the time for which the topic is locked."""
        self.next_search_at = 0.0
        """When `search_unkeyed` may run its query again."""
        self.continue_at = math.inf
        """When to select again, because the latest selection may have overlooked jobs, or a key becomes free."""
        self._has_changed = True  # whether a key may have become free since the latest selection
        self._selected: dict[UUID, Any] = {}  # the group of each job in the latest selection
        self._selected_at, self._next_free_at = 0.0, math.inf  # on the database's clock
        self._clock_offset = 0.0  # converts such a time to a monotonic one
        self._unvisited: dict[int, int] = {}  # by priority, the length of the range not searched since the last change

    def mark_changed(self) -> None:
        """Look at every key again."""
        self._has_changed = self.gaps.is_outdated = True

    def search_gaps(self, execute: Callable[..., Rows]) -> None:
        """Find the ranges of keys that selections can jump over, if many keys are blocked and it is time to."""
        if self.gaps.search(execute, self._interval):
            self._has_changed = True

    def search_unkeyed(self, execute: Callable[..., Rows]) -> None:
        """Look up the next jobs without a key, if it is time to. This can be slow, so it precedes the lock.

        An outdated list can delay jobs, but not break their order: those that it lacks were enqueued later.
        """
        started_at = time.monotonic()
        self.continue_at = self.next_search_at if started_at < self.next_search_at else math.inf
        if started_at >= self.next_search_at:
            [(self._unkeyed, seconds)] = execute(self._find_unkeyed, topic_name=self._topic, want=MAX_UNKEYED_JOBS)
            self.next_search_at = started_at + seconds / UNKEYED_SEARCH_SHARE

    def select(self, connection: Connection, parameters: dict[str, Any]) -> list[UUID]:
        """Return the jobs to claim, and move the cursors past their keys."""
        has_changed, self._has_changed = self._has_changed, False
        origins = dict(self.cursors)
        parameters = parameters | self.search_parameters(parameters["want"])
        started_at = time.monotonic()
        rows = connection.execute(self._keyed_groups, parameters).all()
        groups, summary = [row for row in rows if row.key is not None], rows[0]
        if summary.now >= self._next_free_at:
            has_changed = self.gaps.is_outdated = True
        if has_changed:
            self._unvisited = dict.fromkeys(self.cursors, KEY_COUNT)
        self._selected_at, self._clock_offset = summary.now, started_at - summary.now
        self._next_free_at = math.inf
        if summary.next_free_at is not None:
            self._continue_when_free(summary.next_free_at)
        if self._unkeyed:
            groups += connection.execute(self._unkeyed_groups, parameters | {"ids": self._unkeyed})
        jobs, stops = self._rank(groups)
        self.gaps.record_selection(is_crowded=summary.is_crowded, is_full=len(jobs) >= parameters["want"])
        self.continue_at = min(self.continue_at, self.gaps.search_at)
        if not (groups and (slots := groups[0].topic_slots)):
            return []
        selected, postponed = jobs[:slots], jobs[slots:]
        self._selected = dict(selected)
        self.cursors.update((group.priority, group.key) for _, group in selected)
        # Where the search gave up and all that it found was selected, continue after the last key that it visited.
        for priority in stops.keys() - {group.priority for _, group in postponed}:
            self.cursors[priority] = stops[priority]
            self._unvisited[priority] -= (stops[priority] - origins[priority]) % KEY_COUNT or KEY_COUNT
            if self._unvisited[priority] > 0:
                self.continue_at = min(self.continue_at, time.monotonic() + CONTINUE_DELAY)
        return list(self._selected)

    def spend_tokens(self, connection: Connection, claimed: Rows) -> None:
        """Charge the keys for those jobs of the latest selection that were *claimed*."""
        if (bucket := self.bucket) is None or not claimed:
            return
        charged_at = _charged_at(claimed, self._selected_at)
        groups = [self._selected[row.id] for row in claimed]
        spent_until = {group.key: _spent_until(group, bucket) for group in groups}
        counts = Counter(group.key for group in groups)
        free_at = [bucket.spend(spent_until[key], charged_at, count) + bucket.interval for key, count in counts.items()]
        parameters = {"topic_name": self._topic, "key_hash": list(counts), "key_free_at": free_at}
        connection.execute(SPEND_KEY_TOKENS, parameters)
        if exhausted := [each for each in free_at if each > self._selected_at]:
            self._continue_when_free(min(exhausted))

    def search_parameters(self, want: int) -> dict[str, Any]:
        """Return the parameters for searching each priority from its cursor to the end, and then from the start."""
        ranges: list[tuple[int, int, int]] = []
        for priority, cursor in self.cursors.items():
            ranges += (priority, cursor, MAX_KEY), (priority, MIN_KEY, cursor)
        arrays = dict(zip(("range_priority", "range_after", "range_until"), zip(*ranges, strict=True), strict=True))
        return {
            **arrays,
            **self.gaps.parameters(),
            "max_keys": self.max_keys,
            "max_groups": want + len(ranges),  # each may end without a job
            "key_burst": min(int(self.bucket.burst), want) if self.bucket else None,
            "key_interval": self._interval,
        }

    @property
    def _interval(self) -> float | None:
        return self.bucket.interval if self.bucket else None

    def _continue_when_free(self, free_at: float) -> None:
        self._next_free_at = min(self._next_free_at, free_at)
        if self.bucket is not None:
            free_at = self.bucket.refilled_at(free_at - self.bucket.interval)
        self.continue_at = min(self.continue_at, free_at + self._clock_offset)

    def _key_slots(self, group: Any) -> int:
        slots: int = group.key_slots
        if self.bucket is None:
            return slots
        # The statement has checked the first token, which rounding could hide here.
        return min(slots, max(1, self.bucket.tokens(_spent_until(group, self.bucket), self._selected_at)))

    def _rank(self, groups: Rows) -> tuple[list[tuple[UUID, Any]], dict[int, int]]:
        """Return (id, group) of the jobs in the order to serve them, and by priority where the search gave up.

        Within a priority, every key's first job comes before any second one.
        """
        ranked = []
        stops: dict[int, int] = {}
        taken: Counter[int] = Counter()
        for group in sorted(groups, key=lambda row: (-row.priority, row.key <= self.cursors[row.priority], row.key)):
            if group.priority in stops:  # the keys that were not searched have their turn first
                continue
            for job_id in group.ids[: max(0, self._key_slots(group) - taken[group.key])]:
                taken[group.key] += 1
                ranked.append(((-group.priority, taken[group.key]), job_id, group))
            if group.is_last:
                stops[group.priority] = group.key
        return [(job_id, group) for _, job_id, group in sorted(ranked, key=lambda job: job[0])], stops


def _spent_until(group: Any, bucket: TokenBucket) -> float:
    """Return the state of a key's bucket. It starts with a single token when a hold ends."""
    return 0.0 if group.free_at is None else float(group.free_at) - bucket.interval
