"""Job states, events and the transitions between states. Imports only the standard library.

`TRANSITIONS` is the single source for the SQL statements, the documentation and the tests.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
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


CLAIMABLE: Final = frozenset({JobState.PENDING, JobState.FAILED})
LEASED: Final = frozenset({JobState.PROCESSING})
TERMINAL: Final = frozenset({JobState.DONE, JobState.DEAD, JobState.CANCELED})
UNFINISHED: Final = frozenset(JobState) - TERMINAL
UNSUCCESSFUL: Final = TERMINAL - {JobState.DONE}

#: event -> (source states, target state)
TRANSITIONS: Final[Mapping[Event, tuple[frozenset[JobState], JobState]]] = MappingProxyType(
    {
        Event.CLAIMED: (CLAIMABLE, JobState.PROCESSING),
        Event.DONE: (LEASED, JobState.DONE),
        Event.FAILED: (LEASED, JobState.FAILED),
        Event.DEAD: (LEASED, JobState.DEAD),
        Event.CANCELED: (CLAIMABLE | LEASED, JobState.CANCELED),
        Event.REQUEUED: (LEASED, JobState.PENDING),
    }
)

CANCELABLE: Final = TRANSITIONS[Event.CANCELED][0]

PRIORITIES: Final = range(-2, 3)
MAX_NAME_LENGTH: Final = 255
"""The maximum length of a topic or a key."""
TOPIC_PATTERN: Final = re.compile(rf"[a-z0-9][a-z0-9._-]{{0,{MAX_NAME_LENGTH - 1}}}")
TOPIC_RULE: Final = f"1 to {MAX_NAME_LENGTH} characters of a-z 0-9 . - _ and start with a letter or digit"
MAX_ERROR_LENGTH: Final = 4_000
"""The maximum length of ``last_error``, a stored traceback or a progress message."""
SUSPICIOUS_REQUEUES: Final = 3
"""From this many requeues on, the log, ``check`` and the dashboard report that a job keeps killing its worker."""

MAX_ERRORS: Final = 10
"""How many failed attempts ``errors`` lists."""
PAYLOAD_CLEARED: Final = "payload_cleared"
"""The key in ``meta`` that marks a job whose payload was removed because of ``keep_payload=False``."""
ENDED_BY_STEP: Final = "ended_by_step"
"""The key in ``meta`` that marks a job which has ended because a step failed or a message did not arrive in time."""
RESULT_DROPPED: Final = "result_dropped"
"""The key in ``meta`` that marks a job whose return value could not be stored."""
HOOK_FOR: Final = "hook_for"
"""The key in ``meta`` that marks an ``on_failure`` job, and its replays, with the id of the job that has failed."""
OPAQUE_KEY: Final = "celery_message"
"""The key in a payload or in ``meta`` under which an integration stores serialized arguments.

The dashboard cannot mask single fields inside that text, so it hides all of it. Do not rename the key: stored jobs
have it.
"""
CANCEL_ATTRIBUTION: Final = "canceled"
"""The key in ``meta`` that says who canceled the job, and why."""
REPLAY_ATTRIBUTION: Final = "enqueued"
"""The key in the ``meta`` of a replay that says who asked for it, and why."""
PREDECESSORS: Final = "continues"
"""The key in the ``meta`` of a replay that lists the ids of the jobs that it continues, oldest first."""
INHERITED_META: Final = ("headers", "scheduled_at")
"""The keys in ``meta`` that a job passes on to its replay and to its ``on_failure`` job."""
REPLAY_KEY_PREFIX: Final = "replay:"
"""The prefix of the idempotency key of a replay. The id of the replayed job follows."""
CHANNEL: Final = "brooq"
"""The ``NOTIFY`` channel that wakes workers. Its payload is a topic, or `CANCEL_PREFIX` and the name of a worker."""
CANCEL_PREFIX: Final = "cancel:"
"""The prefix of a cancellation notification. It cannot clash with a topic, which has no colon."""
RESOLVE_WAKEUP: Final = "resolve:"
"""The ``NOTIFY`` payload that wakes the resolver, for a new job that has parents or for a message to a job."""
BLOCKED: Final = "blocked"
"""What listings and metrics show instead of ``pending`` for a job that waits for its parents."""


class OutcomeLabel(StrEnum):
    """The values of the ``outcome`` label of `brooq_settle_total`."""

    DONE = "done"
    FAILED = "failed"
    DEAD = "dead"
    CANCELED = "canceled"
    PRESERVED = "preserved"
    REQUEUED = "requeued"
    LOST = "lost"


class Enqueued(NamedTuple):
    """The result of enqueuing a job."""

    id: UUID
    """The id of the job's row. If its key already existed, it is that of the existing job."""
    created: bool
    """False if a job with this topic and key already existed."""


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


class Lease(NamedTuple):
    """Which worker owns a job, and until when."""

    worker: str
    """The worker's name, as it is stored in ``locked_by``."""
    until: datetime
    """When the lease expires, by the database's clock, unless it is renewed."""


class Progress(NamedTuple):
    """The arguments of `Claim.progress`."""

    done: float
    total: float | None
    message: str | None
