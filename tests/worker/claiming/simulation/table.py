"""The job table in memory, with the part of `JobStore` that the dispatcher uses."""

from __future__ import annotations

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any, Final, cast
from uuid import UUID

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.models.outcomes import SUCCESS
from sqlalchemy_brooq.states import PRIORITIES
from sqlalchemy_brooq.worker.store import (
    START,
    Backlog,
    ClaimableTopic,
    ClaimRequest,
    Cursor,
    DispatchResult,
    SearchResult,
    Settlement,
)
from tests.worker.claiming.simulation.clock import Clock
from tests.worker.claiming.simulation.properties import Properties
from tests.worker.claiming.simulation.workloads import ENDLESS, Workload

ENDLESS_STOCK: Final = 100
"""How many jobs of an endless backlog exist at a time. No claim asks for more."""


class JobTable:
    """Each statement sees and changes the jobs when it begins, and then takes its time.

    Args:
        workload: Says how long a statement takes.
        clock: The time of both the database and the worker.
        on_notify: Receives the topics of a notification.
    """

    lease = timedelta(days=1)

    def __init__(self, workload: Workload, clock: Clock, on_notify: Callable[[Collection[str]], None]) -> None:
        self._workload = workload
        self._clock = clock
        self._on_notify = on_notify
        self._limited = {task.topic for task in workload.tasks if task.limits or task.limit}
        self._ready: defaultdict[Backlog, list[Cursor]] = defaultdict(list)  # each list is sorted
        self._endless: set[Backlog] = set()
        self._leases: Counter[str] = Counter()
        self._spent_until: defaultdict[str, float] = defaultdict(float)
        self._ids = (UUID(int=number) for number in itertools.count(1))
        self._outage: float | None = None
        self.properties = Properties(workload, clock, self._ready)
        self.claims: list[Counter[str]] = []
        """How many jobs of each topic each claim has taken."""

    def enqueue(self, backlog: Backlog, jobs: int) -> None:
        if jobs == ENDLESS:
            self._endless.add(backlog)
            jobs = ENDLESS_STOCK
        now = self._now()
        self._ready[backlog] += ((now, next(self._ids)) for _ in range(jobs))
        self.properties.on_ready(backlog)
        self._on_notify([backlog.topic])

    def fail_next_statement(self, after: float) -> None:
        """Let the next search or claim hang for this many seconds, and then raise `ConnectionError`."""
        self._outage = after

    # The store

    def search(self, _topics: Collection[str], since: datetime | None, _limit_names: Collection[str]) -> SearchResult:
        self._check_connection()
        as_of, start = self._now(), START if since is None else (since, UUID(int=0))
        found = {backlog: jobs[0] for backlog in self._ready if (jobs := self._peek(backlog, 1, start))}
        self._clock.sleep(self._workload.statement_time)
        self.properties.on_found(backlog for backlog in found if backlog.topic not in self._limited)
        return SearchResult(found, (), as_of, self._workload.statement_time / 4, {})

    def topic_statuses(self, topics: Collection[ClaimableTopic]) -> list[SimpleNamespace]:
        with_jobs = {backlog.topic for backlog, jobs in self._ready.items() if jobs}
        statuses = [
            SimpleNamespace(
                topic=topic.name, running=sum(self._leases[each] for each in topic.limit_of or [topic.name])
            )
            for topic in topics
            if topic.name in with_jobs
        ]
        self._clock.sleep(self._workload.statement_time)
        return statuses

    def notify(self, topics: Collection[str]) -> None:
        self._clock.call_later(self._workload.statement_time, lambda: self._on_notify(topics))

    def settle_and_claim(self, settlements: Sequence[Settlement], request: ClaimRequest | None) -> DispatchResult:
        self._check_connection()
        for claim, outcome in settlements:
            self._leases[claim.topic] -= 1
            if outcome is not SUCCESS:
                backlog = Backlog(claim.priority, claim.topic)
                bisect.insort(self._ready[backlog], (claim.available_at, claim.id))
                self.properties.on_ended(claim)
                self.properties.on_ready(backlog)
        statements = 1
        claims: list[Claim] = []
        if request is not None:
            self.properties.check_waits()
            if request.limited and request.limited.needs_lock:
                statements = self._workload.locked_claim_statements
                claims += self._claim_limited(request.limited, request.want)
            else:
                for backlog, limit, cursor in request.branches:
                    claims += self._take(backlog, self._peek(backlog, min(limit, request.want - len(claims)), cursor))
            self.claims.append(Counter(claim.topic for claim in claims))
            self.properties.on_claimed(claims)
        self._clock.sleep(statements * self._workload.statement_time)
        return DispatchResult((), claims, {})

    def _check_connection(self) -> None:
        seconds, self._outage = self._outage, None
        if seconds is not None:
            self._clock.sleep(seconds)
            raise ConnectionError

    def _claim_limited(self, topic: ClaimableTopic, want: int) -> Sequence[Claim]:
        def write(ids: list[UUID]) -> Any:
            backlogs = [Backlog(priority, topic.name) for priority in reversed(PRIORITIES)]
            selected = {each: [job for job in self._peek(each, len(ids)) if job[1] in ids] for each in backlogs}
            return [claim for backlog, jobs in selected.items() for claim in self._take(backlog, jobs)]

        return cast(Sequence[Claim], topic.claim(cast(Any, self), want, set(), write))

    # The connection on which a limited topic is claimed

    def execute(self, _statement: object, parameters: Mapping[str, Any]) -> SimpleNamespace:
        """Lock a row of limits, or spend its tokens."""
        name = parameters["topic_name"]
        self._spent_until[name] = parameters.get("until", self._spent_until[name])
        row = SimpleNamespace(spent_until=self._spent_until[name], now=self._clock.now)
        return SimpleNamespace(one=lambda: row)

    def scalars(self, _statement: object, parameters: Mapping[str, Any]) -> list[UUID]:
        """Select the jobs that the concurrency limits allow to start."""
        topic = parameters["topic_name"]
        shared_leases = sum(self._leases[each] for each in (topic, *parameters["siblings"]))
        own_room = (parameters["global_limit"] or ENDLESS) - self._leases[topic]
        shared_room = (parameters["shared_limit"] or ENDLESS) - shared_leases
        count = max(0, min(parameters["want"], own_room, shared_room))
        priorities = [priority for priority in reversed(PRIORITIES) if priority >= parameters["min_priority"]]
        return [job_id for each in priorities for _, job_id in self._peek(Backlog(each, topic), count)][:count]

    # The rows

    def _now(self) -> datetime:
        return datetime.fromtimestamp(self._clock.now, UTC)

    def _peek(self, backlog: Backlog, count: int, start: Cursor = START) -> list[Cursor]:
        jobs = self._ready.get(backlog, [])
        first = bisect.bisect_left(jobs, start)
        return jobs[first : first + count]

    def _take(self, backlog: Backlog, jobs: Sequence[Cursor]) -> list[Claim]:
        (priority, topic), now = backlog, self._now()
        for job in jobs:
            ready = self._ready[backlog]
            if backlog in self._endless:
                ready.append((ready[-1][0], next(self._ids)))
            ready.remove(job)
        self._leases[topic] += len(jobs)
        return [Claim(job_id, topic, None, 1, 0, priority, at, at, now, "worker", now) for at, job_id in jobs]
