"""The state of an attempt in this process, from its claim until its outcome is written, and the list of all
attempts.

The end of the handler, the watchdog and the heartbeat may each decide about the outcome of an attempt. Whoever calls
`Attempt.conclude` or `Attempt.give_up` first decides.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy_brooq.claim import Claim, interrupt
from sqlalchemy_brooq.config import ResolvedOptions
from sqlalchemy_brooq.errors import Interruption
from sqlalchemy_brooq.states import JobState, Outcome
from sqlalchemy_brooq.util.forks import fork_safe_lock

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
        "break_off",
        "claim",
        "given_up",
        "handler",
        "hung",
        "interrupted_at",
        "lease_end",
        "lent",
        "outcome",
        "refusals",
        "settling_since",
        "span",
        "stage",
        "started_at",
        "stop",
        "task",
        "tried",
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
        self.refusals = 0
        """How often the database has refused the outcome because of a value in it."""
        self.tried: dict[JobState, Outcome] | None = None
        """Outcomes whose write got no answer, by their states: one of them may have been written."""
        self.stop: Callable[[Attempt, Interruption], None] | None = None
        """Interrupts the running handler. Without it, only its claim tells the handler of an interruption."""
        self.task: asyncio.Task[None] | None = None
        """The task of an async handler. It is removed when the task ends, to avoid a reference cycle."""
        self.settling_since = 0.0
        self.break_off: Callable[[], object] | None = None
        """Breaks the connection of an attempt that ends in its own transaction. Set by `await_server`."""
        self.lent: Callable[[], object] | None = None
        """Breaks the connection that a transactional handler has been lent. Only `disconnect` may call it."""
        self.span: JobSpan | None = None
        """The OpenTelemetry span, if tracing is enabled."""
        self._concluded = False

    def may_have_written(self, outcome: Outcome) -> None:
        """Remember that *outcome* was sent to the database, and may have been written although no answer came."""
        self.tried = {**(self.tried or {}), outcome.state: outcome}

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
            self.break_off = break_off

    def break_off_after(self, seconds: float) -> None:
        """Break the connection of a settling attempt if the server has not answered for so long."""
        with _concluding:
            if self.break_off is not None and time.monotonic() >= self.settling_since + seconds:
                self.break_off()
                self.break_off = None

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


def by_job(attempt: Attempt) -> int:
    """Return the sort key for the order in which rows are locked. Integers are compared faster than UUIDs."""
    return attempt.claim.id.int
