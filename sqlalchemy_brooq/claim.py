"""The `Claim` that a handler receives: its job's data, interruptions, and follow-up work.

Jobs are claimed by `worker.services.dispatcher`, with the statements in `db.sql.claim`.
"""

from __future__ import annotations

import json
import math
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import InitVar, dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, Final, ParamSpec, Protocol, TypeVar, cast, overload
from uuid import UUID

from sqlalchemy import Select
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq.errors import Interruption, LifecycleError, mark_misuse
from sqlalchemy_brooq.models import Job, read_headers, read_predecessors
from sqlalchemy_brooq.states import Lease, Parent, Progress
from sqlalchemy_brooq.util.durations import DurationLike, parse_timeout
from sqlalchemy_brooq.util.forks import fork_safe_lock

_P = ParamSpec("_P")
_R = TypeVar("_R")

_lock: Final = fork_safe_lock()
"""Protects the state of all claims, which is cheaper than creating a lock per job."""

running_claim: Final[ContextVar[Claim | None]] = ContextVar("brooq_claim", default=None)
"""The claim of the handler that runs in the current context.

Each attempt has its own context, so the variable is never reset.
"""


@dataclass(frozen=True, eq=False)
class Claim:
    """One attempt at a job. Its attributes are read-only.

    A pickled claim is a snapshot: it is not interrupted later, and rejects `chain` and `on_success`.
    """

    id: UUID
    """The job's ID. It is the same in all attempts, but a replay has a new one; see `original_id`."""
    topic: str
    """The job's topic."""
    payload: Any
    """The job's JSON payload, decoded for this attempt."""
    attempt: int
    """The number of this attempt, from 1. The count starts again with each attempt that makes progress."""
    requeues: int
    """How many of the earlier attempts in that count ended with an expired lease."""
    priority: int
    """From -2 to 2; jobs with a higher priority run first."""
    created_at: datetime
    """When the enqueuing transaction began. All timestamps are timezone-aware and come from the database's clock."""
    available_at: datetime
    """The earliest time at which the job was allowed to run."""
    claimed_at: datetime
    """When this attempt was claimed."""
    worker: InitVar[str]
    until: InitVar[datetime]
    _state: ClaimState = field(init=False)

    def __post_init__(self, worker: str, until: datetime) -> None:
        object.__setattr__(self, "_state", ClaimState(worker, until))

    def __repr__(self) -> str:
        return f"<Claim {self.topic} {self.id} attempt {self.attempt}>"

    @property
    def original_id(self) -> UUID:
        """The ID that this job had before it was replayed, however often, or `id` if it is not a replay.

        A replay that starts over has a new one. Build the idempotency keys for other systems from it, so that a
        replay which continues the job does not repeat a payment.
        """
        return next(iter(read_predecessors(self._state.read_meta())), self.id)

    @property
    def headers(self) -> Mapping[str, str]:
        """The job's headers, from ``Job(headers=...)`` and the `on_enqueue` hooks."""
        return read_headers(self._state.read_meta())

    @property
    def scheduled_at(self) -> datetime | None:
        """The time of the schedule's tick that created this job, or the job whose hook it is; otherwise ``None``."""
        try:
            return datetime.fromisoformat(self._state.read_meta()["scheduled_at"])
        except (KeyError, TypeError, ValueError):
            return None

    @property
    def lease(self) -> Lease:
        """Which worker owns the job, and until when. The lease is renewed while the handler runs."""
        return Lease(self._state.worker, self._state.locked_until)

    @property
    def max_attempts(self) -> int:
        """How many failed attempts make the job dead. Expired leases do not count, so `attempt` can exceed this."""
        return self._state.max_attempts

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job has no attempts left if this one fails now. Progress makes this attempt the first again."""
        return counted_attempts(self) >= self.max_attempts

    @property
    def interrupted(self) -> bool:
        """Whether the worker has asked the handler to stop."""
        return self._state.cause is not None

    @property
    def cause(self) -> Interruption | None:
        """Why the handler was interrupted, or ``None`` if it was not."""
        return self._state.cause

    def check(self) -> None:
        """Raise `cause` if the handler was interrupted. Call this between the steps of a long job.

        Raises:
            Interruption: The handler should stop.
        """
        if self._state.cause is not None:
            raise self._state.cause

    def wait(self, seconds: DurationLike | float) -> None:
        """Sleep for *seconds*, raising `cause` as soon as the handler is interrupted.

        This blocks the thread. In an ``async def`` handler, use ``asyncio.sleep`` instead.

        Args:
            seconds: A number of seconds, a ``timedelta``, or a string such as ``"500ms"``.

        Raises:
            Interruption: The handler should stop.
            ValueError: *seconds* is invalid.
        """
        try:
            timeout = parse_timeout(seconds)
        except ValueError as error:
            mark_misuse(error)
            raise
        with _lock:
            self.check()
            wakeup = self._state.wakeup = self._state.wakeup or threading.Event()
        wakeup.wait(timeout)
        self.check()

    def progress(self, done: float, total: float | None = None, message: str | None = None) -> None:
        """Report the job's progress. This never blocks, so call it as often as you like, also from async code.

        The worker writes the latest values to ``job.progress`` about once a second, and with the attempt's outcome.

        Args:
            done: The finished amount of work, in any unit.
            total: The whole amount, if known.
            message: What the job is doing. The first 4,000 characters are stored.

        Raises:
            TypeError: *done* or *total* is not a number, or *message* is not a string.
            ValueError: *done* or *total* is infinite or NaN.
        """
        try:
            is_finite = math.isfinite(done) and (total is None or math.isfinite(total))
        except TypeError as error:
            mark_misuse(error)
            raise
        if not is_finite:
            raise mark_misuse(ValueError(f"done and total must be finite, got {done} and {total}"))
        if message is not None and not isinstance(message, str):
            raise mark_misuse(TypeError(f"message must be a string, got {type(message).__name__}"))
        self._state.progress = Progress(done, total, message)

    def chain(self, *jobs: Job) -> None:
        """Enqueue *jobs* if this job succeeds, in the transaction that marks it ``done``.

        If one of them cannot be enqueued, the transaction is rolled back and the attempt fails.

        Raises:
            TypeError: An argument is not a `Job`.
            LifecycleError: The handler has already returned, or the caller is the function of a step.
        """
        for job in jobs:
            if not isinstance(job, Job):
                raise mark_misuse(TypeError(f"chain() expects Job objects, got {type(job).__name__}"))
        with _lock:
            self._require_open("chain()")
            self._state.chained += jobs

    def on_success(self, callback: Callable[[Any], Any]) -> None:
        """Call *callback* with a session if this job succeeds, in the transaction that marks it ``done``.

        If the callback raises, the transaction is rolled back and the attempt fails. In an ``async def`` handler of a
        queue with an ``AsyncEngine``, the callback must be ``async`` and receives an ``AsyncSession``. Otherwise it
        must be a sync function, receives a ``Session`` and runs in a thread.

        Raises:
            TypeError: *callback* is not callable.
            LifecycleError: The handler has already returned, or the caller is the function of a step.
        """
        if not callable(callback):
            raise mark_misuse(TypeError(f"on_success() expects a callable, got {type(callback).__name__}"))
        with _lock:
            self._require_open("on_success()")
            self._state.callbacks += (callback,)

    def next_batch(self, session: Session, statement: Select[*tuple[Any, ...]], size: int = 1000) -> list[Any]:
        """Return the next rows of *statement* in primary key order. Call it once, in a transactional handler.

        When the handler returns, its writes commit together with the position after these rows. If more rows may
        follow, the job becomes ``pending`` with new attempts, and the handler is called again. Otherwise it is
        ``done``. Such a handler cannot use `chain` or `on_success`.

        If the query waits for a lock for half a second, it raises `PreserveAttempt`, and the batch is retried later.
        The errors below make the job ``dead``. Any error of this method fails the attempt, even if it is caught.

        Args:
            session: The session that was passed to the handler.
            statement: A ``select`` that has the primary key of its first table once per row. It must not have
                ``ORDER BY``, ``LIMIT``, ``OFFSET`` or ``SKIP LOCKED``. What combines rows of different keys, such as a
                window function, must be in a subquery.
            size: The number of rows in a batch. Concurrent changes can make one shorter or longer.

        Returns:
            Instances for a ``select`` of one entity, and otherwise rows. The list may be empty.

        Raises:
            LifecycleError: This is the second call or another session, the handler is not transactional, or the
                job's earlier batches had another table or key.
            TypeError: *session* or *statement* has the wrong type.
            ValueError: *statement* or *size* is invalid.
        """
        with self._batch() as batch:
            return batch.fetch(session, statement, size)

    async def anext_batch(
        self, session: AsyncSession, statement: Select[*tuple[Any, ...]], size: int = 1000
    ) -> list[Any]:
        """`next_batch` for an async handler."""
        with self._batch() as batch:
            return await batch.afetch(session, statement, size)

    @contextmanager
    def _batch(self) -> Iterator[Batch]:
        try:
            if self._state.batch is None:
                raise LifecycleError("next_batch() only works inside a handler that has transactional=True")  # noqa: TRY301
            yield self._state.batch
        except BaseException as error:
            self._state.batch_error = self._state.batch_error or error
            raise

    def parents(self) -> list[Parent]:
        """Query the jobs in this job's ``depends_on`` and then ``after``, in the order in which they were listed.

        The copy of a replayed parent takes the place of its original. Deleted parents are omitted. The parent of an
        ``on_failure`` job is the job that has failed, even if that was replayed.

        This blocks the thread. In an ``async def`` handler, use `aparents` instead.

        Raises:
            Interruption: The handler should stop.
            LifecycleError: The handler has already returned.
        """
        return self._steps().parents()

    async def aparents(self) -> list[Parent]:
        """`parents` for an async handler."""
        return await self._steps().aparents()

    def step(self, name: str, function: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Call ``function(*args, **kwargs)`` and store its result. Later attempts get that result without a call.

        A step runs at least once: if the worker dies before the result is stored, it runs again. A new result is
        progress, which renews the job's attempts and restarts its time limits. Calls to `chain` and `on_success` belong
        to one attempt, so inside *function* they make the job ``dead``.

        If *function* raises an ``Exception`` that the task's options would retry, the attempt ends with that exception,
        and the handler does not see it. Otherwise the failure is final, and is stored like a result.

        Args:
            name: Identifies the step within the job: 1 to 255 characters.
            function: Returns a value that could be the argument of a task.
            args: Its positional arguments.
            kwargs: Its keyword arguments.

        Returns:
            The stored result, also the first time, converted to the return annotation of *function*. If there is no
            annotation or the result does not fit it, this is its JSON form. The worker warns if that changes the value.

        Raises:
            StepFailed: The function has failed for good, in this attempt or in an earlier one.
            Suspended: The step will be retried, or another step has ended the attempt. Let this exception propagate.
            Interruption: The handler was interrupted, or the worker is stopping and starts no further step.
            LifecycleError: *name* was already used in this attempt, or the handler is transactional or async. The job
                is then ``dead``, even if you catch this.
            PayloadError: The result cannot be stored as JSON, or would arrive as a ``dict`` because it does not fit
                its annotated dataclass or model. The job is then ``dead``, even if you catch this.
        """
        return cast("_R", self._steps().step(name, partial(function, *args, **kwargs)))

    @overload
    async def astep(
        self, name: str, function: Callable[_P, Awaitable[_R]], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> _R: ...
    @overload
    async def astep(self, name: str, function: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R: ...
    async def astep(self, name: str, function: Callable[_P, Any], /, *args: _P.args, **kwargs: _P.kwargs) -> Any:
        """`step` for an async handler. A sync *function* runs in a thread. Steps may run concurrently."""
        return await self._steps().astep(name, partial(function, *args, **kwargs))

    def sleep(self, name: str, duration: DurationLike) -> None:
        """End this attempt without counting it, and run the handler again after *duration*.

        The handler then restarts from the top. Finished steps and sleeps return at once; all other code runs again.

        Args:
            name: Identifies the sleep among the steps of the job.
            duration: A ``timedelta``, or a string such as ``"1d"``. Only the value of the first call counts. A
                negative duration counts as zero.

        Raises:
            Suspended: The sleep has not finished. Let this exception propagate.
            LifecycleError: As for `step`.
            ValueError: *duration* is invalid.
        """
        self._steps().sleep(name, duration)

    async def asleep(self, name: str, duration: DurationLike) -> None:
        """`sleep` for an async handler. It lets concurrent steps finish before it ends the attempt."""
        await self._steps().asleep(name, duration)

    def receive(self, name: str, *, timeout: DurationLike) -> Any:
        """Return the JSON value of the message *name*, which `send` may have stored at any time.

        If there is none yet, the attempt ends as in `sleep`. The handler restarts from the top when the message has
        arrived or *timeout* has passed. All later attempts get the same value, or the same ``TimeoutError``. Receiving
        the message for the first time is progress, like the result of a `step`.

        Args:
            name: Identifies the message within the job: 1 to 255 characters. A step may have the same name.
            timeout: A ``timedelta``, or a string such as ``"3d"``. It counts from the first call, whose value is used.
                A negative duration counts as zero.

        Raises:
            Suspended: The message has not arrived yet. Let this exception propagate.
            TimeoutError: It has not arrived in time. Unless you catch this, the job is ``dead``, and its replay waits
                again.
            LifecycleError: As for `step`.
            ValueError: *name* or *timeout* is invalid.
        """
        return self._steps().receive(name, timeout)

    async def areceive(self, name: str, *, timeout: DurationLike) -> Any:  # noqa: ASYNC109 - it outlasts the attempt
        """`receive` for an async handler. It lets concurrent steps finish before it ends the attempt."""
        return await self._steps().areceive(name, timeout)

    def _steps(self) -> Steps:
        state = self._state
        with _lock:
            self.check()
            if state.closed or state.open_steps is None:
                raise LifecycleError("steps and parents are only available while the handler runs, in its process")
            state.steps = state.steps or state.open_steps(self)
            return state.steps

    def _require_open(self, method: str) -> None:
        if self._state.closed:
            raise LifecycleError(f"{method} was called after the handler of {self.topic} {self.id} had returned")
        if self._state.steps is not None:
            self._state.steps.require_outside_step(method)


class Steps(Protocol):
    """The worker's implementation of steps, sleeps, waits and `Claim.parents`."""

    def finish(self, error: BaseException | None) -> BaseException | None: ...  # noqa: D102
    async def afinish(self, error: BaseException | None) -> BaseException | None: ...  # noqa: D102
    def take_ending(self) -> BaseException | None: ...  # noqa: D102
    def is_due_to_failure(self, error: BaseException) -> bool: ...  # noqa: D102
    def find_failed_attempt(self, error: BaseException) -> int | None: ...  # noqa: D102
    def require_outside_step(self, method: str) -> None: ...  # noqa: D102
    def parents(self) -> list[Parent]: ...  # noqa: D102
    async def aparents(self) -> list[Parent]: ...  # noqa: D102
    def step(self, name: str, function: Callable[[], Any]) -> Any: ...  # noqa: D102
    async def astep(self, name: str, function: Callable[[], Any]) -> Any: ...  # noqa: D102
    def sleep(self, name: str, duration: DurationLike) -> None: ...  # noqa: D102
    async def asleep(self, name: str, duration: DurationLike) -> None: ...  # noqa: D102
    def receive(self, name: str, duration: DurationLike) -> Any: ...  # noqa: D102
    async def areceive(self, name: str, duration: DurationLike) -> Any: ...  # noqa: D102


class Batch(Protocol):
    """The worker's implementation of `Claim.next_batch` and `Claim.anext_batch`."""

    def fetch(self, session: Any, statement: Any, size: int) -> list[Any]: ...  # noqa: D102
    async def afetch(self, session: Any, statement: Any, size: int) -> list[Any]: ...  # noqa: D102


@dataclass(slots=True)
class ClaimState:
    """The mutable part of a claim, shared by the handler and the worker."""

    worker: str
    locked_until: datetime
    meta: str | None = None
    """The job's ``meta`` column as JSON text."""
    max_attempts: int = 1
    expires_at: float | None = None
    """The job's ``expires_at`` as a Unix timestamp."""
    size: int = 0
    """The length of the job's ``payload`` and ``meta`` as JSON text."""
    payload_rejected: bool = False
    """Whether the payload could not be converted to the handler's arguments, so that the handler was never called."""
    met_read_only_server: bool = False
    """Whether a read-only server has rejected a write of this attempt, as happens after a switchover."""
    progress: Progress | None = None
    duration: float | None = None
    """Seconds from the start of the handler until the outcome was decided."""
    cause: Interruption | None = None
    wakeup: threading.Event | None = None
    """The event that `Claim.wait` sleeps on and `interrupt` sets. The first call of `Claim.wait` creates it."""
    open_steps: Callable[[Claim], Steps] | None = None
    steps: Steps | None = None
    """The result of `open_steps`, which is called on the handler's first step, sleep, wait or `Claim.parents`."""
    watch_sessions: Callable[[Claim, Sequence[Session]], AbstractContextManager[None]] | None = None
    """Returns a context manager that warns if its block discards the uncommitted writes of the given sessions."""
    step_listeners: tuple[Callable[[str, BaseException], None], ...] = ()
    """Callbacks that get the name and the exception of a failed step, if the attempt does not end with that exception.

    Middleware never sees such an exception, so the Sentry integration listens here.
    """
    has_progressed: bool = False
    """Whether this attempt has stored the result of a step or received a message.

    Such progress restarts the count of attempts in the job's row, so the current attempt counts as the first.
    """
    batch: Batch | None = None
    """The implementation of `Claim.next_batch`. It is only set while a transactional handler runs."""
    batch_error: BaseException | None = None
    """The first exception that `Claim.next_batch` has raised. It fails the attempt even if the handler catches it."""
    chained: tuple[Job, ...] = ()
    callbacks: tuple[Callable[[Any], Any], ...] = ()
    has_returned: bool = False
    """Whether the handler and its middleware have returned or raised, so that they no longer use any session."""
    closed: bool = False
    """Whether `Claim.chain` and `Claim.on_success` raise, because the worker would no longer see what they add."""

    def __reduce__(self) -> tuple[Any, ...]:
        # A pickled copy, as in a process pool, is closed: the worker would never see its chained jobs and callbacks.
        attempts: dict[str, Any] = {"max_attempts": self.max_attempts, "has_progressed": self.has_progressed}
        create = partial(ClaimState, cause=self.cause, closed=True, **attempts)
        return create, (self.worker, self.locked_until, self.meta)

    def read_meta(self) -> dict[str, Any]:
        """Return the job's ``meta`` as a dict. It is empty if plain SQL has stored anything but a JSON object."""
        try:
            meta = json.loads(self.meta or "{}")
        except (ValueError, RecursionError):
            return {}
        return meta if isinstance(meta, dict) else {}

    def interrupt(self, cause: Interruption) -> None:
        """Ask the handler to stop because of *cause*, replacing an earlier cause, and wake it from `Claim.wait`."""
        with _lock:
            self.cause = cause
        if self.wakeup is not None:
            self.wakeup.set()

    def try_close(self) -> bool:
        """Set `closed` unless there are ``on_success`` callbacks, and return whether the claim is now closed.

        A callback may still chain jobs or add callbacks, so `drain_callbacks` closes the claim in that case.
        """
        with _lock:
            self.closed = not self.callbacks
            return self.closed

    def drain_callbacks(self) -> Iterator[Callable[[Any], Any]]:
        """Yield the ``on_success`` callbacks in order, including any that they add, and then set `closed`."""
        while not self.closed:
            with _lock:
                pending, self.callbacks = self.callbacks, ()
                self.closed = not pending
            yield from pending


def current_claim() -> Claim:
    """Return the `Claim` of the running attempt, in a task, handler or middleware and in all that they call.

    It is a context variable: asyncio tasks inherit it, and a new thread needs ``contextvars.copy_context()``.

    Raises:
        LookupError: No attempt is running in this context, for example because a task was called directly.
    """
    claim = running_claim.get()
    if claim is None:
        raise LookupError(
            "current_claim() was called outside a job, as when a task is called directly:"
            " enqueue it with session.add(task.job(...)), or use testing.fake_claim() in a test"
        )
    return claim


def counted_attempts(claim: Claim) -> int:
    """Return how many attempts count towards ``max_attempts`` and the backoff, including that of *claim*."""
    return 1 if claim_state(claim).has_progressed else claim.attempt - claim.requeues


def claim_state(claim: Claim) -> ClaimState:
    """Return the mutable state of *claim*, which is not part of the public API."""
    return claim._state  # noqa: SLF001
