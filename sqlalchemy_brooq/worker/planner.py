"""Decides when the pumps of a worker claim jobs, and how many. The pumps share it."""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple
from uuid import UUID

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import PRIORITIES

# Decides in which order a claim searches topics and priorities, and where in the index it begins.
#
# This is the state of a single worker. The caller has to prevent calls from several threads at the same time.


FEW: Final = 4
"""With up to this many topics all priorities are searched, without a test if any job is ready there."""

Mark = tuple[datetime, UUID]
"""The ``available_at`` and ``id`` of the last row that was claimed."""


class Branch(NamedTuple):
    """A part of a request: up to `limit` jobs of one topic and priority."""

    priority: int
    topic: str
    limit: int
    skip: int
    """The number of jobs to leave out, since an earlier branch has asked for them."""
    after: Mark | None
    """Where in the index to begin; ``None`` means at the left end."""


@dataclass(frozen=True, slots=True)
class ClaimRequest:
    """The arguments of a claim: up to ``want`` jobs, from the branches in their order."""

    want: int
    branches: Sequence[Branch]
    sure: Sequence[bool]
    """For each priority, from the highest: whether to search it without a test if any job is ready there."""
    from_start: bool
    """Whether all branches begin at the left end of the index: see `RoundRobin`."""


class RoundRobin:
    """Lets the topics of a priority take turns.

    The topics form a circle, and a claim begins after the topic that was served last. Each topic first gets its share
    of the free slots. Slots that are left then go to topics with more jobs, and after that to the next lower priority.
    So a topic with many jobs can't block the others, and no slot stays empty.

    It also remembers where earlier claims have ended in the index. The jobs before that place are claimed already, but
    PostgreSQL still has to step over their dead entries, until vacuum has removed them. A claim "from the left" begins
    at the left end of the index: it is slower, but also finds jobs that were committed late.
    """

    def __init__(self, topics: Collection[str]) -> None:
        self._topics = sorted(topics)
        self._starts = dict.fromkeys(PRIORITIES, 0)
        self._marks: dict[tuple[int, str], Mark] = {}
        self._latest: ClaimRequest | None = None
        self._before = self._starts
        """The starting topics of the latest request."""

    def request(self, want: int, *, from_start: bool = True) -> ClaimRequest:
        """Return the request for *want* jobs."""
        branches = [one for priority in reversed(PRIORITIES) for one in self._branches(priority, want, from_start)]
        request = ClaimRequest(
            want, branches, [self._is_sure(one, from_start) for one in reversed(PRIORITIES)], from_start
        )
        self._latest, self._before = request, dict(self._starts)
        self._expect(want)
        return request

    def record(self, request: ClaimRequest, claims: Iterable[Claim]) -> None:
        """Learn from the answer of *request*: its claims, in the order in which they run."""
        last = {(claim.priority, claim.topic): claim for claim in claims}
        for kind, claim in last.items():
            mark = (claim.available_at, claim.id)
            if request.from_start or kind not in self._marks or mark > self._marks[kind]:
                self._marks[kind] = mark
        if request is self._latest:  # otherwise a later request has begun already, after the expected end of this one
            self._move_on(last)

    def forget(self) -> None:
        """Forget where claims have ended."""
        self._marks.clear()

    def _branches(self, priority: int, want: int, from_start: bool) -> Iterator[Branch]:
        circle = self._circle(priority)
        share = max(1, math.ceil(want / len(circle)))
        marks = {} if from_start else self._marks
        for topic in circle:
            yield Branch(priority, topic, share, 0, marks.get((priority, topic)))
        if share < want:
            for topic in circle:
                yield Branch(priority, topic, want - share, share, marks.get((priority, topic)))

    def _is_sure(self, priority: int, from_start: bool) -> bool:
        # The test would step over the dead entries that the marks avoid.
        return len(self._topics) <= FEW or (not from_start and any(marked == priority for marked, _ in self._marks))

    def _expect(self, want: int) -> None:
        """Move the starts to where this request will end if all topics have jobs, for a request before its answer."""
        served = math.ceil(want / max(1, math.ceil(want / len(self._topics))))
        for priority in PRIORITIES:
            self._starts[priority] = (self._starts[priority] + served) % len(self._topics)

    def _move_on(self, kinds: Collection[tuple[int, str]]) -> None:
        """Move the start of each priority behind the last topic that was served. Without jobs the start stays."""
        self._starts = dict(self._before)
        for priority in {priority for priority, _ in kinds}:
            last = [topic for topic in self._circle(priority) if (priority, topic) in kinds][-1]
            self._starts[priority] = (self._topics.index(last) + 1) % len(self._topics)

    def _circle(self, priority: int) -> list[str]:
        start = self._starts[priority]
        return self._topics[start:] + self._topics[:start]


MAX_BATCH_SIZE: Final = 500
WORTHWHILE: Final = 4
"""While there are more jobs, claim again once a quarter (1/4) of the slots is free: large batches are cheaper."""
SOON: Final = 0.005
"""Seconds until the next claim after a wake-up, or if fewer slots are free than a quarter."""
LOOK_AGAIN: Final = 0.030
"""Seconds for which a woken worker keeps looking: producers don't notify again for the commits that follow."""
FROM_LEFT: Final = 1.0
"""The longest time in seconds between two claims "from the left": see `RoundRobin`. Other claims may miss jobs."""
PATIENCE: Final = 1.0
"""Seconds for which `ClaimPlanner.stop` waits for a claim. Usually its answer comes within milliseconds."""
REST: Final = 10
"""After a wake-up, slow claims from the left take at most a tenth (1/10) of the time."""
SLOW: Final = (0.002, 0.000_015)
"""A claim from the left is slow if it takes longer than this: seconds, plus seconds for each job asked for."""


class ClaimPlanner:
    """Plans the claims of a worker.

    Args:
        turns: Decides in which order topics and priorities are searched; ``None`` if the worker has no handlers.
        capacity: How many jobs the executor can hold, including those that wait for a slot.
        free: Returns how many more jobs the executor can take now.
        poll_interval: Seconds between two claims while there is nothing to do. A random part of up to half is added.
    """

    def __init__(self, turns: RoundRobin | None, capacity: int, free: Callable[[], int], poll_interval: float) -> None:
        self._turns = turns
        self.quarter = min(max(1, capacity // WORTHWHILE), MAX_BATCH_SIZE // 2)
        """The number of jobs or outcomes from which on an additional statement is worth its cost."""
        self._free = free
        self.poll_interval = poll_interval
        self._change = threading.Condition()
        self._claiming = turns is not None
        self._held = False
        self._spoken_for = 0
        self._under_way = 0
        self._hinted = False
        self._more = False
        self._next_look = 0.0
        self._looking_until = 0.0
        self._left_at = 0.0
        self._left_took = 0.0
        self._left_is_slow = False

    def hint(self) -> None:
        """Let the next round claim: there may be ready jobs."""
        self._hinted = True

    def presses(self) -> bool:
        """Return whether there are more jobs, and enough free slots for another claim."""
        return self._more and self._room() >= self.quarter

    def take(self, now: float) -> ClaimRequest | None:
        """Return what to claim now, or ``None``. The slots for it are reserved until `done` is called."""
        with self._change:
            self._heed_hint(now)
            want = self._want(now)
            if want <= 0 or self._turns is None:
                return None
            self._spoken_for += want
            self._under_way += 1
            self._next_look = now + self.poll_interval  # `done` may set an earlier time
            return self._turns.request(want, from_start=self._begins_at_left(now))

    def done(self, request: ClaimRequest, claims: Sequence[Claim] | None, began: float, ended: float) -> None:
        """Release the reserved slots, and learn from the answer of a claim when to claim again.

        Args:
            request: What was claimed.
            claims: The claimed jobs, in the order in which they run; ``None`` if there was no answer. The executor has
                them already.
            began: When the statement was sent.
            ended: When its answer had been processed.
        """
        with self._change:
            self._spoken_for -= request.want
            self._under_way -= 1
            if claims is not None and self._turns is not None:
                self._more = len(claims) >= request.want
                if request.from_start:
                    self._left_at, self._left_took = began, ended - began
                    self._left_is_slow = self._left_took > SLOW[0] + SLOW[1] * request.want
                self._turns.record(request, claims)
                if not self._more:
                    self._turns.forget()
                self._plan_look(began)
            self._change.notify_all()

    def look_now(self) -> None:
        """Let the next round claim."""
        self._next_look = 0.0

    def pause(self, now: float) -> float:
        """Return the seconds until the next claim."""
        if not self._claiming or self._room() <= 0:
            return self.poll_interval
        return 0.0 if self._hinted or self.presses() else max(0.0, min(self.poll_interval, self._next_look - now))

    def hold(self) -> bool:
        """Prevent further claims until `go_on` is called; return False, and change nothing, if a claim is running,
        or if another caller prevents them already.
        """
        with self._change:
            if self._under_way or self._held:
                return False
            self._held = True
            return True

    def go_on(self) -> None:
        """Allow claims again."""
        self._held = False

    def stop(self) -> None:
        """Claim nothing more, and wait for the end of a claim that is running, unless the server is silent."""
        with self._change:
            self._claiming = False
            self._change.wait_for(lambda: not self._under_way, PATIENCE)

    def is_answered(self) -> bool:
        """Return whether no claim is running."""
        return not self._under_way

    def _room(self) -> int:
        return self._free() - self._spoken_for

    def _heed_hint(self, now: float) -> None:
        if self._hinted:
            self._hinted = False
            self._looking_until = now + LOOK_AGAIN
            self._next_look = now

    def _want(self, now: float) -> int:
        if not self._claiming or self._held:
            return 0
        room = min(self._room(), MAX_BATCH_SIZE)
        return room if now >= self._next_look or (self._more and room >= self.quarter) else 0

    def _begins_at_left(self, now: float) -> bool:
        """Return whether the next claim searches from the left: see `RoundRobin`.

        That is always so while such claims are fast. Only they find jobs that were committed late.
        """
        if not (self._more and self._left_is_slow) or now >= self._left_at + FROM_LEFT:
            return True
        return now < self._looking_until and now >= self._left_at + self._left_took * REST

    def _plan_look(self, now: float) -> None:
        """Set the time of the next claim, if nothing else happens before."""
        if self._more or now < self._looking_until:
            self._next_look = now + SOON
        else:
            self._next_look = now + self.poll_interval * random.uniform(1.0, 1.5)  # noqa: S311 - jitter
