"""Records what happens to the attempts of a worker: keeps the list of attempts, the outbox and the journal
consistent.

It decides nothing: `policy` decides about outcomes, and `Attempt.conclude` who may decide.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy_brooq.claim import Claim, interrupt
from sqlalchemy_brooq.config import ResolvedOptions
from sqlalchemy_brooq.errors import Interruption, LeaseLost
from sqlalchemy_brooq.states import Event, JobState, Outcome
from sqlalchemy_brooq.util.forks import fork_safe_lock
from sqlalchemy_brooq.worker import retry
from sqlalchemy_brooq.worker.events import EventReporter
from sqlalchemy_brooq.worker.planner import MAX_BATCH_SIZE

# The state of an attempt in this process, from its claim until its outcome is written, and the list of all
# attempts.
#
# The end of the handler, the watchdog and the heartbeat may each decide about the outcome of an attempt. Whoever calls
# `Attempt.conclude` or `Attempt.give_up` first decides.


if TYPE_CHECKING:  # it imports OpenTelemetry
    from sqlalchemy_brooq.telemetry.spans import JobSpan


@dataclass(frozen=True, slots=True)
class Handler:
    """A registered handler."""

    topic: str
    function: Callable[..., Any]
    options: ResolvedOptions
    is_async: bool


class Stage(Enum):
    """The progress of an attempt in this process."""

    WAITING = auto()
    """Claimed, and waits for a free slot."""
    RUNNING = auto()
    """The handler runs."""
    SETTLING = auto()
    """The outcome is decided, and not written yet."""
    OVER = auto()
    """The outcome is written, or will never be."""


_concluding: Final = fork_safe_lock()
"""Protects the state of all attempts. A lock for each would cost more."""


class Attempt:
    """The state of an attempt. All times are those of this process's monotonic clock."""

    __slots__ = (
        "_concluded",
        "abort",
        "claim",
        "given_up",
        "handler",
        "hung",
        "interrupted_at",
        "lease_end",
        "lent",
        "outcome",
        "rejections",
        "settling_since",
        "span",
        "stage",
        "started_at",
        "stop",
        "task",
        "unconfirmed",
    )

    def __init__(self, claim: Claim, handler: Handler, lease_end: float) -> None:
        self.claim = claim
        self.handler = handler
        self.lease_end = lease_end
        """Until then the lease has certainly not expired. By the database's clock it ends a little later."""
        self.stage = Stage.WAITING
        self.started_at = 0.0
        self.interrupted_at: float | None = None
        self.hung = False
        self.given_up = False
        """Whether the engine has decided about the outcome although the handler still runs."""
        self.outcome: Outcome | None = None
        self.rejections = 0
        """How often the database has refused the outcome because of a value in it."""
        self.unconfirmed: dict[JobState, Outcome] | None = None
        """Outcomes whose write got no answer, by their states: one of them may have been written."""
        self.stop: Callable[[Attempt, Interruption], None] | None = None
        """Interrupts the running handler. Without it, only its claim tells the handler of an interruption."""
        self.task: asyncio.Task[None] | None = None
        """The task of an async handler. It is removed when the task ends, to avoid a reference cycle."""
        self.settling_since = 0.0
        self.abort: Callable[[], object] | None = None
        """Breaks the connection of an attempt that ends in its own transaction. Set by `await_server`."""
        self.lent: Callable[[], object] | None = None
        """Breaks the connection that a transactional handler has been lent. Only `disconnect` may call it."""
        self.span: JobSpan | None = None
        """The OpenTelemetry span, if tracing is enabled."""
        self._concluded = False

    def mark_unconfirmed(self, outcome: Outcome) -> None:
        """Remember that *outcome* was sent to the database, and may have been written although no answer came."""
        self.unconfirmed = {**(self.unconfirmed or {}), outcome.state: outcome}

    def start(self) -> bool:
        """Mark the attempt as running; return False if its outcome was decided while it waited."""
        with _concluding:
            if self._concluded:
                return False
            self.stage = Stage.RUNNING
            self.started_at = time.monotonic()
            return True

    def conclude(self) -> bool:
        """Return True if the caller may decide about the outcome: only the first call returns True."""
        with _concluding:
            if self._concluded:
                return False
            self._concluded = True
            self.stage = Stage.SETTLING
            self.settling_since = time.monotonic()
            return True

    def await_server(self, break_off: Callable[[], object]) -> None:
        """Let the watchdog call *break_off* if the server doesn't answer for the length of a lease.

        The handler has ended, so its connection must not be broken by `disconnect` any more: the pool may soon give it
        to somebody else.
        """
        with _concluding:
            self.lent = None
            self.settling_since = time.monotonic()
            self.abort = break_off

    def abort_if_stalled(self, seconds: float) -> None:
        """Break the connection of a settling attempt if the server has not answered for so long."""
        with _concluding:
            if self.abort is not None and time.monotonic() >= self.settling_since + seconds:
                self.abort()
                self.abort = None

    def disconnect(self) -> bool:
        """Break the connection that the handler has been lent; return False if it has none, or has ended."""
        with _concluding:
            lent, self.lent = self.lent, None
            if lent is not None:
                lent()
            return lent is not None

    def interrupt(self, cause: Interruption) -> bool:
        """Interrupt the handler; do nothing and return False if the outcome is decided."""
        with _concluding:
            if self._concluded:
                return False
            if self.interrupted_at is None:
                self.interrupted_at = time.monotonic()
            interrupt(self.claim, cause)
            stop = self.stop
        if stop is not None:
            stop(self, cause)
        return True

    def give_up(self, cause: Interruption) -> bool:
        """Interrupt the handler, and conclude the attempt without waiting for its end.

        Returns:
            Whether the caller may decide about the outcome, as for `conclude`.
        """
        with _concluding:
            if self._concluded:
                return False
            self._concluded = True
            self.given_up = True
            if self.interrupted_at is None:
                self.interrupted_at = time.monotonic()
            interrupt(self.claim, cause)
            stop, running = self.stop, self.stage is Stage.RUNNING
            self.stage = Stage.SETTLING
        if stop is not None and running:
            stop(self, cause)
        return True


class InFlight:
    """All attempts whose lease this process holds: those that wait, run, or have an outcome that is not written yet."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Not by job id, since a process may have two attempts at the same job. A dict is used as an ordered set.
        self._attempts: dict[Attempt, None] = {}

    def __len__(self) -> int:
        return len(self._attempts)

    def add(self, attempts: Iterable[Attempt]) -> None:
        """Add newly claimed attempts."""
        with self._lock:
            self._attempts.update(dict.fromkeys(attempts))

    def remove(self, attempts: Collection[Attempt]) -> None:
        """Remove attempts whose outcome is written, or whose lease is lost."""
        with self._lock:
            for attempt in attempts:
                attempt.stage = Stage.OVER
                self._attempts.pop(attempt, None)

    def all(self) -> list[Attempt]:
        """Return all attempts, as a new list."""
        with self._lock:
            return list(self._attempts)


def outcome_of(attempt: Attempt) -> Outcome:
    """Return the outcome that was decided for *attempt*."""
    if attempt.outcome is None:
        raise RuntimeError(f"{attempt.claim!r} reached the pump without an outcome")
    return attempt.outcome


def lock_order(attempt: Attempt) -> int:
    """Return the sort key for the order in which rows are locked. Integers are compared faster than UUIDs."""
    return attempt.claim.id.int


# The queue of outcomes that are to be written: the executor adds them, the pumps take them.


BATCH_SIZE: Final = 2**23
"""The number of characters of results after which a batch is full."""


class OutcomeBuffer:
    """A queue of attempts with a decided outcome, some of which are to be written only later."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._attempts: deque[Attempt] = deque()
        self._later: list[tuple[float, Attempt]] = []
        self.wake: Callable[[], None] = lambda: None
        """Wakes a pump."""

    def __len__(self) -> int:
        return len(self._attempts)

    def put(self, attempt: Attempt) -> None:
        """Add an attempt, and wake a pump."""
        self._attempts.append(attempt)
        self.wake()

    def put_back(self, attempts: Iterable[Attempt], *, delay: float = 0.0) -> None:
        """Add attempts whose outcomes could not be written, to try again after *delay* seconds."""
        due = time.monotonic() + delay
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
            while self._attempts and len(batch) < MAX_BATCH_SIZE and size < BATCH_SIZE:
                attempt = self._attempts.popleft()
                batch.append(attempt)
                size += len(outcome_of(attempt).result or "")
            return batch

    def next_delay(self, now: float) -> float | None:
        """Return the seconds until there is something to take; ``None`` if the queue is empty."""
        if self._attempts:
            return 0.0
        with self._guard:
            return max(0.0, min(moment for moment, _ in self._later) - now) if self._later else None


GIVEN_BACK: Final = Outcome(Event.REQUEUED, refund=True)
"""The outcome of an attempt whose handler has not begun."""


class AttemptTracker(InFlight):
    """The state that the parts of a worker share.

    Args:
        worker: The worker's name, as it is stored in ``locked_by``.
        journal: Reports what happens.
    """

    def __init__(self, worker: str, reporter: EventReporter) -> None:
        self.worker = worker
        self.reporter = reporter
        super().__init__()
        self.outcomes = OutcomeBuffer()

    def settle(self, attempt: Attempt, outcome: Outcome) -> None:
        """Pass the outcome of a concluded attempt to the pump."""
        attempt.outcome = outcome
        self.outcomes.put(attempt)

    def fail(self, attempt: Attempt, error: BaseException) -> None:
        """Settle a concluded attempt as failed because of *error*."""
        claim, options = attempt.claim, attempt.handler.options
        self.settle(attempt, retry.failure(claim.attempt, claim.requeues, options, error))

    def release(self, attempt: Attempt) -> None:
        """Requeue an attempt whose handler has not begun, unless it was concluded meanwhile."""
        if attempt.conclude():
            self.settle(attempt, GIVEN_BACK)

    def on_lease_lost(self, attempt: Attempt) -> None:
        """Interrupt the handler of an attempt whose lease is lost. No outcome is written."""
        if attempt.give_up(LeaseLost(f"the lease on {attempt.claim.topic} {attempt.claim.id} is lost")):
            self.mark_lost(attempt)

    def mark_lost(self, attempt: Attempt) -> None:
        """Remove an attempt whose outcome can't be written, because its lease is lost."""
        self.remove([attempt])
        self.reporter.lost(attempt.claim)

    def mark_written(self, attempt: Attempt, outcome: Outcome) -> None:
        """Remove an attempt whose outcome is written."""
        self.remove([attempt])
        self.reporter.settled(attempt.claim, outcome)
