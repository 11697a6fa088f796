"""How many jobs a worker claims before a slot is free, and of which topics."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from itertools import takewhile
from statistics import fmean
from typing import Final, Literal

from sqlalchemy_brooq.worker.attempt import Attempt
from sqlalchemy_brooq.worker.roundrobin import Backlog
from sqlalchemy_brooq.worker.store import MAX_BATCH_SIZE

TARGET_WAIT: Final = 0.04
"""Seconds within which an automatically prefetched job is expected to start. Slower topics are not prefetched."""
MAX_WAIT: Final = 1.0
"""Seconds after which such a job is returned if it has not started."""
MAX_SAMPLES: Final = 20
"""The number of runs after which a topic's average becomes a moving one."""
MIN_RUN_TIME: Final = 1e-6


class Prefetch:
    """A fixed number of jobs may wait for a slot, of any topic and for any length of time."""

    max_wait = math.inf
    """Seconds after which a waiting job is returned."""
    equal_shares = False
    """Whether a backlog may get no more than its share of a claim that prefetches."""

    def __init__(self, count: int = 0) -> None:
        self.count = count
        """How many jobs may wait regardless of their topics."""

    def record(self, attempt: Attempt, seconds: float) -> None:
        """Note that *attempt* has occupied its slot for this many *seconds*."""

    def plan(
        self, backlogs: Sequence[Backlog], _running: Collection[Attempt], _now: float
    ) -> tuple[Sequence[Backlog], int]:
        """Return the first of *backlogs* that one claim may serve, and how many jobs may then wait for a slot."""
        return backlogs, self.count


class AutoPrefetch(Prefetch):
    """As many jobs may wait as the *slots* are expected to start within `TARGET_WAIT`."""

    max_wait = MAX_WAIT
    equal_shares = True  # otherwise the slowest topic could get all that the average allows

    def __init__(self, slots: int) -> None:
        super().__init__()
        self._slots = slots
        self._run_times: dict[str, float] = {}
        self._samples: dict[str, int] = {}

    def record(self, attempt: Attempt, seconds: float) -> None:
        """Update the topic's average. Without a lock, a concurrent update may be lost, which does not matter."""
        # If the process dies, every claimed job is requeued, so waiting would use up max_requeues.
        if attempt.handler.options.max_requeues is None:
            topic = attempt.handler.topic
            samples = self._samples[topic] = min(self._samples.get(topic, 0) + 1, MAX_SAMPLES)
            average = self._run_times.get(topic, seconds)
            self._run_times[topic] = average + (seconds - average) / samples

    def plan(
        self, backlogs: Sequence[Backlog], running: Collection[Attempt], now: float
    ) -> tuple[Sequence[Backlog], int]:
        """Prefetch from the fast backlogs that are next in turn. A slow one gets its turn once a slot is free."""
        peers = [backlog for backlog in backlogs if backlog.priority == backlogs[0].priority]
        fast = list(takewhile(lambda backlog: self._is_fast(backlog.topic), peers))
        free_slots = self._slots - len(running)
        if not fast or (len(fast) < len(peers) and len(fast) < free_slots):
            return backlogs, 0
        finishing = sum(self._is_fast(each.handler.topic) and now - each.started_at < TARGET_WAIT for each in running)
        run_time = max(fmean([self._run_times[backlog.topic] for backlog in fast]), MIN_RUN_TIME)
        return fast, min(int((free_slots + finishing) * TARGET_WAIT / run_time), MAX_BATCH_SIZE)

    def _is_fast(self, topic: str) -> bool:
        return self._run_times.get(topic, math.inf) <= TARGET_WAIT


def create_prefetch(setting: int | Literal["auto"], slots: int) -> Prefetch:
    """Return the policy for the setting ``prefetch``."""
    return AutoPrefetch(slots) if setting == "auto" else Prefetch(setting)
