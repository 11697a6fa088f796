"""The attempts of a worker, from the claim until the outcome is written.

The handler, the watchdog and the heartbeat race to decide an attempt's outcome. The first to call
`Attempt.begin_settling` or `Attempt.abandon` wins, and passes the outcome to the `AttemptTracker`.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from enum import Enum, auto
from typing import Any, Final, Protocol

from sqlalchemy_brooq.claim import Claim, claim_state, counted_attempts
from sqlalchemy_brooq.config.options import ResolvedOptions
from sqlalchemy_brooq.db.connection import LoginHistory
from sqlalchemy_brooq.errors import Interruption, LeaseLost
from sqlalchemy_brooq.models.outcomes import RELEASED, Outcome
from sqlalchemy_brooq.payload import ReturnType
from sqlalchemy_brooq.states import Event, JobState, Progress
from sqlalchemy_brooq.telemetry.logs import format_traceback
from sqlalchemy_brooq.util.forks import fork_safe_lock
from sqlalchemy_brooq.worker.claiming.limits import LimitedTopics
from sqlalchemy_brooq.worker.execution import retry
from sqlalchemy_brooq.worker.execution.events import EventReporter
from sqlalchemy_brooq.worker.execution.middleware import Middleware
from sqlalchemy_brooq.worker.store import MAX_CHUNK_SIZE
from sqlalchemy_brooq.worker.wakeup import Wakeup

_MAX_CHUNK_CHARS: Final = 2**23
"""Total length of the results at which a chunk of outcomes is full."""

_lock: Final = fork_safe_lock()
"""Protects the state of all attempts. A single lock is cheaper than creating a lock per job."""


@dataclass(frozen=True, slots=True)
class Handler:
    """A registered handler."""

    topic: str
    function: Callable[..., Any]
    options: ResolvedOptions
    is_async: bool
    is_task: bool = False
    middleware: tuple[Middleware, ...] = ()
    """The middleware that matches the topic, outermost first."""
    return_type: ReturnType | None = None
    lock_topic: str | None = None
    """The topic whose lock and rate limit tokens this topic shares, for an extension."""


class Stage(Enum):
    """The progress of an attempt in this process."""

    WAITING = auto()
    """Claimed, and waiting for a free slot."""
    RUNNING = auto()
    SETTLING = auto()
    """The outcome is decided but not yet written."""
    FINISHED = auto()
    """The outcome was written, or never will be."""


class Abortable(Protocol):
    """The connection of an attempt's transaction."""

    def abort(self) -> object:
        """Break the connection. May be called from any thread."""


@dataclass(slots=True, eq=False)
class Attempt:
    """The worker's view of one claim. All times are `time.monotonic` values."""

    claim: Claim
    handler: Handler
    lease_end: float
    """When the lease expires. This is a lower bound: by the database's clock, the lease lasts slightly longer."""
    stage: Stage = Stage.WAITING
    submitted_at: float = 0.0
    start_by: float = math.inf
    """The job's ``expires_at``, after which the handler must not start. Like `lease_end`, this is a lower bound."""
    started_at: float = 0.0
    progressed_at: float = 0.0
    """When a step or a message was last stored. The time limits count from then."""
    discards_thread: bool = False
    """Whether the handler may have left its thread in a state that must not reach another job."""
    written_progress: Progress | None = None
    interrupted_at: float | None = None
    hung: bool = False
    """Whether the handler was still running ``watchdog_grace`` after its interruption."""
    is_abandoned: bool = False
    """Whether the outcome was decided without waiting for the handler."""
    connecting: bool = False
    """Whether a transactional handler still waits for its connection, or never got it and was not called."""
    outcome: Outcome | None = None
    rejections: int = 0
    """How many times the database has rejected the outcome."""
    unconfirmed: dict[JobState, Outcome] | None = None
    """Outcomes that were sent without a response. One of them may have been written."""
    fenced_out: bool = False
    """Whether the fence rejected the attempt's transaction."""
    transaction_failed: bool = False
    """Whether the attempt's transaction failed outside of the handler, or a statement for its steps failed.

    ``retry_on`` does not apply to such errors.
    """
    # The task or thread that receives an interruption. If both are None, the handler has to check its claim.
    _task: asyncio.Task[None] | None = None
    _thread: InterruptibleThread | None = None
    # The connection of the attempt's transaction is in the first field while application code uses it, and in the
    # second while the worker waits for a response.
    _handler_connection: Abortable | None = None
    _watched_connection: Abortable | None = None
    _watched_since: float = 0.0
    _max_wait: float | None = None

    def __post_init__(self) -> None:
        state = claim_state(self.claim)
        state.max_attempts = self.handler.options.max_attempts
        if state.expires_at is not None:  # the end of the lease is known on both clocks
            self.start_by = self.lease_end + (state.expires_at - state.locked_until.timestamp())

    @property
    def _is_decided(self) -> bool:
        return self.stage is Stage.SETTLING or self.stage is Stage.FINISHED

    def start(self) -> bool:
        """Mark the attempt as running. Return False if it was concluded or expired, or may have lost its lease."""
        with _lock:
            now = time.monotonic()
            if self._is_decided or now >= self.start_by or now >= self.lease_end:
                return False
            self.stage = Stage.RUNNING
            self.started_at = now
            return True

    def start_connecting(self) -> None:
        """Note that the handler will be called once it has a connection."""
        with _lock:
            self.connecting = not self._is_decided

    def finish_connecting(self) -> bool:
        """Restart the timeouts now that the handler has a connection. Return False if the attempt was given up."""
        with _lock:
            if self.connecting and self._is_decided:
                return False
            self.connecting, self.started_at = False, time.monotonic()
            return True

    def begin_settling_if_waiting(self) -> bool:
        """Like `begin_settling`, but return False if the handler has started."""
        with _lock:
            if self.stage is not Stage.WAITING:
                return False
            self.stage = Stage.SETTLING
            return True

    def begin_settling(self) -> bool:
        """Return whether the caller gets to decide the outcome. Only the first call returns True."""
        with _lock:
            if self._is_decided:
                return False
            self.stage = Stage.SETTLING
            return True

    def add_details(self, outcome: Outcome) -> Outcome:
        """Record the duration, and return *outcome* with the latest progress and the effect of ``keep_payload``."""
        state = claim_state(self.claim)
        if self.started_at:
            state.duration = time.monotonic() - self.started_at
        clear_payload = not self.handler.options.keep_payload and outcome.event is Event.DONE
        if state.progress or clear_payload:
            return replace(outcome, progress=state.progress or outcome.progress, clear_payload=clear_payload)
        return outcome

    def interrupt(self, cause: Interruption) -> bool:
        """Ask the handler to stop. Return False if the attempt is already concluded."""
        return self._interrupt(cause, abandon=False)

    def abandon(self, cause: Interruption) -> bool:
        """Interrupt the handler and `begin_settling` the attempt without waiting for it."""
        return self._interrupt(cause, abandon=True)

    def abandon_if_connecting(self, cause: Interruption) -> bool:
        """Like `abandon`, but only while the attempt is `connecting`. Its handler is then never called."""
        return self._interrupt(cause, abandon=True, if_connecting=True)

    def _interrupt(self, cause: Interruption, *, abandon: bool, if_connecting: bool = False) -> bool:
        with _lock:
            if self._is_decided or (if_connecting and not self.connecting):
                return False
            if abandon:
                self.is_abandoned = True
                self.stage = Stage.SETTLING
            if self.interrupted_at is None:
                self.interrupted_at = time.monotonic()
            claim_state(self.claim).interrupt(cause)
            thread = self._thread if self._thread and self._thread.accepts_exceptions else None
        if thread is not None:
            thread.throw(cause)
        self._cancel_task()
        return True

    def attach_task(self, task: asyncio.Task[None]) -> None:
        """Deliver interruptions by canceling *task*, which runs the async handler."""
        self._task = task
        if self.claim.interrupted:  # the interruption came before the task existed
            self._cancel_task()

    def detach_task(self) -> None:
        """Forget the handler's task, so that interruptions no longer cancel it. This also avoids a reference cycle."""
        self._task = None

    def cancel_task_later(self, seconds: float) -> None:
        """Cancel the handler's task if it is still running after *seconds*, unless it is the calling task."""
        if (task := self._task) is not None and task is not asyncio.current_task():
            task.get_loop().call_later(seconds, task.cancel)

    def _cancel_task(self) -> None:
        def cancel(task: asyncio.Task[None]) -> None:
            # This runs in the loop, so the handler cannot finish between the check and the cancellation.
            if self.stage is Stage.RUNNING or self.is_abandoned:
                task.cancel()

        if (task := self._task) is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                task.get_loop().call_soon_threadsafe(cancel, task)

    @contextlib.contextmanager
    def raising_interruptions(self) -> Iterator[None]:
        """Raise interruptions asynchronously in this thread inside the block, for ``interrupt="raise"``."""
        thread = self._thread = InterruptibleThread()
        try:
            self.claim.check()
            yield
        finally:
            thread.accepts_exceptions, self._thread = False, None
            thread.discard_pending()

    @contextlib.contextmanager
    def deferring_interruptions(self) -> Iterator[None]:
        """Suspend `raising_interruptions` until the end of the block."""
        thread = self._thread
        if thread is None or not thread.accepts_exceptions or self.claim.interrupted:
            yield
            return
        thread.accepts_exceptions = False
        try:
            yield
        finally:
            thread.accepts_exceptions = True
            self.claim.check()

    def mark_unconfirmed(self, outcome: Outcome) -> None:
        """Remember that *outcome* was sent to the database and may have been written."""
        self.unconfirmed = {**(self.unconfirmed or {}), outcome.state: outcome}

    def lend_connection(self, connection: Abortable) -> None:
        """Note that application code uses *connection*, which `disconnect` may then abort."""
        with _lock:
            self._handler_connection, self._watched_connection = connection, None

    def watch_connection(self, connection: Abortable, max_wait: float | None = None) -> None:
        """Note that the worker waits for a response on *connection*, which `abort_if_stalled` may then abort.

        This disables `disconnect`, because the pool may soon hand the connection to another thread.
        """
        with _lock:
            self._handler_connection, self._watched_connection = None, connection
            self._watched_since, self._max_wait = time.monotonic(), max_wait

    def forget_connection(self) -> None:
        """Note that there is no connection to abort."""
        with _lock:
            self._handler_connection = self._watched_connection = None

    @property
    def uses_connection(self) -> bool:
        """Whether application code is running in the attempt's transaction."""
        return self._handler_connection is not None

    @property
    def awaits_database(self) -> bool:
        """Whether the worker waits for a response in the attempt's transaction."""
        return self._watched_connection is not None

    def abort_if_stalled(self, timeout: float) -> None:
        """Abort the watched connection if the server has not responded for *timeout* seconds.

        If `watch_connection` was given a shorter ``max_wait``, that limit applies instead.
        """
        with _lock:
            if self._max_wait is not None:
                timeout = min(timeout, self._max_wait)
            deadline = self._watched_since + timeout
            if self._watched_connection is not None and time.monotonic() >= deadline:
                self._watched_connection.abort()
                self._watched_connection = None

    def disconnect(self) -> bool:
        """Abort the connection that the handler is using. Return False if there is none."""
        with _lock:
            connection, self._handler_connection = self._handler_connection, None
            if connection is not None:
                connection.abort()
            return connection is not None


class InterruptibleThread:
    """The current thread, in which other threads can raise an exception."""

    def __init__(self) -> None:
        self.accepts_exceptions = True
        self._id = ctypes.c_ulong(threading.get_ident())
        self._lock = threading.Lock()

    def throw(self, cause: BaseException) -> None:
        """Raise an exception of the class of *cause* in the thread, when it next runs Python code."""
        with self._lock:
            if self.accepts_exceptions:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(self._id, ctypes.py_object(type(cause)))

    def discard_pending(self) -> None:
        """Wait for a concurrent `throw`, and discard its exception if it was not raised yet."""
        # Replace it with an exception that is caught here. After clearing it with NULL, Python 3.11 would loop forever
        # if a trace function is set, as by coverage.py or a debugger.
        with self._lock, contextlib.suppress(InterruptedError):
            while ctypes.pythonapi.PyThreadState_SetAsyncExc(self._id, ctypes.py_object(InterruptedError)):
                pass


class AttemptTracker:
    """The attempts whose leases a worker holds: waiting, running, or with an unwritten outcome.

    Args:
        worker: The worker's name, as stored in ``locked_by``.
        reporter: Is notified when an attempt finishes.
        dispatcher: Is woken when an outcome is ready to be written.
        resolver: Is woken when a committed outcome may release a blocked job, or needs a failure hook.
        limited: The topics with limits. Is told when an attempt finishes, because its topic may have room again.
    """

    def __init__(
        self,
        worker: str,
        reporter: EventReporter,
        dispatcher: Wakeup,
        resolver: Wakeup,
        limited: LimitedTopics,
    ) -> None:
        self.worker = worker
        self.reporter = reporter
        self.outcomes = OutcomeBuffer(dispatcher)
        self.logins = LoginHistory()
        """Login failures on connections from the application's pool, which the attempts' transactions use."""
        self.is_stopping = False
        """Whether the worker's grace period has begun."""
        self.recycling: threading.Event | None = None
        """Setting it has the process exit once its running jobs have ended. ``None`` if handlers may not do that."""
        self._resolver = resolver
        self._limited = limited
        self._lock = threading.Lock()
        # An ordered set. It is not keyed by job ID, because a worker may hold two attempts at the same job.
        self._attempts: dict[Attempt, None] = {}

    def __len__(self) -> int:
        return len(self._attempts)

    def all(self) -> list[Attempt]:
        """Return a snapshot of the attempts."""
        with self._lock:
            return list(self._attempts)

    def add(self, attempts: Iterable[Attempt]) -> None:
        """Track newly claimed attempts."""
        with self._lock:
            self._attempts.update(dict.fromkeys(attempts))

    def remove(self, attempts: Collection[Attempt]) -> None:
        """Stop tracking *attempts*, so that their leases are no longer renewed."""
        with self._lock:
            for attempt in attempts:
                attempt.stage = Stage.FINISHED
                self._attempts.pop(attempt, None)
        self._limited.note_jobs_ended(attempt.handler.topic for attempt in attempts)

    def wake_resolver(self) -> None:
        """Have the resolver look for work, such as blocked jobs whose parents have ended."""
        self._resolver.set()

    def settle(self, attempt: Attempt, outcome: Outcome) -> None:
        """Pass the outcome of a concluded attempt to the dispatcher."""
        attempt.outcome = attempt.add_details(outcome)
        self.outcomes.put(attempt)

    def fail(self, attempt: Attempt, error: BaseException, min_delay: timedelta | None = None) -> None:
        """Settle a concluded attempt as failed. A retry waits for at least *min_delay*."""
        claim, options = attempt.claim, attempt.handler.options
        outcome = (
            retry.permanent_failure(error)
            or retry.postpone_after_switchover(claim, options, error)
            or retry.failure(counted_attempts(claim), options, error)
        )
        if min_delay and outcome.delay is not None:
            outcome = replace(outcome, delay=max(outcome.delay, min_delay))
        self.settle(attempt, replace(outcome, traceback=format_traceback(error)))

    def release(self, attempt: Attempt, outcome: Outcome = RELEASED) -> None:
        """Requeue an attempt whose handler has not started, unless it is already concluded."""
        if attempt.begin_settling():
            self.settle(attempt, outcome)

    def on_lease_lost(self, attempt: Attempt) -> None:
        """Interrupt the handler and drop the attempt without writing an outcome."""
        if attempt.abandon(LeaseLost(f"lost the lease on {attempt.claim.topic} {attempt.claim.id}")):
            self.mark_lost(attempt)

    def mark_lost(self, attempt: Attempt) -> None:
        """Finish a concluded attempt that no longer holds its job."""
        self.remove([attempt])
        self.reporter.lost(attempt.claim)

    def mark_written(self, attempt: Attempt, outcome: Outcome) -> None:
        """Finish an attempt whose outcome was committed."""
        self.remove([attempt])
        self.reporter.settled_all([(attempt.claim, outcome)])


class OutcomeBuffer:
    """A queue of attempts whose outcomes are waiting to be written. Only the dispatcher takes them out."""

    def __init__(self, dispatcher: Wakeup) -> None:
        self._dispatcher = dispatcher
        self._ready: deque[Attempt] = deque()
        self._delayed: list[tuple[float, Attempt]] = []

    def __len__(self) -> int:
        return len(self._ready)

    def put(self, attempt: Attempt) -> None:
        """Add an attempt and wake the dispatcher."""
        self._ready.append(attempt)
        self.wake_dispatcher()

    def wake_dispatcher(self) -> None:
        """Start the dispatcher's next iteration now, or right after the current one."""
        self._dispatcher.set()

    def put_back(self, attempts: Iterable[Attempt], *, delay: float = 0.0) -> None:
        """Retry writing the outcomes of *attempts* after *delay* seconds."""
        due_at = time.monotonic() + delay
        self._delayed.extend((due_at, attempt) for attempt in attempts)

    def take(self, now: float) -> list[Attempt]:
        """Remove and return the next chunk."""
        if self._delayed:
            self._ready.extendleft([attempt for due_at, attempt in reversed(self._delayed) if due_at <= now])
            self._delayed = [(due_at, attempt) for due_at, attempt in self._delayed if due_at > now]
        chunk: list[Attempt] = []
        size = 0
        while self._ready and len(chunk) < MAX_CHUNK_SIZE and size < _MAX_CHUNK_CHARS:
            attempt = self._ready.popleft()
            chunk.append(attempt)
            size += len(outcome_of(attempt).result or "")
        return chunk

    def next_delay(self, now: float) -> float | None:
        """Return the seconds until an outcome is due, or ``None`` if the buffer is empty."""
        if self._ready:
            return 0.0
        if not self._delayed:
            return None
        next_due_at = min(due_at for due_at, _ in self._delayed)
        return max(0.0, next_due_at - now)


def outcome_of(attempt: Attempt) -> Outcome:
    """Return the outcome of a settled attempt."""
    if attempt.outcome is None:
        raise RuntimeError(f"{attempt.claim!r} has no outcome")
    return attempt.outcome


def lock_order(attempt: Attempt) -> int:
    """Return the sort key by which rows are locked. Integers compare faster than UUIDs."""
    return attempt.claim.id.int
