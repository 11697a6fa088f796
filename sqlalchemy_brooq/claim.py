"""The `Claim` that a handler gets: the data of its job, and how it learns of an interruption.

Jobs that are chained and callbacks that are added to a claim are kept here for whoever settles it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from sqlalchemy_brooq.errors import Interruption, LifecycleError
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.states import Lease
from sqlalchemy_brooq.util.forks import fork_safe_lock

_interrupting: Final = fork_safe_lock()
"""Prevents that a handler misses an interruption while it begins to wait."""
_adding: Final = fork_safe_lock()
"""Prevents that a thread adds something to a claim while the claim is closed."""


class Claim:
    """One attempt at a job. Its attributes can't be changed."""

    __slots__ = (
        "_callbacks",
        "_cause",
        "_chained",
        "_closed",
        "_meta",
        "_until",
        "_waker",
        "_worker",
        "attempt",
        "available_at",
        "claimed_at",
        "created_at",
        "id",
        "payload",
        "priority",
        "requeues",
        "topic",
    )

    id: UUID
    """The job's id. It is the same in all attempts, so it can serve as an idempotency key in other systems."""
    topic: str
    """The job's topic."""
    payload: Any
    """The JSON value that the producer has given; a copy for this attempt."""
    attempt: int
    """The number of this attempt, from 1: how many times the job has been claimed."""
    requeues: int
    """How many earlier attempts have ended with an expired lease."""
    priority: int
    """From -2 to 2; jobs with a higher priority run first."""
    created_at: datetime
    """When the transaction began that enqueued the job, by the database's clock. All times have a time zone."""
    available_at: datetime
    """The job was not allowed to run before this time."""
    claimed_at: datetime
    """When this attempt was claimed, by the database's clock."""
    _worker: str
    _until: datetime
    _cause: Interruption | None
    _waker: threading.Event | None
    _chained: tuple[Job, ...] | None
    _callbacks: tuple[Callable[[Any], Any], ...] | None
    _closed: bool
    """Set when nothing can be added any more, since it would be lost."""
    _meta: str
    """The row's ``meta`` as JSON text. The attribute is missing if that is NULL: see `annotate`."""

    def __init__(
        self,
        id: UUID,  # noqa: A002 - the column's name
        topic: str,
        payload: Any,
        attempt: int,
        requeues: int,
        priority: int,
        created_at: datetime,
        available_at: datetime,
        claimed_at: datetime,
        worker: str,
        until: datetime,
    ) -> None:
        put = object.__setattr__
        put(self, "id", id)
        put(self, "topic", topic)
        put(self, "payload", payload)
        put(self, "attempt", attempt)
        put(self, "requeues", requeues)
        put(self, "priority", priority)
        put(self, "created_at", created_at)
        put(self, "available_at", available_at)
        put(self, "claimed_at", claimed_at)
        put(self, "_worker", worker)
        put(self, "_until", until)
        put(self, "_cause", None)
        put(self, "_waker", None)
        put(self, "_chained", None)
        put(self, "_callbacks", None)

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"a Claim is a view: {name} can't be assigned")

    def __delattr__(self, name: str) -> None:
        raise AttributeError(f"a Claim is a view: {name} can't be deleted")

    def __repr__(self) -> str:
        return f"<Claim {self.topic} {self.id} attempt {self.attempt}>"

    @property
    def lease(self) -> Lease:
        """Which worker holds the job, and until when, by the database's clock. The lease is renewed while the
        handler runs.
        """
        return Lease(self._worker, self._until)

    @property
    def interrupted(self) -> bool:
        """Whether the handler should end, because the engine has interrupted it."""
        return self._cause is not None

    @property
    def cause(self) -> Interruption | None:
        """Why the engine has interrupted the handler; ``None`` if it has not."""
        return self._cause

    def check(self) -> None:
        """Raise the cause if the handler was interrupted. Call it between the steps of a long job.

        Raises:
            Interruption: One of its subclasses; the handler should end.
        """
        if self._cause is not None:
            raise self._cause

    def wait(self, seconds: float) -> None:
        """Sleep for *seconds*. If the handler is interrupted, stop sleeping and raise the cause.

        Only for plain handlers: in an ``async def`` handler it would block the event loop, so use ``asyncio.sleep``
        there.

        Raises:
            Interruption: One of its subclasses; the handler should end.
        """
        with _interrupting:
            if self._cause is None and self._waker is None:
                object.__setattr__(self, "_waker", threading.Event())
            waker = self._waker
        if waker is not None:
            waker.wait(seconds)
        self.check()

    def chain(self, *jobs: Job) -> None:
        """Enqueue *jobs* if this job succeeds, in the transaction that sets its state to ``done``.

        If one of them can't be enqueued, the transaction is rolled back, and this attempt has failed.

        Raises:
            TypeError: One of them is not a `Job`.
            LifecycleError: The handler has returned: a thread or a task that outlives it can't chain jobs.
        """
        for job in jobs:
            if not isinstance(job, Job):
                raise TypeError(f"chain() takes Job objects, not {type(job).__name__} {job!r}")
        with _adding:
            self._require_open("chain()")
            object.__setattr__(self, "_chained", (*(self._chained or ()), *jobs))

    def on_success(self, callback: Callable[[Any], Any]) -> None:
        """Call *callback* with a session if this job succeeds, in the transaction that sets its state to ``done``.

        If the callback raises, the transaction is rolled back, and this attempt has failed. In an ``async def`` handler
        of a queue with an ``AsyncEngine`` the callback must be ``async`` and gets an ``AsyncSession``. In all other
        cases it is a plain function, gets a ``Session``, and runs on a thread.

        Raises:
            TypeError: *callback* can't be called.
            LifecycleError: The handler has returned.
        """
        if not callable(callback):
            raise TypeError(f"on_success() takes a function, not {type(callback).__name__} {callback!r}")
        with _adding:
            self._require_open("on_success()")
            object.__setattr__(self, "_callbacks", (*(self._callbacks or ()), callback))

    def _require_open(self, what: str) -> None:
        if getattr(self, "_closed", False):
            raise LifecycleError(f"{what} came too late: the handler of {self.topic} {self.id} has returned")


def interrupt(claim: Claim, cause: Interruption) -> None:
    """Set the cause of an interruption, and wake the handler if it waits. A later cause replaces an earlier one."""
    with _interrupting:
        object.__setattr__(claim, "_cause", cause)
        waker = claim._waker  # noqa: SLF001 - this module owns it
    if waker is not None:
        waker.set()


def set_lease_end(claim: Claim, until: datetime) -> None:
    """Set the new end of the lease of *claim*."""
    object.__setattr__(claim, "_until", until)


def set_meta(claim: Claim, meta: str) -> None:
    """Set the ``meta`` of the claim's row, as JSON text."""
    object.__setattr__(claim, "_meta", meta)


def meta_of(claim: Claim) -> str | None:
    """Return the ``meta`` of the claim's row as JSON text; ``None`` if it has none. The text may be any JSON."""
    found: str | None = getattr(claim, "_meta", None)
    return found


def has_effects(claim: Claim) -> bool:
    """Return whether *claim* has jobs or callbacks, which the settling transaction has to run. If not, close the
    claim: from then on nothing can be added.
    """
    with _adding:
        has_some = bool(claim._chained or claim._callbacks)  # noqa: SLF001 - this module owns them
        if not has_some:
            object.__setattr__(claim, "_closed", True)
        return has_some


def callback(claim: Claim, number: int) -> Callable[[Any], Any] | None:
    """Return the function that was added to *claim* as *number*, from 0. If there is none, close the claim."""
    with _adding:
        added = claim._callbacks or ()  # noqa: SLF001 - this module owns it
        if number < len(added):
            return added[number]
        object.__setattr__(claim, "_closed", True)
        return None


def chained(claim: Claim) -> tuple[Job, ...]:
    """Return the jobs to enqueue if the job succeeds. These are all of them once *claim* is closed."""
    return claim._chained or ()  # noqa: SLF001 - this module owns it
