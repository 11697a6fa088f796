"""Records what happens to the attempts of a worker: keeps the list of attempts, the outbox and the journal
consistent.

It decides nothing: `policy` decides about outcomes, and `Attempt.conclude` who may decide.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from sqlalchemy_brooq.errors import LeaseLost
from sqlalchemy_brooq.states import Event, Outcome
from sqlalchemy_brooq.worker import retry
from sqlalchemy_brooq.worker.attempt import Attempt, InFlight, outcome_of
from sqlalchemy_brooq.worker.events import EventReporter
from sqlalchemy_brooq.worker.port import BATCH

# The queue of outcomes that are to be written: the executor adds them, the pumps take them.


BATCH_SIZE: Final = 2**23
"""The number of characters of results after which a batch is full."""


class OutcomeBuffer:
    """A queue of attempts with a decided outcome, some of which are to be written only later."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._attempts: deque[Attempt] = deque()
        self._later: list[tuple[float, Attempt]] = []
        self.ring: Callable[[], None] = lambda: None
        """Wakes a pump."""

    def __len__(self) -> int:
        return len(self._attempts)

    def put(self, attempt: Attempt) -> None:
        """Add an attempt, and wake a pump."""
        self._attempts.append(attempt)
        self.ring()

    def put_back(self, attempts: Iterable[Attempt], *, pause: float = 0.0) -> None:
        """Add attempts whose outcomes could not be written, to try again after *pause* seconds."""
        due = time.monotonic() + pause
        with self._guard:
            self._later.extend((due, attempt) for attempt in attempts)

    def take(self, now: float) -> list[Attempt]:
        """Remove and return the attempts for the next batch."""
        with self._guard:
            if self._later:
                due = [attempt for moment, attempt in self._later if moment <= now]
                self._later = [(moment, attempt) for moment, attempt in self._later if moment > now]
                self._attempts.extendleft(reversed(due))
            batch: list[Attempt] = []
            size = 0
            while self._attempts and len(batch) < BATCH and size < BATCH_SIZE:
                attempt = self._attempts.popleft()
                batch.append(attempt)
                size += len(outcome_of(attempt).result or "")
            return batch

    def pause(self, now: float) -> float | None:
        """Return the seconds until there is something to take; ``None`` if the queue is empty."""
        if self._attempts:
            return 0.0
        with self._guard:
            return max(0.0, min(moment for moment, _ in self._later) - now) if self._later else None


GIVEN_BACK: Final = Outcome(Event.REQUEUED, refund=True)
"""The outcome of an attempt whose handler has not begun."""


class AttemptTracker:
    """The state that the parts of a worker share.

    Args:
        worker: The worker's name, as it is stored in ``locked_by``.
        journal: Reports what happens.
    """

    def __init__(self, worker: str, reporter: EventReporter) -> None:
        self.worker = worker
        self.reporter = reporter
        self.in_flight = InFlight()
        self.outbox = OutcomeBuffer()

    def settle(self, attempt: Attempt, outcome: Outcome) -> None:
        """Pass the outcome of a concluded attempt to the pump."""
        attempt.outcome = outcome
        self.outbox.put(attempt)

    def fail(self, attempt: Attempt, error: BaseException) -> None:
        """Settle a concluded attempt as failed because of *error*."""
        claim, options = attempt.claim, attempt.handler.options
        self.settle(attempt, retry.failure(claim.attempt, claim.requeues, options, error))

    def give_back(self, attempt: Attempt) -> None:
        """Requeue an attempt whose handler has not begun, unless it was concluded meanwhile."""
        if attempt.conclude():
            self.settle(attempt, GIVEN_BACK)

    def lose(self, attempt: Attempt) -> None:
        """Interrupt the handler of an attempt whose lease is lost. No outcome is written."""
        if attempt.give_up(LeaseLost(f"the lease on {attempt.claim.topic} {attempt.claim.id} is lost")):
            self.lost(attempt)

    def lost(self, attempt: Attempt) -> None:
        """Remove an attempt whose outcome can't be written, because its lease is lost."""
        self.in_flight.remove([attempt])
        self.reporter.lost(attempt.claim)

    def written(self, attempt: Attempt, outcome: Outcome) -> None:
        """Remove an attempt whose outcome is written."""
        self.in_flight.remove([attempt])
        self.reporter.settled(attempt.claim, outcome)
