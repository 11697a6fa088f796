"""Decides in which order a claim searches topics and priorities, and where in the index it begins.

This is the state of a single worker. The caller has to prevent calls from several threads at the same time.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple
from uuid import UUID

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import PRIORITIES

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
class Request:
    """The arguments of a claim: up to ``want`` jobs, from the branches in their order."""

    want: int
    branches: Sequence[Branch]
    sure: Sequence[bool]
    """For each priority, from the highest: whether to search it without a test if any job is ready there."""
    from_left: bool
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
        self._latest: Request | None = None
        self._before = self._starts
        """The starting topics of the latest request."""

    def request(self, want: int, *, from_left: bool = True) -> Request:
        """Return the request for *want* jobs."""
        branches = [one for priority in reversed(PRIORITIES) for one in self._branches(priority, want, from_left)]
        request = Request(want, branches, [self._is_sure(one, from_left) for one in reversed(PRIORITIES)], from_left)
        self._latest, self._before = request, dict(self._starts)
        self._expect(want)
        return request

    def learn(self, request: Request, claims: Iterable[Claim]) -> None:
        """Learn from the answer of *request*: its claims, in the order in which they run."""
        last = {(claim.priority, claim.topic): claim for claim in claims}
        for kind, claim in last.items():
            mark = (claim.available_at, claim.id)
            if request.from_left or kind not in self._marks or mark > self._marks[kind]:
                self._marks[kind] = mark
        if request is self._latest:  # otherwise a later request has begun already, after the expected end of this one
            self._move_on(last)

    def forget(self) -> None:
        """Forget where claims have ended."""
        self._marks.clear()

    def _branches(self, priority: int, want: int, from_left: bool) -> Iterator[Branch]:
        circle = self._circle(priority)
        share = max(1, math.ceil(want / len(circle)))
        marks = {} if from_left else self._marks
        for topic in circle:
            yield Branch(priority, topic, share, 0, marks.get((priority, topic)))
        if share < want:
            for topic in circle:
                yield Branch(priority, topic, want - share, share, marks.get((priority, topic)))

    def _is_sure(self, priority: int, from_left: bool) -> bool:
        # The test would step over the dead entries that the marks avoid.
        return len(self._topics) <= FEW or (not from_left and any(marked == priority for marked, _ in self._marks))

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
