"""Runs a single attempt: enters the consumer's context manager, calls the handler, and settles the result or
exception.

`policy` decides about the outcome, and the pump or `effects` write it. `executor` decides when an attempt runs, and on
which thread.
"""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from enum import Enum, auto
from functools import partial
from typing import Any

from sqlalchemy_brooq import tracing
from sqlalchemy_brooq.claim import has_effects
from sqlalchemy_brooq.db.engines import Sources
from sqlalchemy_brooq.errors import Interruption, InvalidPayload, Signal, delay_of, find_exception
from sqlalchemy_brooq.states import SUCCESS, Event, Outcome
from sqlalchemy_brooq.telemetry import logs
from sqlalchemy_brooq.telemetry.logs import format_traceback
from sqlalchemy_brooq.util.forks import ExitIfForked
from sqlalchemy_brooq.worker import retry
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker, Stage
from sqlalchemy_brooq.worker.eventloop import run_in_thread
from sqlalchemy_brooq.worker.results import Results
from sqlalchemy_brooq.worker.transaction import TransactionRunner

# Interrupts running handlers: cancels the task of an async handler, or raises an exception in the thread of a plain
# one.
#
# The latter is only done with the option ``interrupt="raise"``. Only the handler's own code is interrupted, not the
# engine's code before and after it.


def call(attempt: Attempt, *arguments: Any) -> Any:
    """Call a plain handler. With ``interrupt="raise"`` an interruption is raised in it."""
    if attempt.handler.options.interrupt != "raise":
        return attempt.handler.function(attempt.claim, *arguments)
    with _interruptible(attempt):
        return attempt.handler.function(attempt.claim, *arguments)


@contextlib.contextmanager
def _interruptible(attempt: Attempt) -> Iterator[None]:
    """Raise interruptions of *attempt* in this thread while the block runs, but not after it."""
    raiser = ThreadRaiser(threading.get_ident())
    attempt.stop = raiser.throw
    try:
        attempt.claim.check()  # it may have been interrupted before
        yield
    finally:
        attempt.stop = None
        try:
            raiser.close()
        except Interruption:  # thrown just before, and raised by Python only now
            raiser.close()
            raise


class ThreadRaiser:
    """Raises exceptions in a thread from other threads, until it is closed."""

    def __init__(self, thread: int) -> None:
        self._thread = ctypes.c_ulong(thread)
        self._lock = threading.Lock()
        self._open = True

    def throw(self, _attempt: Attempt, cause: Interruption) -> None:
        """Raise an exception of the type of *cause* in the thread, as soon as it executes Python code."""
        with self._lock:
            if self._open:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(self._thread, ctypes.py_object(type(cause)))

    def close(self) -> None:
        """Raise nothing more, and cancel an exception that was not raised yet."""
        with self._lock:
            self._open = False
            ctypes.pythonapi.PyThreadState_SetAsyncExc(self._thread, None)


def stop_task(attempt: Attempt, _: Interruption) -> None:
    """Cancel the task of an async attempt. May be called from any thread."""
    task = attempt.task
    if task is None:
        return

    def cancel() -> None:
        # Runs in the loop's thread, so the handler can't end between the check and the cancellation.
        if attempt.stage is Stage.RUNNING or attempt.given_up:
            task.cancel()

    with contextlib.suppress(RuntimeError):  # the loop is closed
        task.get_loop().call_soon_threadsafe(cancel)


Around = Callable[[], AbstractContextManager[Any] | AbstractAsyncContextManager[Any]]


class Ending(Enum):
    """Values that are used instead of a handler's result."""

    CUT_OFF = auto()
    """The handler has not returned."""
    SETTLED = auto()
    """`effects` has settled the attempt."""


class Runner:
    """Runs attempts. Each must be run in a `contextvars` context of its own.

    Args:
        desk: Records what happens to attempts.
        effects: Settles attempts that write more than their outcome.
        results: Converts return values to JSON text.
        around: Returns the consumer's context manager for a handler.
    """

    def __init__(
        self, tracker: AttemptTracker, sources: Sources, around: Around | None = None, run_blocking: Any = run_in_thread
    ) -> None:
        self._tracker = tracker
        self._results = Results(sources.serializer)
        self._effects = TransactionRunner(
            tracker, self._results, sources.sessions, sources.async_sessions, run_blocking
        )
        self._around = around

    # -- plain handlers

    def called(self, attempt: Attempt) -> None:
        """Run an attempt with a plain handler, on the calling thread."""
        text: str | Ending | None = Ending.CUT_OFF
        try:
            _enter(attempt)
            if self._around is None:
                text = self._work_plain(attempt)
            else:
                with self._surroundings(self._around):
                    text = self._work_plain(attempt)
        except BaseException as error:  # noqa: BLE001 - whatever a handler raises is an outcome, SystemExit too
            self._failed(attempt, error)
        else:
            self._succeeded(attempt, text)
        finally:
            _leave(attempt)

    def _work_plain(self, attempt: Attempt) -> str | Ending | None:
        """Call the handler, and return its result as JSON text; `Ending.SETTLED` if the attempt is settled already."""
        if attempt.handler.options.transactional:
            self._effects.transactional(attempt, partial(call, attempt))
            return Ending.SETTLED
        with ExitIfForked():
            result = call(attempt)
        text = self._results.text(attempt, result)
        if has_effects(attempt.claim):
            self._effects.settle_with(attempt, text)
            return Ending.SETTLED
        return text

    @staticmethod
    def _surroundings(make: Around) -> AbstractContextManager[Any]:
        around = make()
        if not isinstance(around, AbstractContextManager):
            raise TypeError(f"around gave {around!r} for a plain handler: it takes a plain context manager")
        return around

    # -- async def handlers

    async def awaited(self, attempt: Attempt, ended: Callable[[Attempt], object]) -> None:
        """Run an attempt with an async handler, as a task of its own; at the end call *ended* with the attempt."""
        text: str | Ending | None = Ending.CUT_OFF
        try:
            _enter(attempt)
            if self._around is None:
                text = await self._work_async(attempt)
            else:
                async with self._async_surroundings(self._around):
                    text = await self._work_async(attempt)
        except BaseException as error:  # noqa: BLE001 - as for plain ones; a task's SystemExit would end the loop
            self._failed(attempt, error)
        else:
            self._succeeded(attempt, text)
        finally:
            attempt.task = None
            try:
                _leave(attempt)
            finally:
                ended(attempt)

    async def _work_async(self, attempt: Attempt) -> str | Ending | None:
        """`_work_plain` for an async handler."""
        if attempt.handler.options.transactional:
            await self._effects.atransactional(attempt)
            return Ending.SETTLED
        with ExitIfForked():
            result = await attempt.handler.function(attempt.claim)
        text = self._results.text(attempt, result)
        if has_effects(attempt.claim):
            await self._effects.asettle_with(attempt, text)
            return Ending.SETTLED
        return text

    @staticmethod
    def _async_surroundings(make: Around) -> AbstractAsyncContextManager[Any]:
        around = make()
        if isinstance(around, AbstractAsyncContextManager):
            return around
        return _as_async(around)

    # -- the end of an attempt

    def _succeeded(self, attempt: Attempt, text: str | Ending | None) -> None:
        if text is Ending.CUT_OFF:
            self._failed(attempt, RuntimeError("around swallowed what the handler raised: it must let it pass"))
        elif text is not Ending.SETTLED and attempt.conclude():
            self._tracker.settle(attempt, SUCCESS if text is None else Outcome(Event.DONE, result=text))

    def _failed(self, attempt: Attempt, error: BaseException) -> None:
        claim, options = attempt.claim, attempt.handler.options
        # Read the error before the attempt is concluded: its methods and properties are the handler's code, and may
        # never return. Until then the watchdog can still end the attempt.
        try:
            outcome = retry.decide(claim.attempt, claim.requeues, options, error, claim.cause)
            interrupted = retry.ended_by_interruption(error)
            said_all = isinstance(error, InvalidPayload) or find_exception(error, Signal)
            expected = said_all or (claim.cause and interrupted)
            delay = delay_of(error)
        except BaseException:  # noqa: BLE001 - they may raise anything as well
            outcome = retry.failure(claim.attempt, claim.requeues, options, error)
            interrupted, expected, delay = False, None, None
        trace = None if expected else format_traceback(error, attempt.handler.function)
        if attempt.span is not None:
            attempt.span.trace = trace
        if attempt.conclude():
            if outcome is None:
                self._tracker.mark_lost(attempt)
            else:
                self._tracker.settle(attempt, outcome)
        elif attempt.given_up or interrupted:
            return  # if neither, *around* has raised after the outcome was decided, which is logged
        if trace is not None:
            self._tracker.reporter.raised(claim, trace)
        if delay is not None and delay > options.backoff_max:
            self._tracker.reporter.cut(claim, delay, options.backoff_max)


def _enter(attempt: Attempt) -> None:
    """Connect log records and spans that are made in this context with the job of *attempt*."""
    logs.enter(attempt.claim)
    if (tracer := tracing.active) is not None:
        attempt.span = tracer.begin(attempt.claim)


def _leave(attempt: Attempt) -> None:
    if attempt.span is not None:
        attempt.span.end(attempt.outcome)


@contextlib.asynccontextmanager
async def _as_async(manager: AbstractContextManager[Any]) -> Any:
    with manager:
        yield
