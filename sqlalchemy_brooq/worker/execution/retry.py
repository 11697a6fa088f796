"""The retry policy: turns a handler's exception into an outcome and a retry delay."""

from __future__ import annotations

import random
from asyncio import CancelledError
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Final

from sqlalchemy_brooq import errors
from sqlalchemy_brooq.claim import Claim, claim_state, counted_attempts
from sqlalchemy_brooq.config.options import ResolvedOptions, RetryOn
from sqlalchemy_brooq.db.errors import format_error, sanitize_text
from sqlalchemy_brooq.errors import Interruption, find_exception, find_misuse
from sqlalchemy_brooq.models.outcomes import RELEASED, Outcome
from sqlalchemy_brooq.states import Event
from sqlalchemy_brooq.util.durations import format_duration, parse_bounded_duration
from sqlalchemy_brooq.util.log import LogEvent, log

DEPLOYMENT_WINDOW: Final = timedelta(minutes=15)
"""The age up to which a job whose arguments cannot be converted waits for a newer worker, without using attempts."""
MAX_DEPLOYMENT_DELAY: Final = timedelta(minutes=1)

_MAX_DOUBLINGS: Final = 62


class ExactOutcome(errors.Signal):
    """Ends an attempt with *outcome*, whatever the handler's options say. Only `celery_support` raises it."""

    def __init__(self, outcome: Outcome) -> None:
        super().__init__(f"the job is {outcome.state}")
        self.outcome = outcome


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
    attempts: int,
    options: ResolvedOptions,
    error: BaseException,
    cause: Interruption | None = None,
    *,
    retryable: bool = False,
) -> Outcome | None:
    """Return the outcome of an attempt whose handler raised, or ``None`` if its lease is lost.

    Args:
        attempts: The `counted_attempts` of the claim.
        options: The handler's options.
        error: The handler's exception.
        cause: Why the worker interrupted the handler. If *error* is an interruption, the cause decides the outcome.
        retryable: Whether to ignore ``retry_on``, because the error is not the handler's.
    """
    if isinstance(error, errors.Suspended):
        return replace(snooze(error.delay), receiving=tuple(sorted(error.receiving)))
    if cause is None or not is_interruption(error):
        requested = None if errors.find_stored_failure(error) else _outcome_for_signal(attempts, options, error)
        if outcome := requested or permanent_failure(error):
            return outcome
        # A library may have turned the interruption into an exception of its own.
        if _is_permanent(options, error, exempt=retryable or cause is not None):
            return Outcome(Event.DEAD, error=format_error(error))
        return failure(attempts, options, error)
    if isinstance(cause, errors.LeaseLost):
        return None
    return RELEASED if isinstance(cause, errors.Shutdown) else failure(attempts, options, cause)


def final_error(attempts: int, options: ResolvedOptions, error: Exception) -> str | None:
    """Return the text for ``last_error`` if *error* would make the job dead. For a step, such a failure is final."""
    outcome = decide(attempts, replace(options, backoff=None), error)  # no need to call the backoff function
    return outcome.error if outcome is not None and outcome.event is Event.DEAD else None


def failure(attempts: int, options: ResolvedOptions, error: BaseException, delay: timedelta | None = None) -> Outcome:
    """Return ``dead`` if no attempts are left, otherwise ``failed`` with *delay*, by default the handler's backoff."""
    if attempts >= options.max_attempts:
        return Outcome(Event.DEAD, error=format_error(error))
    if delay is None:
        delay = _retry_delay(attempts, options, error)
    return Outcome(Event.FAILED, delay=delay, error=format_error(error))


def permanent_failure(error: BaseException) -> Outcome | None:
    """Return ``dead`` if every attempt would repeat *error*: a misuse, a failed step or a wait that timed out."""
    cause = errors.find_stored_failure(error) or find_misuse(error)
    if cause is None:
        return None
    text = format_error(error) if cause is error else _with_cause(error, cause)
    return Outcome(Event.DEAD, error=text)


def preserve_for_newer_worker(claim: Claim, options: ResolvedOptions, error: BaseException) -> Outcome | None:
    """Return a preserved attempt if the task cannot read the payload of a recent job, otherwise ``None``.

    During a rolling deployment, newer code may have enqueued the job, and a newer worker will be able to run it.
    """
    is_rejected = claim_state(claim).payload_rejected and isinstance(error, errors.PayloadMismatch)
    if not is_rejected or options.on_invalid != "retry":
        return None
    if claim.claimed_at - claim.created_at >= DEPLOYMENT_WINDOW:
        return None
    delay = min(options.backoff_max, MAX_DEPLOYMENT_DELAY)
    return Outcome(Event.FAILED, delay=delay, refund=True, error=format_error(error))


def preserve_after_switchover(claim: Claim, options: ResolvedOptions, error: BaseException) -> Outcome | None:
    """Return a preserved attempt if the handler has failed after a read-only server rejected one of its writes.

    That happens after a database switchover, and the next attempt gets a new connection. Return ``None`` for other
    errors, and for signals, interruptions and permanent failures, which keep their usual effect.
    """
    if not (claim_state(claim).met_read_only_server and isinstance(error, Exception)):
        return None
    if find_exception(error, errors.Signal) or permanent_failure(error):
        return None
    return preserved(counted_attempts(claim), options, error)


def preserved(failures: int, options: ResolvedOptions, error: BaseException) -> Outcome:
    """Return ``failed`` with the handler's backoff, without counting the attempt."""
    delay = _retry_delay(failures, options, error)
    return Outcome(Event.FAILED, delay=delay, refund=True, error=_describe_signal(error))


def snooze(delay: timedelta) -> Outcome:
    """Return the outcome that makes the job pending again after *delay*, without counting the attempt."""
    return replace(RELEASED, delay=delay)


def is_interruption(error: BaseException) -> bool:
    """Return whether *error* is an `Interruption`, a ``CancelledError``, or a group with no other members.

    An exception raised ``from`` an interruption counts as the handler's own.
    """
    if isinstance(error, BaseExceptionGroup):
        return all(is_interruption(member) for member in error.exceptions)
    return isinstance(error, Interruption | CancelledError)


def _outcome_for_signal(attempts: int, options: ResolvedOptions, error: BaseException) -> Outcome | None:
    if find_exception(error, errors.CancelJob):
        return Outcome(Event.CANCELED, error=_describe_signal(error))
    if find_exception(error, errors.FailJob):
        return Outcome(Event.DEAD, error=_describe_signal(error))
    if signal := find_exception(error, errors.Snooze):
        return replace(snooze(signal.delay), hold=signal.hold)
    if find_exception(error, errors.PreserveAttempt):
        return preserved(attempts, options, error)
    if (request := find_exception(error, errors.RetryLater)) is not None:
        delay = None if request.delay is None else min(request.delay, options.backoff_max)
        outcome = failure(attempts, options, error, delay)
        return replace(outcome, error=_state_delay(_describe_signal(error), request.delay, outcome.delay))
    return None


def _describe_signal(error: BaseException) -> str:
    """Format *error* for ``last_error``. For ``raise RetryLater() from error`` and the like, add the cause."""
    cause = error.__cause__ if isinstance(error, errors.Signal) else None
    return format_error(error) if cause is None else _with_cause(error, cause)


def _with_cause(error: BaseException, cause: BaseException) -> str:
    return sanitize_text(f"{format_error(error)}; caused by {format_error(cause)}")


def _state_delay(message: str, requested: timedelta | None, used: timedelta | None) -> str:
    """Return the *message* of a `RetryLater`, corrected if the job does not wait for the *requested* delay.

    The *used* delay is shorter if ``backoff_max`` has capped it, and ``None`` if no attempts are left.
    """
    default = errors.describe_retry(requested)
    if used is None:
        message = message.replace(default, "no attempts left")
    elif requested is not None and used < requested:
        actual = f"retry in {used} (backoff_max is {format_duration(used)})"
        message = message.replace(default, actual) if default in message else f"{message}; {actual}"
    return sanitize_text(message)


def _is_permanent(options: ResolvedOptions, error: BaseException, *, exempt: bool) -> bool:
    """Return whether ``on_invalid`` or ``retry_on`` rules out a retry. With *exempt*, ``retry_on`` is ignored."""
    if isinstance(error, errors.PayloadMismatch):
        return options.on_invalid == "dead"
    if exempt or options.retry_on is None or is_interruption(error):
        return False
    try:
        return not _matches(error, options.retry_on)
    except BaseException as problem:  # noqa: BLE001 - the attempt needs an outcome, whatever application code does
        message = "the retry_on function failed, so the error counts as retryable: %s"
        log.error(
            message, format_error(problem), exc_info=problem, extra={"brooq_event": LogEvent.RETRY_ON_FAILED.value}
        )
        return False


def _matches(error: BaseException, retry_on: RetryOn) -> bool:
    """Return whether *retry_on* selects *error* or, for an exception group, any of its members."""
    is_match = isinstance(error, retry_on) if isinstance(retry_on, type | tuple) else retry_on(error)
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return bool(is_match) or any(_matches(member, retry_on) for member in members)


def _retry_delay(failures: int, options: ResolvedOptions, error: BaseException) -> timedelta:
    failures = max(failures, 1)  # plain SQL may have reset attempts, but not requeues
    if isinstance(options.backoff, tuple):
        index = min(failures, len(options.backoff)) - 1  # the last delay repeats
        return options.backoff[index]
    if options.backoff is not None:
        try:
            return parse_bounded_duration(options.backoff(failures, error))
        except BaseException as problem:  # noqa: BLE001 - the attempt needs an outcome, whatever application code does
            message = "the backoff function failed, using the default delay: %s"
            log.error(
                message, format_error(problem), exc_info=problem, extra={"brooq_event": LogEvent.BACKOFF_FAILED.value}
            )
    return backoff(failures, options.backoff_base, options.backoff_max)
