"""The records of attempts that `drain` and `run_job` return."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import NamedTuple
from uuid import UUID

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.states import JobState, Outcome, OutcomeLabel
from sqlalchemy_brooq.telemetry.metrics import Metrics
from sqlalchemy_brooq.worker.events import EventReporter, Hooks

CRASHED = "crashed"
"""The only outcome that no worker writes."""


@dataclass(frozen=True, slots=True)
class AttemptRecord:
    """One attempt at a job, and its outcome."""

    job_id: UUID
    """The job's ``id``."""
    topic: str
    """The job's topic."""
    attempt: int
    """The number of the attempt, from 1."""
    outcome: str
    """``done``, ``failed``, ``dead`` or ``canceled``; ``preserved`` if it failed without using up an attempt;
    ``requeued`` if the job became available again; ``lost`` if the lease was lost, so that nothing was written;
    ``crashed`` if a simulated fault ended the worker.
    """
    state: JobState | None
    """The state of the job afterwards; ``None`` if its row was deleted."""
    error: str | None = None
    """What the attempt wrote to ``last_error``."""
    delay: timedelta | None = None
    """How long the job waits for its next attempt."""
    trace: str | None = field(default=None, compare=False)
    """The traceback of an unexpected exception of the handler."""

    def __repr__(self) -> str:
        again = f", again in {self.delay.total_seconds():.3g} s" if self.delay is not None else ""
        error = f": {self.error}" if self.error else ""
        return f"<{self.topic} {self.job_id} attempt {self.attempt}: {self.outcome}{again}{error}>"


class End(NamedTuple):
    """The end of an attempt, as the worker reports it."""

    claim: Claim
    label: OutcomeLabel
    outcome: Outcome | None
    trace: str | None


class Notebook(EventReporter):
    """A journal that stores the ends of attempts.

    Args:
        meter: Receives the metrics.
        listeners: The application's callbacks.
        is_silent: Returns whether the worker has crashed, so that nothing may be reported.
    """

    def __init__(self, meter: Metrics, listeners: Hooks, is_silent: Callable[[], bool]) -> None:
        super().__init__(meter, listeners)
        self.ends: list[End] = []
        self._is_silent = is_silent
        self._trace: str | None = None

    def settled_all(self, settled: Sequence[tuple[Claim, Outcome]]) -> None:
        """Record written outcomes."""
        for claim, outcome in settled:
            self.settled(claim, outcome)

    def settled(self, claim: Claim, outcome: Outcome) -> None:
        """Record a written outcome."""
        if not self._is_silent():
            super().settled(claim, outcome)
            self._note(claim, outcome.label, outcome)

    def lost(self, claim: Claim) -> None:
        """Record that no outcome was written."""
        if not self._is_silent():
            super().lost(claim)
            self._note(claim, OutcomeLabel.LOST, None)

    def raised(self, claim: Claim, trace: str) -> None:
        """Record the traceback of a handler's exception."""
        if not self._is_silent():
            super().raised(claim, trace)
            self._trace = trace

    def _note(self, claim: Claim, label: OutcomeLabel, outcome: Outcome | None) -> None:
        self.ends.append(End(claim, label, outcome, self._trace))
        self._trace = None
