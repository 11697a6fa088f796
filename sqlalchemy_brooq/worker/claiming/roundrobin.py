"""The order in which topics and priorities are served, and the requests that claim their jobs."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import PRIORITIES
from sqlalchemy_brooq.worker.store import START, Backlog, Branch, ClaimRequest, Cursor, TopicLimits, to_cursor

SPARE_TOPICS: Final = 8
"""How many topics a claim scans per priority beyond the number of jobs that it wants.

The spare topics fill the claim if other workers have emptied some of the first topics.
"""


class RoundRobin:
    """The backlogs that a worker knows of. Within a priority, they take turns, oldest first. Not thread-safe.

    Each backlog is first offered an equal share of a request. The rest goes to those with more jobs, and then to the
    next lower priority. So a busy topic cannot starve the others, and no slot stays empty.

    Args:
        topics: Topics to treat as having a backlog at every priority, until a claim shows otherwise.
    """

    def __init__(self, topics: Collection[str] = ()) -> None:
        self._cursors: dict[Backlog, Cursor] = {}  # least recently served first
        for topic in sorted(topics):
            self.add(topic)

    def add(self, topic: str) -> None:
        """Treat *topic* as having a backlog at every priority, until a claim shows otherwise."""
        self._cursors |= {Backlog(priority, topic): START for priority in PRIORITIES}

    def update(self, found: Mapping[Backlog, Cursor], *, complete: bool) -> None:
        """Add the backlogs that a search has *found*. If it was *complete*, forget all others."""
        if complete:
            self._cursors = {backlog: found[backlog] for backlog in self._cursors if backlog in found}
        for backlog in sorted(found, key=found.__getitem__):
            self._cursors[backlog] = min(found[backlog], self._cursors.get(backlog, found[backlog]))

    def shuffle(self) -> None:
        """Serve the backlogs of each priority in a random order."""
        self._cursors = dict(random.sample(list(self._cursors.items()), len(self._cursors)))

    def backlogs(self, excluded: Container[str] = ()) -> list[Backlog]:
        """Return the backlogs in the order in which to serve them, without those of the *excluded* topics."""
        included = [backlog for backlog in self._cursors if backlog.topic not in excluded]
        return sorted(included, key=attrgetter("priority"), reverse=True)

    def request(
        self, want: int, backlogs: Sequence[Backlog] | None = None, *, equal_shares: bool = False
    ) -> ClaimRequest:
        """Return a request for *want* jobs from *backlogs*, by default from all.

        With *equal_shares*, what one backlog leaves of its share is not offered to the others.
        """
        branches: list[Branch] = []
        for _, group in groupby(self.backlogs() if backlogs is None else backlogs, attrgetter("priority")):
            peers = list(group)
            share = math.ceil(want / len(peers))
            branches += (Branch(each, share, 0, self._cursors[each]) for each in peers[: want + SPARE_TOPICS])
            if len(peers) > want + SPARE_TOPICS:
                break  # the omitted backlogs come before any topic's second job, and before lower priorities
            if share < want and not equal_shares:
                branches += (Branch(each, want - share, share, self._cursors[each]) for each in peers)
        return ClaimRequest(want, branches)

    def record(self, request: ClaimRequest, claims: Sequence[Claim]) -> None:
        """Forget the backlogs that *request* has emptied, and move the other served backlogs to the end.

        The backlogs of a limited topic stay, because its limits may have kept the claim from taking their jobs.
        """
        last_claims = {(claim.priority, claim.topic): claim for claim in claims}
        emptied = () if request.limited else _find_emptied(request, claims)
        for backlog in dict.fromkeys(branch.backlog for branch in request.branches):
            if backlog in emptied:
                del self._cursors[backlog]
            elif claim := last_claims.get(backlog):
                cursor = self._cursors.pop(backlog, START)
                self._cursors[backlog] = max(cursor, to_cursor(claim.available_at, claim.id))


def limited_request(topic: TopicLimits, want: int) -> ClaimRequest:
    """Return a request for *want* jobs of a *topic* with limits, at its ``min_priority`` or above."""
    backlogs = [Backlog(priority, topic.name) for priority in reversed(PRIORITIES) if priority >= topic.min_priority]
    return ClaimRequest(want, [Branch(backlog, want, 0, START) for backlog in backlogs], topic)


def _find_emptied(request: ClaimRequest, claims: Iterable[Claim]) -> set[Backlog]:
    """Return the backlogs that gave fewer jobs than they were asked for."""
    unassigned = Counter((claim.priority, claim.topic) for claim in claims)
    wanted = request.want
    emptied = set()
    for branch in request.branches:
        asked = min(branch.limit, wanted)
        given = min(asked, unassigned[branch.backlog])
        if given < asked:
            emptied.add(branch.backlog)
        unassigned[branch.backlog] -= given
        wanted -= given
    return emptied
