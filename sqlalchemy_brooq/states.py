"""Job states, events and the transitions between states. Imports only the standard library.

`TRANSITIONS` is the single source for the SQL statements, the documentation and the tests.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Final, NamedTuple
from uuid import UUID


class JobState(StrEnum):
    """The state of a job."""

    PENDING = "pending"
    """Waits for its first attempt, or was requeued."""
    PROCESSING = "processing"
    """Claimed by a worker, which has a lease on it."""
    FAILED = "failed"
    """An attempt has failed. The job waits for the next one."""
    DONE = "done"
    """The job has succeeded."""
    DEAD = "dead"
    """The job has failed, and has no attempts left."""
    CANCELED = "canceled"
    """Canceled by its handler, with `cancel`, or because it expired."""


class Event(StrEnum):
    """What can happen to a job after it was enqueued."""

    CLAIMED = "JobClaimed"
    DONE = "JobDone"
    FAILED = "JobFailed"
    DEAD = "JobDead"
    CANCELED = "JobCanceled"
    REQUEUED = "JobRequeued"


class LogEvent(StrEnum):
    """Other events in a worker's log, which don't change the state of a job."""

    WORKER_STARTED = "WorkerStarted"
    WORKER_DRAINING = "WorkerDraining"
    WORKER_KILLING = "WorkerKilling"
    WORKER_STOPPING = "WorkerStopping"
    WORKER_STOPPED = "WorkerStopped"
    LEASE_LOST = "LeaseLost"
    LEASES_EXPIRED = "LeasesExpired"
    RESPONSE_LOST = "ResponseLost"
    HANDLER_RAISED = "HandlerRaised"
    ATTEMPT_TIMED_OUT = "AttemptTimedOut"
    HANDLER_HUNG = "HandlerHung"
    SLOTS_HUNG = "SlotsHung"
    LOOP_BLOCKED = "LoopBlocked"
    LOOP_UNBLOCKED = "LoopUnblocked"
    HANDLER_ABANDONED = "HandlerAbandoned"
    DELAY_CAPPED = "DelayCapped"
    BACKOFF_FAILED = "BackoffFailed"
    JOB_REJECTED = "JobRejected"
    OUTCOME_REJECTED = "OutcomeRejected"
    RESULT_DROPPED = "ResultDropped"
    JOBS_DELETED = "JobsDeleted"
    DELETION_SKIPPED = "DeletionSkipped"
    BATCH_REDUCED = "BatchReduced"
    SCHEDULE_FAILED = "ScheduleFailed"
    SERVICE_FAILED = "ServiceFailed"
    SERVICE_RECOVERED = "ServiceRecovered"
    EVENTS_DROPPED = "EventsDropped"
    CALLBACK_RAISED = "CallbackRaised"


CLAIMABLE: Final = frozenset({JobState.PENDING, JobState.FAILED})
HELD: Final = frozenset({JobState.PROCESSING})
TERMINAL: Final = frozenset({JobState.DONE, JobState.DEAD, JobState.CANCELED})

#: event -> (source states, target state)
TRANSITIONS: Final[Mapping[Event, tuple[frozenset[JobState], JobState]]] = MappingProxyType(
    {
        Event.CLAIMED: (CLAIMABLE, JobState.PROCESSING),
        Event.DONE: (HELD, JobState.DONE),
        Event.FAILED: (HELD, JobState.FAILED),
        Event.DEAD: (HELD, JobState.DEAD),
        Event.CANCELED: (CLAIMABLE | HELD, JobState.CANCELED),
        Event.REQUEUED: (HELD, JobState.PENDING),
    }
)

CANCELABLE: Final = TRANSITIONS[Event.CANCELED][0]

PRIORITIES: Final = range(-2, 3)
MAX_NAME_LENGTH: Final = 255
"""The maximum length of a topic or an idempotency key."""
MAX_ERROR_LENGTH: Final = 4_000
"""The maximum length of ``last_error``, a stored traceback or a progress message."""
MAX_ERRORS: Final = 10
"""How many failed attempts ``errors`` lists."""
PAYLOAD_CLEARED: Final = "payload_cleared"
"""The key in ``meta`` that marks a job whose payload was removed because of ``keep_payload=False``."""
RESULT_DROPPED: Final = "result_dropped"
"""The key in ``meta`` that marks a job whose return value could not be stored."""
REPLAY_KEY_PREFIX: Final = "replay:"
"""The prefix of the idempotency key of a replay. The id of the replayed job follows."""
CHANNEL: Final = "brooq"
"""The ``NOTIFY`` channel that wakes workers. Its payload is a topic, or `CANCEL_PREFIX` and the name of a worker."""
CANCEL_PREFIX: Final = "cancel:"
"""The prefix of a cancellation notification. It cannot clash with a topic, which has no colon."""
RESOLVE_WAKEUP: Final = "resolve:"
"""The notification for new jobs that have parents."""
BLOCKED: Final = "blocked"
"""What listings and metrics show instead of ``pending`` for a job that waits for its parents."""


class Enqueued(NamedTuple):
    """The result of enqueuing a job."""

    id: UUID
    """The id of the job's row. If the idempotency key already existed, it is that of the existing job."""
    created: bool
    """False if a job with this topic and idempotency key already existed."""


class Parent(NamedTuple):
    """A job for which another one has waited, as returned by `Claim.parents`."""

    id: UUID
    """The job's ``id``."""
    topic: str
    """The job's topic."""
    state: JobState
    """``done``; for a parent in ``after``, also ``dead`` or ``canceled``."""
    result: Any
    """The JSON form of the handler's return value; ``None`` without ``keep_result``.

    Reading it raises `ResultUnavailable` if the value could not be stored.
    """
    last_error: str | None
    """The job's ``last_error``."""


class JobEvent(NamedTuple):
    """An event of a job, as passed to the callbacks of `Queue.on`."""

    event: Event
    """The event. It compares equal to a string such as ``"JobDead"``."""
    job_id: UUID
    """The job's ``id``."""
    topic: str
    """The job's topic."""
    attempt: int
    """The number of the attempt, starting at 1."""
    error: str | None = None
    """The error message, as in ``last_error``; ``None`` if there was no error."""


class Lease(NamedTuple):
    """Which worker holds a job, and until when."""

    worker: str
    """The worker's name, as it is stored in ``locked_by``."""
    until: datetime
    """When the lease expires, by the database's clock, unless it is renewed."""


class Progress(NamedTuple):
    """The arguments of `Claim.progress`."""

    done: float
    total: float | None
    message: str | None


class OutcomeLabel(StrEnum):
    """The values of the ``outcome`` label of `brooq_settle_total`."""

    DONE = "done"
    FAILED = "failed"
    DEAD = "dead"
    CANCELED = "canceled"
    PRESERVED = "preserved"
    REQUEUED = "requeued"
    LOST = "lost"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of an attempt, to be written to the job's row."""

    event: Event
    delay: timedelta | None = None
    """How long the job waits before its next attempt; ``None`` keeps its ``available_at``."""
    refund: bool = False
    """Whether the attempt is subtracted from ``attempts`` again."""
    error: str | None = None
    """The new ``last_error``; ``None`` keeps the old one."""
    result: str | None = None
    """The handler's return value as JSON text; ``None`` if it is not stored."""
    traceback: str | None = None
    """The traceback for ``errors``, if the job becomes ``failed`` or ``dead``."""
    progress: Progress | None = None
    """The new ``progress``; ``None`` keeps the old one."""
    clear_payload: bool = False
    result_dropped: bool = False
    """Whether the handler returned a value that could not be stored."""

    def simplified(self) -> Outcome | None:
        """Return this outcome without the least important data that the database may reject, if it has any."""
        if self.traceback or self.progress:
            return replace(self, traceback=None, progress=None)
        return None if self.result is None else replace(self, result=None, result_dropped=True)

    @property
    def state(self) -> JobState:
        """The job's state after this outcome."""
        return TRANSITIONS[self.event][1]

    @property
    def label(self) -> OutcomeLabel:
        """The value of the label ``outcome`` in the metrics."""
        if self.event is Event.REQUEUED:
            return OutcomeLabel.REQUEUED
        return OutcomeLabel.PRESERVED if self.refund and self.event is Event.FAILED else OutcomeLabel(self.state.value)


SUCCESS: Final = Outcome(Event.DONE)
"""The outcome of a job that has succeeded, without a result. Most attempts end with this object."""
JOB_EXPIRED: Final = Outcome(Event.CANCELED, refund=True, error="Expired: the job expired while waiting to run")
"""The outcome of a job that reached its ``expires_at`` before the handler started."""
