"""Claim planning: when to claim, how many jobs, and from which topics.

A search finds the topics and priorities that have ready jobs. Claims then read only these, until they are empty, so a
topic costs nothing while it has no ready job. The search also reads the overrides of limits, so a worker learns of one
no later than of the jobs that were enqueued after it.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.worker.claiming.limits import LimitedTopic, LimitedTopics, Overrides, repeat_at
from sqlalchemy_brooq.worker.claiming.roundrobin import Backlog, ClaimRequest, RoundRobin, limited_request, to_cursor
from sqlalchemy_brooq.worker.claiming.search import FAST_POLL_WINDOW, Search, SearchSchedule
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.store import MAX_BATCH_SIZE, JobStore, SearchResult, min_batch_size

FAST_POLL_INTERVAL: Final = 0.005
"""Seconds between claims while there is a backlog but few slots are free."""
STOP_TIMEOUT: Final = 1.0
"""Seconds that `ClaimPlanner.stop` waits for a claim in progress."""
MAX_LIMITED_BATCH_SIZE: Final = 100
"""The maximum number of jobs in a claim for a limited topic, which keeps other workers waiting."""
MAX_LIMITED_SHARE: Final = 0.2
"""The share of time that claims for limited topics may take while other topics are busy."""


class _Plan(NamedTuple):
    """The next claim for the topics without limits."""

    due_at: float
    want: int = 0
    backlogs: Sequence[Backlog] = ()
    equal_shares: bool = False


class ClaimPlanner:
    """Decides what the dispatcher searches for and claims. Times are monotonic seconds.

    A topic with limits is claimed separately. Such claims alternate with those for all other topics, so that neither
    kind can starve.

    Args:
        topics: The topics that the worker serves.
        limited: Knows which of them have limits.
        executor: Tells how many jobs the worker can accept.
        poll_interval: Seconds between searches while idle.
        unavailable: Returns the topics whose jobs the executor cannot start at the moment.
    """

    def __init__(
        self,
        topics: Collection[str],
        limited: LimitedTopics,
        executor: Executor,
        poll_interval: float,
        unavailable: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self.poll_interval = poll_interval
        self._topics = frozenset(topics)
        self._limited = limited
        self._executor = executor
        self._unavailable = unavailable
        self._searches = SearchSchedule(poll_interval)
        self._round_robin = RoundRobin()
        self._condition = threading.Condition()
        self._claiming = bool(topics)
        self._claim_in_progress = False
        self._claimed_at = -math.inf
        self._follows_notification = False
        self._last_claim_limited = False
        self._limited_allowed_at = 0.0
        self.is_draining = False
        """Whether the latest claim found jobs, and has probably left more."""

    def poll(self, store: JobStore, now: float) -> None:
        """Search for ready jobs, and check the limited topics that have some, if it is time to."""
        with self._condition:
            if not self._claiming:
                return
            search = self._searches.begin(now) if now >= self._search_due_at(now) else None
        if search is not None:
            self._search(store, search)
        self._limited.check(store.topic_statuses)

    def take(self, now: float) -> ClaimRequest | None:
        """Return what to claim now, if anything. A request must be followed by a call of `done`."""
        with self._condition:
            if not self._claiming:
                return None
            plan = self._plan(now)
            topic = self._next_limited(plan)
            if topic is not None and topic.due_at <= now:  # it needs a free slot, so it waits for every prefetched job
                self._executor.prefetch.end_streak()
            if topic is not None and self._limited_due_at(topic, plan, now) <= now:
                # Its jobs must start at once. If others were claimed meanwhile, no slot might ever be free.
                request = self._request_limited(topic)
            elif plan.due_at <= now:
                request = self._round_robin.request(plan.want, plan.backlogs, equal_shares=plan.equal_shares)
                self._claimed_at = now
            else:
                request = None
            if request is not None:
                self._claim_in_progress = True
                self._last_claim_limited = request.limited is not None
            return request

    def done(self, request: ClaimRequest, claims: Sequence[Claim] | None, started: float, finished: float) -> None:
        """Note that a claim has ended, and learn from its result.

        Args:
            request: The request returned by `take`.
            claims: The claimed jobs, already submitted to the executor; ``None`` if the statement failed.
            started: When the statement was sent.
            finished: When its result had been processed.
        """
        with self._condition:
            self._claim_in_progress = False
            self._condition.notify_all()
            if request.limited is not None:
                self._limited.end_claim(request.limited, again=claims is None or len(claims) >= request.want)
                self._limited_allowed_at = repeat_at(started, finished, MAX_LIMITED_SHARE)
                if claims:
                    self._searches.forget_misses()
            elif claims is not None:
                self._round_robin.record(request, claims)
                self.is_draining = bool(claims and self._round_robin.backlogs())
                if len(claims) < request.want:
                    self._searches.postpone(finished)
                if claims:
                    self._searches.record_claim(finished)
                elif self._follows_notification:
                    self._searches.record_miss(finished)
                self._follows_notification = False

    def next_delay(self, now: float) -> float:
        """Return the seconds until `poll` or `take` has something to do, unless a slot becomes free earlier."""
        with self._condition:
            if not self._claiming:
                return self.poll_interval
            plan = self._plan(now)
            claim_at = plan.due_at
            if (topic := self._next_limited(plan)) is not None:
                limited_at = self._limited_due_at(topic, plan, now)
                if self._executor.free() > 0:
                    claim_at = min(claim_at, limited_at)
                elif limited_at <= now:
                    claim_at = math.inf
            search_at = math.inf if plan.backlogs else self._searches.due_at(has_backlog=False)
            due_at = min(claim_at, search_at, self._overrides_due_at(plan, now), self._limited.check_due_at)
        return max(0.0, min(due_at - now, self.poll_interval))

    def hint(self, topics: Collection[str] | None = None) -> None:
        """Note that jobs of *topics*, or of any, were enqueued."""
        served = self._topics.intersection(topics or ())
        if served or topics is None:
            now = time.monotonic()
            with self._condition:
                self._searches.notify(served, now)
                self._limited.notify(served, now + FAST_POLL_WINDOW)

    def rewind(self, claims: Iterable[Claim]) -> None:
        """Let the next claim find jobs that are being returned, so that they keep their place in the order."""
        with self._condition:
            for claim in claims:
                if claim.topic not in self._limited:
                    cursor = to_cursor(claim.available_at, claim.id)
                    self._round_robin.update({Backlog(claim.priority, claim.topic): cursor}, complete=False)

    def search_now(self) -> None:
        """Make the next search due immediately."""
        with self._condition:
            self._searches.search_now()
            self._limited.notify(self._topics, time.monotonic())

    def stop(self) -> None:
        """Stop claiming and wait briefly for a claim in progress."""
        with self._condition:
            self._claiming = False
            self._condition.wait_for(self.is_idle, STOP_TIMEOUT)

    def is_idle(self) -> bool:
        """Return whether no claim is in progress."""
        return not self._claim_in_progress

    def _search_due_at(self, now: float) -> float:
        plan = self._plan(now)
        due_at = self._searches.due_at(has_backlog=bool(plan.backlogs))
        if plan.backlogs:
            due_at = max(due_at, plan.due_at)
        return min(due_at, self._overrides_due_at(plan, now))

    def _overrides_due_at(self, plan: _Plan, now: float) -> float:
        has_work = plan.backlogs or self._limited.has_work(now)
        return self._searches.overrides_due_at if has_work else math.inf

    def _search(self, store: JobStore, search: Search) -> None:
        try:
            result = store.search(self._topics, search.since)
        except BaseException:
            with self._condition:
                self._searches.fail(search, time.monotonic())
            raise
        with self._condition:
            self._record_search(search, result, time.monotonic())

    def _record_search(self, search: Search, result: SearchResult, now: float) -> None:
        self._searches.finish(search, result, now)
        if not self._round_robin.backlogs():  # new jobs may be the slow ones that another worker has returned
            self._executor.prefetch.end_streak()
        if result.paused:
            self._executor.return_waiting(result.paused)
        self._follow(result.overrides)
        topics = {backlog.topic for backlog in result.backlogs}
        complete = search.since is None
        self._limited.update(topics, complete=complete)
        unlimited = {each: cursor for each, cursor in result.backlogs.items() if each.topic not in self._limited}
        self._round_robin.update(unlimited, complete=complete)
        self._follows_notification = any(backlog.topic in search.notified for backlog in unlimited)
        # A job that is held back by a limit or a pause is no sign that other workers are quicker.
        if search.notified and topics.union(result.paused).isdisjoint(search.notified):
            self._searches.record_miss(now)

    def _follow(self, overrides: Overrides) -> None:
        """Move the topics whose override has changed out of the round robin, or back into it."""
        for topic in self._limited.follow(overrides):
            if topic in self._limited:
                self._round_robin.remove(topic)
                self._executor.return_waiting([topic])  # its prefetched jobs were claimed without the limits
            else:
                self._round_robin.add(topic)  # a partial search does not find its old jobs

    def _plan(self, now: float) -> _Plan:
        available = self._round_robin.backlogs(self._unavailable())
        if not available:
            return _Plan(math.inf)
        backlogs, prefetch = self._executor.prefetch.plan(available, self._executor.running(), now)
        want = min(self._executor.free(prefetch), MAX_BATCH_SIZE)
        equal_shares = prefetch > 0 and self._executor.prefetch.equal_shares
        if want >= min_batch_size(self._executor.slots + prefetch):
            return _Plan(-math.inf, want, backlogs, equal_shares)
        if want > 0 and self._executor.free(self._executor.prefetch.count) > 0:
            return _Plan(self._claimed_at + FAST_POLL_INTERVAL, want, backlogs, equal_shares)
        return _Plan(math.inf, 0, backlogs)  # every slot has work, so wait for a larger batch

    def _next_limited(self, plan: _Plan) -> LimitedTopic | None:
        """Return the limited topic to claim next, unless it is the turn of the other topics."""
        if plan.backlogs and self._last_claim_limited:
            return None
        return next((topic for topic in self._limited.requested() if self._local_slots(topic) > 0), None)

    def _limited_due_at(self, topic: LimitedTopic, plan: _Plan, now: float) -> float:
        if plan.backlogs or self._searches.is_finding_jobs(now):
            return max(topic.due_at, self._limited_allowed_at)
        return topic.due_at

    def _request_limited(self, topic: LimitedTopic) -> ClaimRequest | None:
        want = min(self._executor.free(), self._local_slots(topic))
        if want <= 0:
            return None
        topic.clear_request()
        return limited_request(topic, want)

    def _local_slots(self, topic: LimitedTopic) -> int:
        if topic.name in self._unavailable():
            return 0
        limit = topic.options.local_concurrency
        if limit is None:
            return MAX_LIMITED_BATCH_SIZE
        return min(limit - self._executor.count(topic.name), MAX_LIMITED_BATCH_SIZE)
