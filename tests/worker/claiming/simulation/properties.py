"""What any correct order must do, stated without regard to how the worker does it.

A backlog *waits* if the worker knows of a ready job in it, and its limits allow that job to start. The wait ends when
a job of the backlog is claimed. The members of a `Limit` count as one task.

Bounded passing
    While a backlog waits, at most `MAX_PASSES` claims of each rival pass it unfairly. That is any claim of a lower
    priority or of a sibling. Another task of the same priority is unfair if it holds at least as many slots, and has
    gained more slot time during the wait than the waiting task can owe.

No wait beside an empty slot
    A backlog that is due one of the empty slots, whatever it owes, gets it within `STATEMENTS_PER_BACKLOG`.

Safety
    Slots and limits are never exceeded. The spare slot is used only beside an overdue handler, and no task holds it
    together with all other slots.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.config.fields import parse_rate
from sqlalchemy_brooq.config.options import limits_in
from sqlalchemy_brooq.worker.store import Backlog
from tests.worker.claiming.simulation.clock import START, Clock
from tests.worker.claiming.simulation.workloads import ENDLESS, Task, Workload

NOTICE_TIME: Final = 1.1
"""Seconds within which the worker has to learn of a new backlog. While it is full, it searches only once a second."""
MAX_PASSES: Final = 30
"""Not 0, because each backlog that is given a slot needs its own claim, and slots become free in between."""
SLOT_TIME_TOLERANCE: Final = 0.5
"""Seconds. The worker also charges the time for which a slot is empty after a job, which is not counted here."""
MAX_OVERDUE_DEBT: Final = 3.0
"""Seconds for which a task with an overdue job may lose ties. By slot time alone, that job would excuse any wait."""
STATEMENTS_PER_BACKLOG: Final = 6
"""Each other backlog may have its turn first, with a search, a status check, its outcomes and its claim.

A topic with jobs of two priorities has two backlogs, which are claimed separately.
"""
REFILL_TIME: Final = 0.05
"""Seconds for which a worker lets the tokens of a high rate accrue, so that not every token costs a claim."""


class Violation(AssertionError):
    pass


class _Limit:
    """A set of limits, and how much of it is in use."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self.jobs = 0
        self._concurrency: int = options.get("global_concurrency") or options.get("local_concurrency") or ENDLESS
        self.has_rate = "rate_limit" in options
        self._rate = parse_rate(options["rate_limit"]) if self.has_rate else float(ENDLESS)
        self._burst = self._tokens = max(1.0, self._rate / 10)
        self._counted_at = START

    def room(self, now: float) -> int:
        """Return how many more jobs may start."""
        return min(self._concurrency - self.jobs, int(self._count_tokens(now) + 0.001))

    def add_job(self, now: float) -> None:
        self._tokens, self._counted_at = self._count_tokens(now) - 1, now
        self.jobs += 1

    def _count_tokens(self, now: float) -> float:
        return min(self._burst, self._tokens + self._rate * (now - self._counted_at))


@dataclass
class _Wait:
    since: float
    slot_time: defaultdict[tuple[int, str], float]
    """The slot time of each priority and task when the wait began."""
    passes: Counter[str] = field(default_factory=Counter)
    beside_empty_slot_since: float | None = None


class Properties:
    """Is told what happens to the jobs, and raises `Violation` as soon as a property does not hold."""

    def __init__(self, workload: Workload, clock: Clock, ready: Mapping[Backlog, Collection[object]]) -> None:
        self._workload = workload
        self._clock = clock
        self._ready = ready
        self._tasks = {task.topic: task for task in workload.tasks}
        self._owners = {task.topic: task.owner for task in workload.tasks}
        shared = {task.limit: _Limit(limits_in(task.limit)) for task in workload.tasks if task.limit}
        self._limits = {
            task.topic: [*([_Limit(task.limits)] if task.limits else []), *([shared[task.limit]] if task.limit else [])]
            for task in workload.tasks
        }
        self._known_at: dict[Backlog, float] = {}
        self._waits: dict[Backlog, _Wait] = {}
        self._running: dict[Claim, float] = {}  # with the time at which each job started
        self._overdue: set[Claim] = set()
        self._held: Counter[str] = Counter()
        self._claimed: Counter[str] = Counter()  # running or prefetched
        self._ended_slot_time: defaultdict[tuple[int, str], float] = defaultdict(float)
        self._longest_job: defaultdict[str, float] = defaultdict(float)
        self._has_freed_ordinary_slot = False  # since the previous claim

    # What happens

    def on_ready(self, backlog: Backlog) -> None:
        self._known_at.setdefault(backlog, self._clock.now + NOTICE_TIME)

    def on_found(self, backlogs: Iterable[Backlog]) -> None:
        """Note that a statement has told the worker of the ready jobs of *backlogs*."""
        for backlog in self._known_at.keys() & backlogs:
            self._known_at[backlog] = min(self._known_at[backlog], self._clock.now)

    def on_claimed(self, claims: Sequence[Claim]) -> None:
        served = list(dict.fromkeys(Backlog(claim.priority, claim.topic) for claim in claims))
        for backlog in served:
            self._waits.pop(backlog, None)
            if not self._ready[backlog]:
                del self._known_at[backlog]
        for backlog, wait in self._waits.items():
            self._count_passes(backlog, wait, served)
            # A member is not offered a slot while a more urgent sibling could use the same place in their Limit.
            if any(self._is_urgent_sibling(each, backlog) for each in served):
                wait.beside_empty_slot_since = None
        for claim in claims:
            if self._room(claim.topic) < 1:
                self._fail(f"Safety: {claim.topic} exceeds its limits")
            self._claimed[self._owners[claim.topic]] += 1
            for limit in self._limits[claim.topic]:
                limit.add_job(self._clock.now)
        self._has_freed_ordinary_slot = False

    def on_started(self, claim: Claim) -> None:
        slots, owner = self._workload.slots, self._owners[claim.topic]
        self._running[claim] = self._clock.now
        self._held[owner] += 1
        if len(self._running) > slots + self._has_spare_slot():
            self._fail(f"Safety: {claim.topic} has started without a free slot")
        if self._held[owner] > slots and owner in self._overdue_owners():
            self._fail(f"Safety: {claim.topic} is overdue, and holds every slot and the spare one")

    def on_overdue(self, claim: Claim) -> None:
        self._overdue.add(claim)

    def on_ended(self, claim: Claim) -> None:
        """Note that a job has finished, or was released before it started."""
        owner = self._owners[claim.topic]
        self._claimed[owner] -= 1
        for limit in self._limits[claim.topic]:
            limit.jobs -= 1
        if claim in self._running:
            self._has_freed_ordinary_slot |= list(self._running).index(claim) < self._workload.slots
            seconds = self._clock.now - self._running.pop(claim)
            self._overdue.discard(claim)
            self._held[owner] -= 1
            self._ended_slot_time[claim.priority, owner] += seconds
            self._longest_job[owner] = max(self._longest_job[owner], seconds)

    # No wait beside an empty slot

    def check_waits(self) -> None:
        """Note which backlogs wait, and check for how long they have done so beside an empty slot."""
        now = self._clock.now
        # Only a claim shows how many jobs a backlog has, so each may be given as many slots as its limits allow.
        startable = {backlog: self._room(backlog.topic) for backlog in self._known_at}
        for backlog, known_at in self._known_at.items():
            if known_at > now or startable[backlog] < 1:
                self._waits.pop(backlog, None)
                continue
            if backlog not in self._waits:
                self._waits[backlog] = _Wait(now, self._slot_time())
            wait = self._waits[backlog]
            if not self._is_due_empty_slot(backlog, startable):
                wait.beside_empty_slot_since = None
            elif wait.beside_empty_slot_since is None:
                wait.beside_empty_slot_since = now
            elif (seconds := now - wait.beside_empty_slot_since) > self._max_wait(backlog.topic):
                self._fail(f"No wait beside an empty slot: {backlog} has waited for {seconds:.3f} s")

    def _is_urgent_sibling(self, other: Backlog, backlog: Backlog) -> bool:
        is_sibling = other.topic != backlog.topic and self._owners[other.topic] == self._owners[backlog.topic]
        return is_sibling and other.priority > backlog.priority

    def _max_wait(self, topic: str) -> float:
        seconds = STATEMENTS_PER_BACKLOG * len(self._ready) * self._workload.statement_time
        return seconds + REFILL_TIME if any(limit.has_rate for limit in self._limits[topic]) else seconds

    def _is_due_empty_slot(self, backlog: Backlog, startable: Mapping[Backlog, int]) -> bool:
        """Return whether a slot remains for *backlog* if each other backlog gets all that it may get first."""
        owner = self._owners[backlog.topic]
        empty = self._workload.slots - self._claimed.total()
        are_all_taken = len(self._running) >= self._workload.slots  # only then is the spare slot offered
        if are_all_taken and self._has_spare_slot() and owner not in self._overdue_owners():
            empty += 1
        for rival, jobs in startable.items():
            if empty <= 0:
                break
            if rival.priority > backlog.priority:
                empty -= jobs
            elif rival.priority == backlog.priority and rival != backlog:
                empty -= max(0, min(jobs, self._claimed[owner] - self._claimed[self._owners[rival.topic]] + 1))
        return empty > 0

    # Bounded passing

    def _count_passes(self, backlog: Backlog, wait: _Wait, served: Sequence[Backlog]) -> None:
        unfair = [rival for rival in served if self._is_unfair(rival, backlog, wait, served)]
        if self._owners[backlog.topic] in self._overdue_owners():
            if not self._has_freed_ordinary_slot:  # the claim is for the spare slot, which only the others may use
                return
            # While the ordinary slots rightly go to other tasks, it cannot be told which job has the spare one.
            if served and not unfair:
                wait.passes.clear()
        for rival in unfair:
            wait.passes[rival.topic] += 1
            if wait.passes[rival.topic] > MAX_PASSES:
                seconds = self._clock.now - wait.since
                self._fail(f"Bounded passing: {rival} keeps passing {backlog}, which has waited for {seconds:.3f} s")

    def _is_unfair(self, rival: Backlog, backlog: Backlog, wait: _Wait, served: Sequence[Backlog]) -> bool:
        """Return whether *backlog* should have been served instead of *rival*."""
        owner, other = self._owners[backlog.topic], self._owners[rival.topic]
        if rival.priority > backlog.priority:
            return False
        if other == owner:
            return True
        # The task has had its turn if a sibling is served, or if it has a prefetched job.
        if self._claimed[owner] > self._held[owner] or any(self._owners[each.topic] == owner for each in served):
            return False
        return rival.priority < backlog.priority or self._is_ahead(other, backlog, wait)

    def _is_ahead(self, other: str, backlog: Backlog, wait: _Wait) -> bool:
        """Return whether the task *other* has had more than its share, compared with the task of *backlog*."""
        owner = self._owners[backlog.topic]
        if owner in self._overdue_owners():  # one of the rival's slots may be the spare one, which does not count
            return self._held[other] - 1 >= self._held[owner] and self._clock.now - wait.since > MAX_OVERDUE_DEBT
        if self._held[other] < self._held[owner]:
            return False
        before, now = wait.slot_time, self._slot_time()
        own_time = now[backlog.priority, owner] - before[backlog.priority, owner]
        rival_time = now[backlog.priority, other] - before[backlog.priority, other]
        return rival_time - own_time > self._max_debt(self._tasks[backlog.topic], before[backlog.priority, owner])

    def _max_debt(self, task: Task, slot_time: float) -> float:
        """Return the most slot time that a rival may gain on *task*, which has used this much *slot_time* so far.

        The task may have had its longest job in every slot and prefetched, and every other task has to catch up.
        """
        workload = self._workload
        jobs = workload.slots + (0 if workload.prefetch == "auto" else workload.prefetch)
        debt = min(slot_time, jobs * max(self._longest_job[task.owner], task.seconds))
        return debt * len(workload.tasks) + SLOT_TIME_TOLERANCE

    # The state

    def _room(self, topic: str) -> int:
        return min((limit.room(self._clock.now) for limit in self._limits[topic]), default=ENDLESS)

    def _slot_time(self) -> defaultdict[tuple[int, str], float]:
        used = self._ended_slot_time.copy()
        for claim, started_at in self._running.items():
            used[claim.priority, self._owners[claim.topic]] += self._clock.now - started_at
        return used

    def _overdue_owners(self) -> set[str]:
        return {self._owners[claim.topic] for claim in self._overdue}

    def _has_spare_slot(self) -> bool:
        return bool(self._overdue) and self._workload.slots > 1

    def _fail(self, message: str) -> NoReturn:
        state = f"after {self._clock.now - START:.3f} s, with these slots held: {dict(+self._held)}"
        raise Violation(f"{message}\n{state}\nseed {self._workload.seed}\n{self._workload}")
