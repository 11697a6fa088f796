"""The service that notices when a worker has too few slots."""

from __future__ import annotations

import time
from collections.abc import Collection
from datetime import timedelta
from typing import Final

from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.worker.claiming.limits import LimitedTopics
from sqlalchemy_brooq.worker.execution.executor import Executor
from sqlalchemy_brooq.worker.service import Service
from sqlalchemy_brooq.worker.store import JobStore

BUSY_TIME: Final = 60.0
"""Seconds for which all slots must have been busy, and a job must have been ready, before the warning."""


class SlotMonitor(Service):
    """Logs once that all slots have been busy for `BUSY_TIME` while ready jobs wait.

    Args:
        store: Searches for the ready jobs.
        executor: The worker's executor.
        topics: The topics that the worker serves.
        limited: The topics with limits. They are ignored, because more slots may not help their jobs.
    """

    name = "slots"
    period = 1.0
    essential = False

    def __init__(self, store: JobStore, executor: Executor, topics: Collection[str], limited: LimitedTopics) -> None:
        super().__init__()
        self._store = store
        self._executor = executor
        self._topics = topics
        self._limited = limited
        self._busy_since = time.monotonic()
        self._had_free_slot = True
        self._has_logged = False

    def run_once(self) -> float:
        """Count the busy slots. The database is asked only after they have all been busy for long enough."""
        now, slots = time.monotonic(), self._executor.slots
        has_free_slot = len(self._executor.running()) < slots
        # Require a free slot in two consecutive checks, because a single check may fall between two jobs.
        if has_free_slot and self._had_free_slot:
            self._busy_since = now
        self._had_free_slot = has_free_slot
        is_saturated = not has_free_slot and now - self._busy_since >= BUSY_TIME
        if is_saturated and not self._has_logged and self._has_waiting_jobs():
            self._has_logged = True
            message = (
                "all slots (%d) have been busy for a minute while ready jobs wait; --workers may be too low:"
                " increase it (QUEUE_WORKERS), or start more workers"
            )
            log.warning(message, slots, extra={"brooq_event": LogEvent.SLOTS_BUSY.value})
        return self.period

    def _has_waiting_jobs(self) -> bool:
        found = self._store.search([topic for topic in self._topics if topic not in self._limited])
        cutoff = found.as_of - timedelta(seconds=BUSY_TIME)
        return any(available_at <= cutoff for available_at, _ in found.backlogs.values())
