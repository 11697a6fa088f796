"""Runs a single attempt: calls the handler and turns its result or exception into an outcome."""

from __future__ import annotations

import contextlib
import ctypes
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from sqlalchemy_brooq import payload, tracing
from sqlalchemy_brooq.claim import claim_state, running_claim
from sqlalchemy_brooq.errors import Interruption, InvalidPayload, PayloadError, Signal, delay_of, find_exception
from sqlalchemy_brooq.states import SUCCESS, Event, Outcome
from sqlalchemy_brooq.telemetry.logs import format_traceback
from sqlalchemy_brooq.util.forks import ExitIfForked
from sqlalchemy_brooq.worker import retry
from sqlalchemy_brooq.worker.attempt import Attempt, AttemptTracker
from sqlalchemy_brooq.worker.eventloop import run_in_thread
from sqlalchemy_brooq.worker.transaction import AttemptTransaction

Around = Callable[[], AbstractContextManager[Any] | AbstractAsyncContextManager[Any]]

_MAX_RESULT_CHARS: Final = 2**23
"""Maximum length of a result as JSON. A larger one would delay the other outcomes in its batch."""
_SUPPRESSED_MESSAGE: Final = "the 'around' context manager must not suppress the handler's exception"


class Runner:
    """Runs attempts. The caller provides a fresh `contextvars` context for each.

    Args:
        tracker: Receives the outcomes.
        sessions: The session factory for sync handlers.
        async_sessions: The session factory for async handlers, if the application's engine is async.
        serializer: The engine's ``json_serializer``, for results.
        around: Returns a context manager to enter around each handler.
        run_blocking: Runs a blocking function on behalf of an async handler.
    """

    def __init__(
        self,
        tracker: AttemptTracker,
        sessions: Callable[[], Session],
        async_sessions: Callable[[], AsyncSession] | None,
        serializer: payload.Serializer | None,
        around: Around | None = None,
        run_blocking: Callable[[Callable[[], None]], Awaitable[None]] = run_in_thread,
    ) -> None:
        self._tracker = tracker
        self._sessions = sessions
        self._async_sessions = async_sessions
        self._serializer = serializer
        self._around = around
        self._run_blocking = run_blocking

    def run_sync(self, attempt: Attempt) -> None:
        """Run a sync handler in the calling thread and settle the attempt."""
        try:
            _enter_context(attempt)
            outcome = self._execute(attempt) if self._around is None else self._execute_in(self._around, attempt)
        except BaseException as error:  # noqa: BLE001 - even SystemExit only fails the attempt
            self._on_error(attempt, error)
        else:
            self._on_success(attempt, outcome)

    async def run_async(self, attempt: Attempt, on_finished: Callable[[Attempt], object]) -> None:
        """Run an async handler, settle the attempt, and call *on_finished*."""
        try:
            _enter_context(attempt)
            around = self._around
            outcome = await (self._aexecute(attempt) if around is None else self._aexecute_in(around, attempt))
        except BaseException as error:  # noqa: BLE001 - SystemExit would otherwise stop the loop
            self._on_error(attempt, error)
        else:
            self._on_success(attempt, outcome)
        finally:
            attempt.task = None
            on_finished(attempt)

    def _execute_in(self, around: Around, attempt: Attempt) -> Outcome | None:
        manager = around()
        if not isinstance(manager, AbstractContextManager):
            raise TypeError(f"around must return a sync context manager for a sync handler, got {manager!r}")
        with manager:
            return self._execute(attempt)
        raise RuntimeError(_SUPPRESSED_MESSAGE)

    async def _aexecute_in(self, around: Around, attempt: Attempt) -> Outcome | None:
        manager = around()
        if isinstance(manager, AbstractAsyncContextManager):
            async with manager:
                return await self._aexecute(attempt)
        else:
            with manager:
                return await self._aexecute(attempt)
        raise RuntimeError(_SUPPRESSED_MESSAGE)

    def _execute(self, attempt: Attempt) -> Outcome | None:
        """Call the handler and return its outcome, or ``None`` if an `AttemptTransaction` has settled it."""
        if attempt.handler.options.transactional:
            self._run_transaction(attempt, partial(self._call, attempt))
            return None
        outcome = self._call(attempt)
        if claim_state(attempt.claim).close_if_empty():
            return outcome
        self._run_transaction(attempt, outcome)
        return None

    async def _aexecute(self, attempt: Attempt) -> Outcome | None:
        make_session = self._async_sessions
        # Registration guarantees that a transactional async handler has an AsyncEngine.
        if attempt.handler.options.transactional and make_session is not None:
            await AttemptTransaction(self._tracker, attempt).run_async(make_session(), partial(self._acall, attempt))
            return None
        outcome = await self._acall(attempt)
        if claim_state(attempt.claim).close_if_empty():
            return outcome
        if make_session is None:
            await self._run_blocking(partial(self._run_transaction, attempt, outcome))
        else:
            await AttemptTransaction(self._tracker, attempt).run_async(make_session(), outcome)
        return None

    def _run_transaction(self, attempt: Attempt, outcome: Outcome | Callable[[Session], Outcome]) -> None:
        AttemptTransaction(self._tracker, attempt).run_sync(self._sessions(), outcome)

    def _call(self, attempt: Attempt, *args: Session) -> Outcome:
        with ExitIfForked():
            if attempt.handler.options.interrupt == "raise":
                with _raise_interruptions(attempt):
                    result = attempt.handler.function(attempt.claim, *args)
            else:
                result = attempt.handler.function(attempt.claim, *args)
        return self._outcome_for(attempt, result)

    async def _acall(self, attempt: Attempt, *args: AsyncSession) -> Outcome:
        with ExitIfForked():
            result = await attempt.handler.function(attempt.claim, *args)
        return self._outcome_for(attempt, result)

    def _outcome_for(self, attempt: Attempt, result: Any) -> Outcome:
        """Return the outcome for a handler's return value. A value that cannot be stored is logged and dropped."""
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError("the handler returned a coroutine that was never awaited; declare it with 'async def'")
        if attempt.handler.options.keep_result and not (result is None and attempt.handler.is_task):
            try:
                return Outcome(Event.DONE, result=self._encode(result))
            except Exception as error:  # noqa: BLE001 - a custom serializer may raise anything
                self._tracker.reporter.result_dropped(attempt.claim, error)
        return SUCCESS

    def _encode(self, result: Any) -> str:
        encoded = payload.encode_payload(result, self._serializer, "the result")
        if len(encoded) > _MAX_RESULT_CHARS:
            raise PayloadError(f"the result must be at most {_MAX_RESULT_CHARS} characters of JSON, got {len(encoded)}")
        return encoded

    def _on_success(self, attempt: Attempt, outcome: Outcome | None) -> None:
        if outcome is not None and attempt.conclude():
            self._tracker.settle(attempt, outcome)
        if attempt.span is not None:
            attempt.span.end(attempt.outcome)

    def _on_error(self, attempt: Attempt, error: BaseException) -> None:
        claim, options = attempt.claim, attempt.handler.options
        # Inspecting the exception runs application code such as __str__, which may block or raise. Do it before
        # concluding the attempt, while the watchdog can still time it out.
        try:
            outcome = retry.decide(
                claim.attempt, claim.requeues, options, error, claim.cause, retryable=attempt.transaction_failed
            )
            interrupted = retry.is_interruption(error)
            deliberate = isinstance(error, InvalidPayload) or find_exception(error, Signal) is not None
            delay = delay_of(error)
        except BaseException:  # noqa: BLE001
            outcome = retry.failure(claim.attempt, claim.requeues, options, error)
            interrupted, deliberate, delay = False, False, None
        expected = deliberate or (interrupted and claim.interrupted)
        trace = None if expected else format_traceback(error, attempt.handler.function)
        # The cause of an InvalidPayload may quote the payload.
        if outcome is not None and outcome.error and not isinstance(error, InvalidPayload):
            outcome = replace(outcome, traceback=trace or format_traceback(error, attempt.handler.function))

        concluded = attempt.conclude()
        if concluded:
            if outcome is None:
                self._tracker.mark_lost(attempt)
            else:
                self._tracker.settle(attempt, outcome)
        # An error that "around" raises after the attempt's transaction has committed is logged too.
        if concluded or not (attempt.given_up or interrupted):
            if trace is not None:
                self._tracker.reporter.raised(claim, error, trace)
            if delay is not None and delay > options.backoff_max:
                self._tracker.reporter.delay_capped(claim, delay, options.backoff_max)
        if attempt.span is not None:
            attempt.span.traceback = trace
            attempt.span.end(attempt.outcome)


def _enter_context(attempt: Attempt) -> None:
    """Associate the log records and spans of the current context with the attempt's job."""
    running_claim.set(attempt.claim)
    if (tracer := tracing.active) is not None:
        attempt.span = tracer.start_span(attempt.claim)


@contextlib.contextmanager
def _raise_interruptions(attempt: Attempt) -> Iterator[None]:
    """Raise the attempt's interruptions asynchronously in this thread, but only inside the block."""
    thread_id = ctypes.c_ulong(threading.get_ident())
    lock = threading.Lock()

    def throw(_attempt: Attempt, cause: Interruption) -> None:
        with lock:
            if attempt.stop is not None:
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread_id, ctypes.py_object(type(cause)))

    attempt.stop = throw
    try:
        attempt.claim.check()
        yield
    finally:
        attempt.stop = None
        with lock:  # wait for a concurrent throw(), and discard its exception if it is still pending
            ctypes.pythonapi.PyThreadState_SetAsyncExc(thread_id, None)
