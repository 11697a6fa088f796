"""Decides what the end of an attempt means for its job, and how long to wait before the next attempt.

These are pure functions: they use no database, no clock and no thread.
"""

from __future__ import annotations

import random
from asyncio import CancelledError
from collections.abc import Callable
from datetime import timedelta
from typing import Final

from sqlalchemy_brooq.config import ResolvedOptions
from sqlalchemy_brooq.db.errors import format_error
from sqlalchemy_brooq.errors import (
    CancelJob,
    Interruption,
    InvalidPayload,
    LeaseLost,
    PreserveAttempt,
    RetryLater,
    Shutdown,
    find_exception,
)
from sqlalchemy_brooq.states import Event, Outcome

_MAX_DOUBLINGS: Final = 62


def backoff(attempt: int, base: timedelta, cap: timedelta, *, rng: Callable[[], float] = random.random) -> timedelta:
    """Return the pause before the next attempt: a random duration between ``d / 2`` and ``d``.

    ``d`` is *base* after the first attempt, doubles with each further one, and is never more than *cap*.

    Args:
        attempt: The number of the attempt that just ended, from 1. Attempts that an expired lease ended don't count.
        base: The longest pause after the first attempt.
        cap: The longest pause.
        rng: Returns a float in [0, 1).
    """
    delay = min(base.total_seconds() * 2.0 ** min(max(attempt, 1) - 1, _MAX_DOUBLINGS), cap.total_seconds())
    return timedelta(seconds=delay * (0.5 + rng() / 2))


def decide(
    attempts: int,
    requeues: int,
    options: ResolvedOptions,
    error: BaseException,
    cause: Interruption | None = None,
) -> Outcome | None:
    """Return the outcome of an attempt whose handler has raised; ``None`` if its lease is lost: then write nothing.

    Args:
        attempts: How many times the job has been claimed, this attempt included.
        requeues: How many of these attempts ended with an expired lease.
        options: The options of the job's handler.
        error: What the handler raised.
        cause: Why the engine interrupted the handler, if it did. It counts only if the handler ended because of it.
    """
    if cause is not None and ended_by_interruption(error):
        if isinstance(cause, LeaseLost):
            return None
        if isinstance(cause, Shutdown):
            return Outcome(Event.REQUEUED, refund=True)
        return failure(attempts, requeues, options, cause)
    return _answer_to(error, attempts, requeues, options)


def ended_by_interruption(error: BaseException) -> bool:
    """Return whether *error* is an `Interruption` or a ``CancelledError``, or a group of nothing else.

    An exception that was raised ``from`` an interruption is the handler's own, and is none.
    """
    if isinstance(error, BaseExceptionGroup):
        return all(ended_by_interruption(member) for member in error.exceptions)
    return isinstance(error, Interruption | CancelledError)


def _answer_to(error: BaseException, attempts: int, requeues: int, options: ResolvedOptions) -> Outcome:
    """Return the outcome for an exception of the handler's own, which may be or contain a `Signal`."""
    if find_exception(error, CancelJob):
        return Outcome(Event.CANCELED, error=format_error(error))
    if find_exception(error, PreserveAttempt):
        pause = backoff(attempts - requeues, options.backoff_base, options.backoff_max)
        return Outcome(Event.FAILED, delay=pause, refund=True, error=format_error(error))
    later = find_exception(error, RetryLater)
    if later is not None:
        return failure(attempts, requeues, options, error, min(later.delay, options.backoff_max))
    if isinstance(error, InvalidPayload) and options.on_invalid == "dead":
        return Outcome(Event.DEAD, error=format_error(error))
    return failure(attempts, requeues, options, error)


def failure(
    attempts: int, requeues: int, options: ResolvedOptions, error: BaseException, delay: timedelta | None = None
) -> Outcome:
    """Return the outcome of a failed attempt: ``dead`` if it was the last one, and else ``failed``.

    Args:
        attempts: As for `decide`.
        requeues: As for `decide`.
        options: As for `decide`.
        error: Why it failed.
        delay: The pause before the next attempt; ``None`` means the `backoff`.
    """
    text = format_error(error)
    number = attempts - requeues
    if number >= options.max_attempts:
        return Outcome(Event.DEAD, error=text)
    if delay is None:
        delay = backoff(number, options.backoff_base, options.backoff_max)
    return Outcome(Event.FAILED, delay=delay, error=text)
