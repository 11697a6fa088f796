"""Claim planning: when to search, when to claim, and how many jobs of which topics.

A *search* finds the topics and priorities that have ready jobs, the *backlogs*. Claims then read only these, until they
are empty, so a topic costs nothing while it has no ready job. What the worker does next depends on its `_State`.

A topic with limits is claimed on its own. Its backlogs take part while `LimitedTopics` says that it is worth a claim.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Iterable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import PRIORITIES
from sqlalchemy_brooq.worker.claiming.limits import LimitedTopics
from sqlalchemy_brooq.worker.claiming.prefetch import LocalJob, Prefetch
from sqlalchemy_brooq.worker.claiming.roundrobin import RoundRobin, limited_request
from sqlalchemy_brooq.worker.claiming.search import FOLLOW_UP_DELAY, Search, SearchSchedule
from sqlalchemy_brooq.worker.claiming.timing import earliest, is_due
from sqlalchemy_brooq.worker.store import MAX_CHUNK_SIZE, Backlog, ClaimRequest, JobStore, SearchResult, to_cursor

STOP_TIMEOUT: Final = 1.0
"""Seconds that `ClaimPlanner.stop` waits for a claim in progress."""
MAX_LIMITED_CHUNK_SIZE: Final = 100
"""The maximum number of jobs in a claim for a limited topic. Other workers wait for the topic's lock meanwhile."""


class Capacity(NamedTuple):
    """What a worker can accept at the moment."""

    slots: int
    running: Collection[LocalJob]
    waiting: Collection[LocalJob]
    """The prefetched jobs."""
    quota: int
    """How many more jobs the worker accepts in total; 0 if it is stopping."""
    unavailable: Collection[str]
    """The topics whose jobs cannot start."""

    def room(self, prefetch: int = 0) -> int:
        """Return how many jobs can be claimed, if *prefetch* jobs may wait for a slot."""
        return max(0, min(self.slots + prefetch - len(self.running) - len(self.waiting), self.quota))

    def room_for(self, topic: str, limited: LimitedTopics) -> int:
        """Return how many jobs of *topic* its ``local_concurrency`` allows, whether or not slots are free."""
        if topic in self.unavailable:
            return 0
        if (limits := limited.get(topic)) is None or limits.options.local_concurrency is None:
            return self.slots
        return limits.options.local_concurrency - sum(
            job.claim.topic == topic for job in (*self.running, *self.waiting)
        )


class _State(Enum):
    IDLE = auto()
    """No backlog is known. The worker searches after a notification or a poll interval."""
    NOTIFIED = auto()
    """Like `IDLE`, but a notification has named one topic. The worker claims one of its jobs before it searches."""
    FULL = auto()
    """There is a backlog, but no room. The worker waits for a job to finish."""
    READY = auto()
    """There is a backlog, and room. The worker claims, after a new search if the previous one is outdated."""


class _Plan(NamedTuple):
    """The worker's state, and its next claim."""

    state: _State
    want: int = 0
    candidates: Sequence[Backlog] = ()
    """The backlogs that could be served, in order. If the first has limits, the claim is for its topic alone."""
    backlogs: Sequence[Backlog] = ()
    """The candidates that the claim takes jobs from, if it is for topics without limits."""
    equal_shares: bool = False


class ClaimPlanner:
    """Decides what the dispatcher searches for and claims. Times are monotonic seconds.

    In each iteration, the dispatcher calls `search`, `check_limited`, `take`, `done` and `next_delay`.

    Args:
        topics: The topics that the worker serves.
        limited: The topics with limits, and when to claim them.
        prefetch: Decides how many jobs may wait for a slot.
        poll_interval: Seconds between searches while idle.
        follows_crash: Begin with a random topic. In a crash loop, only the oldest backlog would ever get its turn.
    """

    def __init__(
        self,
        topics: Collection[str],
        limited: LimitedTopics,
        prefetch: Prefetch,
        poll_interval: float,
        *,
        follows_crash: bool = False,
    ) -> None:
        self.poll_interval = poll_interval
        self._topics = frozenset(topics)
        self._limited = limited
        self._prefetch = prefetch
        self._searches = SearchSchedule(poll_interval)
        self._round_robin = RoundRobin()
        self._must_shuffle = follows_crash
        self._condition = threading.Condition()
        self._is_stopped = not topics
        self.claim_in_progress = False
        self._slots_to_fill = 0  # the free slots that the latest claim was meant for
        self._unfilled_slots = 0  # how many of these slots the claim has left empty
        self._next_in_line: set[Backlog] = set()  # the backlogs to which these slots are offered

    # The dispatcher's iteration

    def search(self, store: JobStore, capacity: Capacity, now: float) -> Collection[str]:
        """Search for ready jobs, if it is time to.

        Returns:
            The topics whose prefetched jobs must not start, because they are now paused, held or limited.
        """
        with self._condition:
            if self._is_stopped:
                return ()
            is_search_due = is_due(self._search_at(self._plan(capacity, now)), now)
            search = self._searches.begin(now) if is_search_due else None
        return () if search is None else self._run_search(store, search)

    def check_limited(self, store: JobStore) -> None:
        """Find out which of the limited topics with ready jobs are worth a claim, if it is time to."""
        if not self._is_stopped:
            self._limited.check(store.topic_statuses)

    def take(self, capacity: Capacity, now: float) -> ClaimRequest | None:
        """Return what to claim now, if anything. A request must be followed by a call of `done`."""
        with self._condition:
            if self._is_stopped:
                return None
            plan = self._plan(capacity, now)
            if plan.candidates and plan.candidates[0].topic in self._limited:
                self._prefetch.end_streak()
            if plan.state is _State.READY:
                request = self._request(plan)
                served = {branch.backlog for branch in request.branches} if request.limited else ()
                self._next_in_line = set(plan.candidates).difference(served)
                self._slots_to_fill = min(capacity.room(), plan.want)
            elif plan.state is _State.NOTIFIED:
                (notified,) = self._searches.consume_notifications()
                request = RoundRobin([notified]).request(1)._replace(without_search=True)
            else:
                request = None
            self.claim_in_progress = request is not None
            return request

    def done(self, request: ClaimRequest, claims: Sequence[Claim] | None) -> None:
        """Note that a claim has ended, and learn from its result.

        Args:
            request: The request returned by `take`.
            claims: The claimed jobs, already submitted to the executor; ``None`` if the statement failed.
        """
        with self._condition:
            self.claim_in_progress = False
            self._condition.notify_all()
            if request.limited is not None:
                self._limited.end_claim(request.limited.name, again=claims is None or len(claims) >= request.want)
            if request.without_search:
                if claims is None or claims:
                    self._searches.search_soon(time.monotonic())
                else:
                    self._searches.count_miss(time.monotonic())
            elif claims is not None:
                self._round_robin.record(request, claims)
                keeps_turn = request.limited is not None and request.limited.awaits_lock
                self._unfilled_slots = 0 if keeps_turn else max(0, self._slots_to_fill - len(claims))
            if claims:
                self._searches.reset_misses()

    def next_delay(self, capacity: Capacity, now: float) -> float:
        """Return the seconds until there is something to do, unless a job finishes earlier."""
        with self._condition:
            if self._is_stopped:
                return self.poll_interval
            plan = self._plan(capacity, now)
            if plan.state in (_State.READY, _State.NOTIFIED):
                return 0.0
            limited_at = self._limited.next_due_at(now) if capacity.room() else None
            due_at = earliest(self._search_at(plan), self._limited.check_at, limited_at)
        return self.poll_interval if due_at is None else max(0.0, min(due_at - now, self.poll_interval))

    # Events

    def notify(self, topics: Collection[str] | None = None) -> None:
        """Note that jobs of *topics*, or of any, were enqueued."""
        served = self._topics.intersection(topics or ())
        if served or topics is None:
            now = time.monotonic()
            with self._condition:
                self._searches.notify(served, now)
                self._limited.notify(served, now + FOLLOW_UP_DELAY)

    def search_now(self) -> None:
        """Make the next poll due now, even during a cooldown. A full worker still waits for room."""
        with self._condition:
            self._searches.search_now()
            self._limited.notify(self._topics, time.monotonic())

    def rewind(self, claims: Iterable[Claim]) -> None:
        """Let the next claim find jobs that are being released, by moving the cursors back to them."""
        with self._condition:
            for claim in claims:
                cursor = to_cursor(claim.available_at, claim.id)
                self._round_robin.update({Backlog(claim.priority, claim.topic): cursor}, complete=False)

    def note_jobs_ending(self, topics: Iterable[str]) -> None:
        """Note that outcomes of *topics* are about to be written, so that a limited topic can refill the slots.

        Its next claim is then due in the same iteration, before other topics take these slots.
        """
        self._limited.note_jobs_ended(topics)

    def stop(self) -> None:
        """Stop claiming and wait briefly for a claim in progress."""
        with self._condition:
            self._is_stopped = True
            self._condition.wait_for(lambda: not self.claim_in_progress, STOP_TIMEOUT)

    # The rules

    def _plan(self, capacity: Capacity, now: float) -> _Plan:
        claimable = self._limited.claimable(self._round_robin.backlogs(capacity.unavailable), now)
        candidates = [each for each in claimable if capacity.room_for(each.topic, self._limited) > 0]
        if not candidates:
            return _Plan(_State.NOTIFIED if self._can_claim_before_search(capacity) else _State.IDLE)
        # Offer the slots that the latest claim left empty to the other backlogs first. Otherwise a limited topic with
        # very short jobs, which is always due for another claim, would starve them.
        if self._is_refill(candidates):
            top_priority = candidates[0].priority
            candidates = [each for each in candidates if each in self._next_in_line]
            # Within a priority, topics without limits come first. They would otherwise wait for one claim per limited
            # topic, each of which may start only a single job.
            candidates.sort(key=lambda each: (-each.priority, each.topic in self._limited))
            if candidates[0].priority < top_priority:
                capacity = capacity._replace(quota=min(capacity.quota, self._unfilled_slots))
        limited = next((each for each in candidates if each.topic in self._limited), None)
        if limited == candidates[0]:  # prefetch nothing, or the limited topic might never get a slot
            want = min(capacity.room(), capacity.room_for(limited.topic, self._limited), MAX_LIMITED_CHUNK_SIZE)
            return _Plan(_State.READY if want else _State.FULL, want, candidates)
        min_priority = PRIORITIES[0] if limited is None else limited.priority
        ordinary = [each for each in candidates if each.priority >= min_priority and each.topic not in self._limited]
        backlogs, prefetch = self._prefetch.plan(ordinary, capacity.running, now)
        want = min(capacity.room(prefetch), MAX_CHUNK_SIZE)
        if not want:
            return _Plan(_State.FULL)
        return _Plan(_State.READY, want, candidates, backlogs, prefetch > 0 and self._prefetch.equal_shares)

    def _is_refill(self, candidates: Collection[Backlog]) -> bool:
        """Return whether the latest claim has left slots free, and one of *candidates* has yet to be offered them."""
        return self._unfilled_slots > 0 and not self._next_in_line.isdisjoint(candidates)

    def _can_claim_before_search(self, capacity: Capacity) -> bool:
        topic = self._searches.single_topic
        if topic is None or topic in self._limited or topic in capacity.unavailable:
            return False
        # Another topic may have a more urgent job, which only a search can find. A slot must remain for it.
        return capacity.room() > 1

    def _search_at(self, plan: _Plan) -> float | None:
        searches = self._searches
        if plan.state is _State.NOTIFIED:
            return None
        if plan.state is _State.IDLE:
            return earliest(searches.due_while_idle, searches.due_for_overrides if self._limited.has_work() else None)
        # Slots that a claim has left free go to the other backlogs first. If each search found another urgent job, or
        # the same locked one, the lower priorities would never be reached.
        if plan.state is _State.READY and not self._is_refill(plan.candidates):
            return searches.due_before_claim
        return searches.due_for_overrides

    def _request(self, plan: _Plan) -> ClaimRequest:
        topic = self._limited.get(plan.candidates[0].topic)
        if topic is None:
            return self._round_robin.request(plan.want, plan.backlogs, equal_shares=plan.equal_shares)
        topic.min_priority = next(
            (each.priority for each in plan.candidates if each.topic != topic.name), PRIORITIES[0]
        )
        topic.clear_request()
        return limited_request(topic, plan.want)

    def _run_search(self, store: JobStore, search: Search) -> Collection[str]:
        try:
            result = store.search(self._topics, search.since)
        except BaseException:
            with self._condition:
                self._searches.fail(search, time.monotonic())
            raise
        with self._condition:
            newly_limited = self._apply_overrides(result)
            self._record_search(search, result, time.monotonic())
        return {*result.paused, *newly_limited}

    def _apply_overrides(self, result: SearchResult) -> list[str]:
        """Apply the changed overrides to the round robin. Return the changed topics that now have limits."""
        changed = self._limited.apply_overrides(result.overrides)
        for topic in changed:
            self._round_robin.add(topic)  # a partial search does not find its old jobs
        return [topic for topic in changed if topic in self._limited]

    def _record_search(self, search: Search, result: SearchResult, now: float) -> None:
        self._searches.finish(search, result, now)
        self._unfilled_slots = 0
        if not self._round_robin.backlogs(self._limited):
            self._prefetch.end_streak()  # the new jobs may be slow ones that another worker has released
        is_full_search = search.since is None
        limited = {backlog.topic for backlog in result.backlogs if backlog.topic in self._limited}
        self._limited.update(limited, complete=is_full_search)
        self._round_robin.update(result.backlogs, complete=is_full_search)
        if self._must_shuffle:
            self._must_shuffle = False
            self._round_robin.shuffle()
        # Count no miss for a limited or paused topic, because no other worker has taken its job.
        if search.notified and limited.union(result.paused).isdisjoint(search.notified):
            self._searches.count_miss(now)
