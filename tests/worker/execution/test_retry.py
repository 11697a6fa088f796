"""The retry policy and the formatting of errors. No database is needed."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy.exc import DBAPIError, OperationalError, PendingRollbackError

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.config import Config
from sqlalchemy_brooq.config.options import HandlerOptions, ResolvedOptions
from sqlalchemy_brooq.db.errors import format_error, sanitize_text
from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.states import MAX_ERROR_LENGTH, Event
from sqlalchemy_brooq.worker.execution import retry

DEFAULTS = HandlerOptions(max_attempts=3).resolve(Config())


def options(**given: Any) -> ResolvedOptions:
    return replace(DEFAULTS, **given)


numbers = st.integers(min_value=1, max_value=2**31 - 2)
durations = st.timedeltas(min_value=timedelta(microseconds=1), max_value=timedelta(days=36_500))
fractions = st.floats(min_value=0, max_value=1, exclude_max=True)


@given(numbers, durations, durations, fractions)
def test_backoff_stays_within_bounds(attempt: int, one: timedelta, other: timedelta, fraction: float) -> None:
    base, cap = sorted((one, other))

    delay = retry.backoff(attempt, base, cap, rng=lambda: fraction)

    full = min(base.total_seconds() * 2.0 ** min(attempt - 1, 1000), cap.total_seconds())
    assert full / 2 - 1e-6 <= delay.total_seconds() <= full + 1e-6


@pytest.mark.parametrize(("fraction", "seconds"), [(0.0, 2.0), (0.25, 2.5), (0.75, 3.5)])
def test_jitter_covers_upper_half_of_delay(fraction: float, seconds: float) -> None:
    delay = retry.backoff(1, timedelta(seconds=4), timedelta(minutes=1), rng=lambda: fraction)

    assert delay == timedelta(seconds=seconds)


def test_backoff_is_jittered() -> None:
    delays = {retry.backoff(1, timedelta(seconds=5), timedelta(seconds=60)) for _ in range(200)}

    assert len(delays) > 100
    assert min(delays) >= timedelta(seconds=2.5)
    assert max(delays) <= timedelta(seconds=5)


@given(numbers, st.integers(min_value=0, max_value=100), st.integers(min_value=1, max_value=1000))
def test_job_is_dead_when_failures_reach_max_attempts(attempts: int, requeues: int, limit: int) -> None:
    outcome = retry.decide(attempts - requeues, options(max_attempts=limit), ValueError("no"))

    assert outcome is not None
    assert (outcome.event is Event.DEAD) == (attempts - requeues >= limit)
    assert outcome.error == "ValueError: no"


@given(numbers)
def test_preserved_attempt_is_never_dead(attempts: int) -> None:
    outcome = retry.decide(attempts, options(max_attempts=1), brooq.PreserveAttempt("later"))

    assert outcome is not None
    assert (outcome.event, outcome.refund) == (Event.FAILED, True)


@pytest.mark.parametrize(("attempts", "requeues", "full"), [(1, 0, 1), (3, 0, 4), (3, 2, 1), (5, 2, 4), (9, 0, 60)])
def test_preserved_attempt_backoff_ignores_requeues(attempts: int, requeues: int, full: int) -> None:
    outcome = retry.decide(attempts - requeues, options(), brooq.PreserveAttempt("the shop is closed"))

    assert outcome is not None
    assert outcome.delay is not None
    assert timedelta(seconds=full) / 2 <= outcome.delay <= timedelta(seconds=full)
    assert outcome.error == "PreserveAttempt: the shop is closed"


def test_cancel_job_records_reason() -> None:
    outcome = retry.decide(1, options(), brooq.CancelJob("the order was withdrawn"))

    assert outcome == Outcome(Event.CANCELED, error="CancelJob: the order was withdrawn")


def test_retry_later_is_capped_and_dead_on_last_attempt() -> None:
    signal = brooq.RetryLater(timedelta(hours=1))

    first, last = retry.decide(1, options(), signal), retry.decide(3, options(), signal)

    assert first is not None
    assert first.delay == timedelta(minutes=1)
    assert last is not None
    assert last.event is Event.DEAD


def chained(signal: BaseException) -> BaseException:
    error = ValueError("outer")
    error.__cause__ = signal
    return error


@pytest.mark.parametrize("wrap", [lambda s: s, chained, lambda s: ExceptionGroup("many", [ValueError("x"), s])])
def test_signals_are_found_through_causes_and_groups(wrap: object) -> None:
    assert callable(wrap)
    canceled = retry.decide(1, options(), wrap(brooq.CancelJob("off")))
    assert canceled is not None
    assert canceled.event is Event.CANCELED
    assert brooq.delay_of(wrap(brooq.RetryLater(timedelta(seconds=3)))) == timedelta(seconds=3)


def test_cyclic_exception_chain_terminates() -> None:
    error = ValueError("round")
    error.__cause__ = error

    assert brooq.delay_of(error) is None


@pytest.mark.parametrize(
    ("cause", "event"),
    [
        (brooq.AttemptTimeout("t"), Event.FAILED),
        (brooq.MaxExecutionExceeded("m"), Event.FAILED),
        (brooq.Shutdown("s"), Event.REQUEUED),
    ],
)
def test_interruption_cause_decides_outcome(cause: brooq.Interruption, event: Event) -> None:
    for error in (cause, asyncio.CancelledError()):
        outcome = retry.decide(1, options(), error, cause)
        assert outcome is not None
        assert outcome.event is event


def test_shutdown_refunds_attempt_without_error() -> None:
    cause = brooq.Shutdown("s")

    assert retry.decide(1, options(), cause, cause) == Outcome(Event.REQUEUED, refund=True)


def test_group_is_interruption_only_if_all_members_are() -> None:
    cause = brooq.Shutdown("s")
    interruptions = BaseExceptionGroup("all", [cause, asyncio.CancelledError()])
    mixed = BaseExceptionGroup("some", [cause, ValueError("own")])

    requeued, failed = retry.decide(1, options(), interruptions, cause), retry.decide(1, options(), mixed, cause)

    assert requeued is not None
    assert requeued.event is Event.REQUEUED
    assert failed is not None
    assert failed.event is Event.FAILED


def test_lost_lease_has_no_outcome() -> None:
    cause = brooq.LeaseLost("gone")

    assert retry.decide(1, options(), cause, cause) is None


def test_cancellation_without_cause_is_failure() -> None:
    outcome = retry.decide(1, options(), asyncio.CancelledError())

    assert outcome is not None
    assert (outcome.event, outcome.error) == (Event.FAILED, "CancelledError")


class StrRaises(Exception):
    def __str__(self) -> str:
        raise RuntimeError("broken __str__")


def test_formatted_error_is_storable() -> None:
    assert format_error(StrRaises()) == "StrRaises: (its __str__ raised RuntimeError)"
    assert len(format_error(ValueError("x" * 10_000))) == MAX_ERROR_LENGTH
    assert format_error(ValueError("a\x00b")) == "ValueError: a\N{REPLACEMENT CHARACTER}b"
    format_error(ValueError("\ud800")).encode()


class Diagnosed(Exception):
    def __init__(self, primary: str | None) -> None:
        super().__init__("duplicate key\nDETAIL:  Key (card)=(4111) already exists.")
        self.diag = SimpleNamespace(message_primary=primary)


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (Diagnosed("duplicate key"), "Diagnosed: duplicate key"),
        (DBAPIError("INSERT", {"card": "4111"}, Diagnosed("duplicate key")), "DBAPIError: duplicate key"),
        (DBAPIError("INSERT", {"card": "4111"}, Diagnosed(None)), "DBAPIError: Diagnosed: duplicate key"),
        (PendingRollbackError("rolled back. Original exception was: (4111)"), "PendingRollbackError: rolled back."),
    ],
)
def test_formatted_database_error_omits_values(error: Exception, text: str) -> None:
    assert format_error(error) == text


@given(st.text(st.characters()))
def test_sanitized_text_is_storable(text: str) -> None:
    stored = sanitize_text(text)

    stored.encode()
    assert "\x00" not in stored
    assert len(stored) <= MAX_ERROR_LENGTH


@given(numbers, st.integers(min_value=0, max_value=100))
def test_invalid_payload_is_dead_only_with_on_invalid(attempts: int, requeues: int) -> None:
    error = brooq.PayloadMismatch("number: missing", "total: missing")
    limit = 2**31 - 1

    retried = retry.decide(attempts - requeues, options(max_attempts=limit), error)
    dead = retry.decide(attempts - requeues, options(max_attempts=limit, on_invalid="dead"), error)

    assert error.problems == ("number: missing", "total: missing")
    assert (retried.event, dead.event) == (Event.FAILED, Event.DEAD)  # type: ignore[union-attr]
    assert dead.error == "PayloadMismatch: number: missing; total: missing"  # type: ignore[union-attr]
    other = retry.decide(attempts - requeues, options(max_attempts=limit, on_invalid="dead"), ValueError("no"))
    assert other is not None
    assert other.event is Event.FAILED


@pytest.mark.parametrize(
    "signal", [brooq.CancelJob(), brooq.PreserveAttempt(), brooq.RetryLater(timedelta(0))], ids=repr
)
def test_signal_takes_precedence_over_invalid_payload(signal: brooq.Signal) -> None:
    error = brooq.PayloadMismatch("number: missing")
    error.__cause__ = signal

    outcome = retry.decide(1, options(on_invalid="dead"), error)

    assert outcome is not None
    assert outcome.event is not Event.DEAD


def test_retry_later_accepts_duration_string() -> None:
    assert brooq.RetryLater("1m30s").delay == timedelta(seconds=90)


@pytest.mark.parametrize(
    ("delay", "error"),
    [
        (5, "delay must be a timedelta or a string such as '30s', got 5"),
    ],
)
def test_retry_later_rejects_wrong_type(delay: Any, error: str) -> None:
    with pytest.raises(TypeError) as caught:
        brooq.RetryLater(delay)

    assert str(caught.value) == error


@pytest.mark.parametrize(
    ("delay", "message"),
    [
        (timedelta(seconds=-1), "-1s is negative"),
        ("5", "'5' has no unit"),
        ("soon", "'soon' is not a duration"),
        ("-1s", "'-1s' is negative"),
    ],
)
def test_retry_later_rejects_invalid_duration(delay: timedelta | str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        brooq.RetryLater(delay)


def test_wrapped_error_type_is_not_repeated() -> None:
    driver_error = type("OperationalError", (Exception,), {})
    error = OperationalError("SELECT 1", {}, driver_error("connection refused\nis it running?"))

    assert format_error(error) == "OperationalError: connection refused"
    assert format_error(OperationalError("SELECT 1", {}, driver_error())) == "OperationalError"
