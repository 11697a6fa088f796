"""Decides when the pumps of a worker claim jobs, and how many. The pumps share it."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Sequence
from typing import Final

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.worker.port import BATCH
from sqlalchemy_brooq.worker.turns import Request, RoundRobin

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
        self.quarter = min(max(1, capacity // WORTHWHILE), BATCH // 2)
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

    def take(self, now: float) -> Request | None:
        """Return what to claim now, or ``None``. The slots for it are reserved until `done` is called."""
        with self._change:
            self._heed_hint(now)
            want = self._want(now)
            if want <= 0 or self._turns is None:
                return None
            self._spoken_for += want
            self._under_way += 1
            self._next_look = now + self.poll_interval  # `done` may set an earlier time
            return self._turns.request(want, from_left=self._begins_at_left(now))

    def done(self, request: Request, claims: Sequence[Claim] | None, began: float, ended: float) -> None:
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
                if request.from_left:
                    self._left_at, self._left_took = began, ended - began
                    self._left_is_slow = self._left_took > SLOW[0] + SLOW[1] * request.want
                self._turns.learn(request, claims)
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
        room = min(self._room(), BATCH)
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
