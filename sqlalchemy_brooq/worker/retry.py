"""The retry policy: pure functions that turn a handler's exception into an outcome and a retry delay."""

from __future__ import annotations

import random
from asyncio import CancelledError
from collections.abc import Callable
from datetime import timedelta
from typing import Final

from sqlalchemy_brooq import errors
from sqlalchemy_brooq.config import ResolvedOptions
from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.errors import Interruption, find_exception
from sqlalchemy_brooq.states import Event, Outcome

RELEASED: Final = Outcome(Event.REQUEUED, refund=True)
"""Makes the job pending again without counting the attempt."""

_MAX_DOUBLINGS: Final = 62


def backoff(attempt: int, base: timedelta, cap: timedelta, *, rng: Callable[[], float] = random.random) -> timedelta:
    """Return the delay before the next attempt: exponential, with equal jitter.

    The result is uniform in ``[d / 2, d]``, where ``d = min(base * 2 ** (attempt - 1), cap)``. See Marc Brooker,
    "Exponential Backoff And Jitter" (AWS Architecture Blog, 2015).

    Args:
        attempt: Number of the attempt that just failed, starting at 1 and not counting expired leases.
        base: Maximum delay after the first attempt.
        cap: Maximum delay after any attempt.
        rng: Returns a float in ``[0, 1)``.
    """
    delay = min(base.total_seconds() * 2.0 ** min(max(attempt, 1) - 1, _MAX_DOUBLINGS), cap.total_seconds())
    return timedelta(seconds=delay * (0.5 + rng() / 2))


def decide(
    attempts: int, requeues: int, options: ResolvedOptions, error: BaseException, cause: Interruption | None = None
) -> Outcome | None:
    """Return the outcome of an attempt whose handler raised, or ``None`` if its lease is lost.

    Args:
        attempts: How many times the job has been claimed, including this attempt.
        requeues: How many of those attempts ended with an expired lease.
        options: The handler's options.
        error: The handler's exception.
        cause: Why the worker interrupted the handler. Ignored unless *error* is an interruption.
    """
    if cause is None or not is_interruption(error):
        return _outcome_for_error(attempts, requeues, options, error)
    if isinstance(cause, errors.LeaseLost):
        return None
    if isinstance(cause, errors.Shutdown):
        return RELEASED
    return failure(attempts, requeues, options, cause)


def failure(
    attempts: int, requeues: int, options: ResolvedOptions, error: BaseException, delay: timedelta | None = None
) -> Outcome:
    """Return ``dead`` if no attempts are left, otherwise ``failed`` with *delay*, which defaults to the `backoff`."""
    failures = attempts - requeues
    if failures >= options.max_attempts:
        return Outcome(Event.DEAD, error=format_error(error))
    if delay is None:
        delay = backoff(failures, options.backoff_base, options.backoff_max)
    return Outcome(Event.FAILED, delay=delay, error=format_error(error))


def is_interruption(error: BaseException) -> bool:
    """Return whether *error* is an `Interruption`, a ``CancelledError``, or a group containing only those.

    An exception raised ``from`` an interruption counts as the handler's own.
    """
    if isinstance(error, BaseExceptionGroup):
        return all(is_interruption(member) for member in error.exceptions)
    return isinstance(error, Interruption | CancelledError)


def _outcome_for_error(attempts: int, requeues: int, options: ResolvedOptions, error: BaseException) -> Outcome:
    if find_exception(error, errors.CancelJob):
        return Outcome(Event.CANCELED, error=format_error(error))
    if find_exception(error, errors.PreserveAttempt):
        delay = backoff(attempts - requeues, options.backoff_base, options.backoff_max)
        return Outcome(Event.FAILED, delay=delay, refund=True, error=format_error(error))
    if signal := find_exception(error, errors.RetryLater):
        return failure(attempts, requeues, options, error, min(signal.delay, options.backoff_max))
    if isinstance(error, errors.InvalidPayload) and options.on_invalid == "dead":
        return Outcome(Event.DEAD, error=format_error(error))
    return failure(attempts, requeues, options, error)
