"""Lifespans: generator functions that set up what the handlers of a process need, and clean it up after them.

Each lifespan has a thread or an asyncio task of its own, which waits at the ``yield``. So it is entered and left in the
same thread, task and context, and a lifespan that hangs can be abandoned.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Final

from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.errors import LifecycleError, RegistrationError
from sqlalchemy_brooq.telemetry.logs import format_traceback
from sqlalchemy_brooq.util import forks
from sqlalchemy_brooq.util.credentials import mask_secrets
from sqlalchemy_brooq.util.log import LogEvent, log
from sqlalchemy_brooq.util.signatures import (
    get_signature,
    is_generator,
    qualified_name,
)
from sqlalchemy_brooq.worker.execution.eventloop import HandlerLoop, running_loop
from sqlalchemy_brooq.worker.worker import JOIN_TIMEOUT

LEAVE_TIMEOUT: Final = 5.0
"""Seconds that the lifespans have together to finish, even if the handlers have used up the grace period."""
MIN_LEAVE_TIMEOUT: Final = 1.0
"""Seconds that each lifespan has to finish, even after a second signal or after another lifespan has hung."""
SLOW_ENTRY: Final = 10.0
"""Seconds between the warnings about a lifespan that has not reached its ``yield``."""
POLL_INTERVAL: Final = 0.05

LifespanFunction = Callable[[], Any]

current_lifespan: Final = contextvars.ContextVar[LifespanFunction | None]("brooq_lifespan", default=None)
"""The lifespan in which the caller runs. Handlers do not inherit it."""


class StartCanceled(LifecycleError):  # noqa: N818 - like the public errors
    """The worker was asked to stop while it was waiting for a lifespan."""


def validate_lifespan(function: LifespanFunction) -> None:
    """Raise `RegistrationError` unless *function* is a generator function without arguments."""
    if not is_generator(function):
        raise RegistrationError(
            "a lifespan must be a generator function that yields once, without @contextmanager or"
            f" @asynccontextmanager, got {qualified_name(function)}"
        )
    try:
        get_signature(function).bind()
    except TypeError as error:
        raise RegistrationError(f"lifespan {qualified_name(function)} must take no arguments: {error}") from None


class Lifespans:
    """The lifespans that were entered for a worker, or for several workers that stop together.

    Args:
        loop: The handlers' event loop. A private one is started for the first async lifespan, and closed by `leave`.
        run_loop: Lets the loop run briefly. The test helpers need this, because their loop is in the calling thread.
    """

    def __init__(self, loop: HandlerLoop, run_loop: Callable[[], object] | None = None) -> None:
        self.loop = loop
        self.entering: str | None = None
        """The name of the lifespan that `enter` is waiting for."""
        self._run_loop = run_loop
        self._lifespans: dict[LifespanFunction, _Lifespan] = {}
        self._failure_callbacks: list[Callable[[str], None]] = []
        forks.register_after_fork(self._detach_after_fork)

    @property
    def failure(self) -> str | None:
        """The message about a lifespan that has failed to start, or has ended before `leave`."""
        return next((each.failure for each in list(self._lifespans.values()) if each.failure), None)

    def check(self) -> None:
        """Raise `LifecycleError` if there is a `failure`."""
        if failure := self.failure:
            raise LifecycleError(failure)

    def on_failure(self, callback: Callable[[str], None]) -> None:
        """Register *callback* for the `failure` of a lifespan that ends while the worker runs.

        It is called before the lifespan's cleanup code runs, and must not block.
        """
        self._failure_callbacks.append(callback)
        if failure := self.failure:
            callback(failure)

    def enter(
        self, functions: Sequence[LifespanFunction], is_canceled: Callable[[], bool] = lambda: False
    ) -> contextvars.Context:
        """Enter *functions* in order, and return a copy of the current context with the variables that they have set.

        A lifespan that was already entered for another queue is shared. Call `leave` even if this raises.

        Raises:
            StartCanceled: *is_canceled* returned true.
            LifecycleError: An async lifespan would need the event loop that this call blocks.
            Exception: Whatever a lifespan has raised.
        """
        if self._run_loop is None and running_loop() and any(map(inspect.isasyncgenfunction, functions)):
            raise LifecycleError("this call would block the loop of an async lifespan; use `await queue.astart()`")
        context = contextvars.copy_context()
        for function in functions:
            if function not in self._lifespans:
                is_async = inspect.isasyncgenfunction(function)
                lifespan = _AsyncLifespan(function, self.loop, self._report) if is_async else _SyncLifespan(function)
                own_context = context.copy()
                own_context.run(current_lifespan.set, function)
                lifespan.start(own_context)
                self._lifespans[function] = lifespan
                self._wait_for_entry(lifespan, is_canceled)
            for variable, value in self._lifespans[function].variables.items():
                context.run(variable.set, value)
        return context

    def leave(self, grace_ends_at: float = 0.0, is_forced: Callable[[], bool] = lambda: False) -> None:
        """Leave the lifespans in reverse order. Errors are logged, and a lifespan that takes too long is abandoned.

        Args:
            grace_ends_at: The monotonic time at which the worker's ``shutdown_grace`` ends.
            is_forced: Returns whether a second signal has ended the grace period.
        """
        deadline = time.monotonic() + LEAVE_TIMEOUT
        try:
            for lifespan in reversed(self._lifespans.values()):
                # A lifespan that has not reached its yield gets no grace period.
                self._leave(lifespan, max(deadline, grace_ends_at) if lifespan.has_yielded else deadline, is_forced)
        finally:
            self.loop.close(JOIN_TIMEOUT)

    def _report(self, failure: str) -> None:
        for callback in self._failure_callbacks:
            callback(failure)

    def _wait_for_entry(self, lifespan: _Lifespan, is_canceled: Callable[[], bool]) -> None:
        started_at = warned_at = time.monotonic()
        self.entering = lifespan.name
        try:
            while not self._wait(lifespan.started):
                if is_canceled():
                    raise StartCanceled(f"the queue was stopped while lifespan {lifespan.name} was starting")
                if time.monotonic() - warned_at >= SLOW_ENTRY:
                    warned_at = time.monotonic()
                    message = "lifespan %s has not reached its yield after %.0f s; no job is claimed until it does"
                    extra = {"brooq_event": LogEvent.LIFESPAN_SLOW.value}
                    log.warning(message, lifespan.name, warned_at - started_at, extra=extra)
        finally:
            self.entering = None
        if isinstance(lifespan.error, Exception):
            raise lifespan.error
        if lifespan.failure:  # SystemExit or CancelledError would exit or cancel the caller if re-raised
            raise LifecycleError(lifespan.failure) from lifespan.error

    def _leave(self, lifespan: _Lifespan, deadline: float, is_forced: Callable[[], bool]) -> None:
        started_at = time.monotonic()
        lifespan.release()
        while not self._wait(lifespan.ended):
            now = time.monotonic()
            is_loop_stopped = isinstance(lifespan, _AsyncLifespan) and not (self._run_loop or self.loop.alive)
            if now - started_at >= MIN_LEAVE_TIMEOUT and (now >= deadline or is_forced() or is_loop_stopped):
                message = "lifespan %s has not finished after %.0f s and was abandoned"
                log.error(
                    message, lifespan.name, now - started_at, extra={"brooq_event": LogEvent.LIFESPAN_ABANDONED.value}
                )
                lifespan.abandon()
                return

    def _wait(self, event: threading.Event) -> bool:
        if self._run_loop is None:
            return event.wait(POLL_INTERVAL)
        self._run_loop()
        return event.is_set()

    def _detach_after_fork(self) -> None:
        forks.keep_alive(self)  # collecting the generators would run their cleanup, on the resources of the parent


class _Lifespan(ABC):
    """One run of a lifespan function."""

    def __init__(self, function: LifespanFunction) -> None:
        self.name = qualified_name(function)
        self.started = threading.Event()
        """Set when the function has yielded or ended."""
        self.ended = threading.Event()
        self.has_yielded = False
        self.variables: dict[contextvars.ContextVar[Any], Any] = {}
        """The context variables that the function has set before its ``yield``."""
        self.failure: str | None = None
        """The error message, if the function has failed to start or was interrupted before `release`."""
        self.error: BaseException | None = None
        self._function = function
        self._released = threading.Event()

    @abstractmethod
    def start(self, context: contextvars.Context) -> None:
        """Run the function in *context*, in the background."""

    def release(self) -> None:
        """Let the function continue after its ``yield``."""
        self._released.set()

    def abandon(self) -> None:  # noqa: B027 - a thread cannot be stopped
        """Stop the function, if that is possible."""

    def _on_yield(self, before: contextvars.Context) -> None:
        after = contextvars.copy_context()
        self.variables = {key: value for key, value in after.items() if key not in before or before[key] is not value}
        self.has_yielded = True
        self.started.set()

    def _on_end(self, error: BaseException | None) -> None:
        reason = "it was canceled" if error is None else mask_secrets(format_error(error))
        if self.failure or not self._released.is_set():
            problem = "ended while the worker was running" if self.has_yielded else "failed to start"
            self.error, self.failure = error, f"lifespan {self.name} {problem}: {reason}"
            self._log(self.failure, error)
        elif error is not None and not isinstance(error, asyncio.CancelledError):
            self._log(f"lifespan {self.name} failed to finish: {reason}", error)
        self.ended.set()
        self.started.set()

    def _log(self, message: str, error: BaseException | None) -> None:
        extra = {"brooq_event": LogEvent.LIFESPAN_FAILED.value}
        if error is not None:
            extra["traceback"] = mask_secrets(format_traceback(error, self._function))
        log.error("%s", message, exc_info=error, extra=extra)


class _SyncLifespan(_Lifespan):
    def __init__(self, function: LifespanFunction) -> None:
        super().__init__(function)
        self._manager = contextlib.contextmanager(function)()

    def start(self, context: contextvars.Context) -> None:
        threading.Thread(target=context.run, args=[self._run], name="brooq-lifespan", daemon=True).start()

    def _run(self) -> None:
        before = contextvars.copy_context()
        try:
            with self._manager:
                self._on_yield(before)
                self._released.wait()
        except BaseException as error:  # noqa: BLE001 - even SystemExit must be reported
            self._on_end(error)
        else:
            self._on_end(None)


class _AsyncLifespan(_Lifespan):
    def __init__(self, function: LifespanFunction, loop: HandlerLoop, on_failure: Callable[[str], None]) -> None:
        super().__init__(function)
        self._on_failure = on_failure
        self._manager = contextlib.asynccontextmanager(function)()
        self._loop = loop
        self._resume = asyncio.Event()
        self._task: asyncio.Task[BaseException | None]

    def start(self, context: contextvars.Context) -> None:
        def create_task(loop: asyncio.AbstractEventLoop) -> None:
            self._task = loop.create_task(self._run(), name="brooq-lifespan", context=context)
            self._task.add_done_callback(lambda task: self._on_end(None if task.cancelled() else task.result()))

        self._loop.start()
        self._loop.call(create_task)

    def release(self) -> None:
        def resume(_loop: asyncio.AbstractEventLoop) -> None:
            self._resume.set()
            if not self.has_yielded:
                self._task.cancel()

        super().release()
        with contextlib.suppress(RuntimeError):  # the application has closed its loop
            self._loop.call(resume)

    def abandon(self) -> None:
        with contextlib.suppress(RuntimeError):
            self._loop.call(lambda _: self._task.cancel())

    async def _run(self) -> BaseException | None:
        before = contextvars.copy_context()
        try:
            # If a task group in the function cancels this task, the cancellation is raised at the yield.
            async with self._manager:
                self._on_yield(before)
                await self._wait_for_release()
        except BaseException as error:  # noqa: BLE001 - SystemExit would stop the loop
            return error
        return None

    async def _wait_for_release(self) -> None:
        try:
            await self._resume.wait()
        except asyncio.CancelledError:
            # Report the failure now, so that no more handlers start. Its cause is known only after the lifespan's
            # cleanup, which may be slow and closes the resources that handlers need.
            if not self._released.is_set():
                self.failure = f"lifespan {self.name} ended while the worker was running"
                self._on_failure(self.failure)
            raise
