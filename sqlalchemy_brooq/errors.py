"""Exceptions, in three families.

`BrooqError` is raised by the library to its callers. A `Signal` is raised by a handler to choose the outcome of its
attempt. An `Interruption` is raised by the worker inside a handler to stop it.
"""

# ruff: noqa: N818 - many public names have no "Error" suffix

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Any, Final, Literal, TypeVar
from uuid import UUID

from sqlalchemy_brooq.states import JobState
from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import DurationLike, parse_bounded_duration, parse_duration

E = TypeVar("E", bound=BaseException)

_IS_MISUSE: Final = "_brooq_is_misuse"


class BrooqError(Exception):
    """The base class of all errors that this library raises to its callers."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _reduce(self)


class ConfigError(BrooqError):
    """Settings are invalid. `problems` lists all problems, not only the first.

    Args:
        problems: One message per problem.
    """

    problems: tuple[str, ...]
    """One message per problem: the name of the setting, its value, and what is allowed."""

    def __init__(self, problems: Sequence[str]) -> None:
        super().__init__("; ".join(problems))
        self.problems = tuple(problems)


class InvalidJob(BrooqError, ValueError):
    """A job has an invalid topic, key, priority, timestamp, id or message name, or cannot be replayed."""


class PayloadError(InvalidJob):
    """A payload can't be stored in ``jsonb``, or would not arrive unchanged; no SQL was sent."""


class PayloadMismatch(BrooqError, ValueError):
    """The payload does not match the parameters of the task.

    A handler may also raise it after checks of its own. The option ``on_invalid`` decides what happens to the job.

    Args:
        problems: One message per problem. They are stored in ``last_error`` and logged, so name fields, and don't quote
            values.
    """

    problems: tuple[str, ...]
    """One message per invalid field."""

    def __init__(self, *problems: str) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems


class RegistrationError(BrooqError):
    """A task, handler or callback can't be registered.

    Like `ConfigError`, it is not a ``ValueError``, which import scanners such as venusian ignore.
    """


class ProtectedColumn(BrooqError, AttributeError):
    """Code tried to change a column of a stored job that only workers may write."""


class JobNotFound(BrooqError, LookupError):
    """There is no job with this id.

    Args:
        job_id: The id.
    """

    job_id: UUID
    """The id that was not found."""

    def __init__(self, job_id: UUID) -> None:
        super().__init__(f"no job has the id {job_id}: it never existed, was not committed, or has been deleted")
        self.job_id = job_id


class JobUnsuccessful(BrooqError):
    """The job that `Queue.result` waited for is dead or canceled."""

    job_id: UUID
    """The job's id."""
    state: JobState
    """``dead`` or ``canceled``."""
    last_error: str | None
    """The job's ``last_error``."""

    def __init__(self, job_id: UUID, state: JobState, last_error: str | None) -> None:
        super().__init__(f"job {job_id} is {state}" + (f": {last_error}" if last_error else ""))
        self.job_id, self.state, self.last_error = job_id, state, last_error


class ResultUnavailable(BrooqError):
    """The job is done, but its return value could not be stored."""

    job_id: UUID
    """The job's id."""

    def __init__(self, job_id: UUID) -> None:
        super().__init__(
            f"job {job_id} is done, but its result was not stored: it was too large, not JSON,"
            " or rejected by the database; see the worker's log"
        )
        self.job_id = job_id


class StepFailed(BrooqError):
    """A step has failed for good. `Claim.step` raises the same error in every later attempt, without a call.

    It keeps nothing of the function's exception but its text. If it ends the task, the job is ``dead`` at once.

    Args:
        step: The name of the step.
        error: The text of its error.
    """

    step: str
    """The name of the step."""
    error: str
    """The function's exception in the form of ``last_error``, such as ``"CardDeclined: expired"``."""

    def __init__(self, step: str, error: str) -> None:
        super().__init__(f"step {step!r} failed: {error}")
        self.step, self.error = step, error


class SchemaMismatch(BrooqError, RuntimeError):
    """The ``job`` table is missing, or not at the revision that this version needs."""


class LifecycleError(BrooqError, RuntimeError):
    """A call such as ``start`` or ``stop`` came at the wrong time or place, or the database is not PostgreSQL."""


class TransactionMisused(BrooqError, RuntimeError):
    """A handler or callback ended the worker's transaction, changed its own job in it, or wrote to a second bind."""


class Signal(Exception):
    """The base class of the exceptions by which a handler decides what happens to its job.

    They are ordinary exceptions. They are also found as the cause of another exception, as in ``raise MailServerDown
    from brooq.RetryLater("5m")``, and in exception groups.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return _reduce(self)


class RetryLater(Signal):
    """Fail the attempt and retry after *delay*, whatever ``retry_on`` says.

    The delay is limited to the handler's ``backoff_max``. If this was the last attempt, the job is dead. `Snooze`
    has neither limit.

    Args:
        delay: A ``timedelta``, or a string such as ``"30s"``. By default, the handler's usual backoff.
        message: The message for ``last_error`` and the log. By default it names the delay.

    Raises:
        TypeError: *delay* is neither a ``timedelta`` nor a string.
        ValueError: *delay* is negative, or the string is not a duration.
    """

    def __init__(self, delay: timedelta | str | None = None, message: str | None = None) -> None:
        if not isinstance(delay, timedelta | str | None):
            raise TypeError(f"delay must be a timedelta or a string such as '30s', got {short_repr(delay)}")
        self.delay = None if delay is None else parse_duration(delay)
        super().__init__(message or describe_retry(self.delay))

    def __eq__(self, other: object) -> bool:
        if type(other) is not type(self):
            return NotImplemented
        return (self.args, vars(self)) == (other.args, vars(other))

    def __hash__(self) -> int:
        return hash(self.args)


class Snooze(Signal):
    """Make the job ``pending`` again, to run after exactly *delay*. This uses no attempt and records no error.

    Args:
        delay: A ``timedelta``, or a string such as ``"1h"``.
        hold: Also keep all workers from claiming other jobs for that long, as after an HTTP 429: those with the same
            ``concurrency_key`` for ``"key"``, or all of the ``"topic"``. Running jobs continue, and `resume` ends the
            hold early. ``"key"`` needs ``key_rate_limit``, ``key_concurrency`` or ``fifo``; otherwise only this job
            waits, and the worker logs a warning. A hold covers all members of a `Limit`; one on a key does so if
            the `Limit` limits keys.

    Raises:
        ValueError: *delay* is not a duration, is negative, or is longer than a century; or *hold* is invalid.
    """

    def __init__(self, delay: DurationLike, *, hold: Literal["key", "topic"] | None = None) -> None:
        if hold not in ("key", "topic", None):
            raise ValueError(f"hold must be 'key', 'topic' or None, got {short_repr(hold)}")
        self.delay = parse_bounded_duration(delay)
        self.hold = hold
        super().__init__(delay)


class FailJob(Signal):
    """Make the job ``dead``, even if it has attempts left."""


class PreserveAttempt(Signal):
    """Fail the attempt and retry later, without counting it towards ``max_attempts``."""


class CancelJob(Signal):
    """Cancel the job, even if it has attempts left."""


class Interruption(BaseException):
    """The base class of the reasons for which the worker interrupts a handler.

    It derives from ``BaseException``, so that ``except Exception`` in a handler doesn't catch it.
    """


class AttemptTimeout(Interruption):
    """The attempt has taken longer than its ``attempt_timeout``."""


class MaxExecutionExceeded(Interruption):
    """The attempt has ignored its first timeout, and has taken longer than its ``max_execution_timeout``."""


class LeaseLost(Interruption):
    """The worker no longer owns the job: it was canceled or requeued, or its lease could not be renewed."""


class Shutdown(Interruption):
    """The worker is stopping, and its grace period has expired or the job is about to start another step."""


class Suspended(BaseException):
    """Raised by `Claim.sleep`, `Claim.receive`, and a `Claim.step` that will be retried, to end the attempt.

    Like an `Interruption`, it passes through ``except Exception``.
    """

    def __init__(self, delay: timedelta, receiving: Iterable[str] = ()) -> None:
        super().__init__(delay)
        self.delay = delay
        self.receiving = frozenset(receiving)


class _MessageTimeoutText(str):
    """The message of a ``TimeoutError`` from `message_timeout`. Its class tells that error from other timeouts.

    An attribute on the error would not do, because asyncio copies a ``TimeoutError`` that comes from another thread.
    """

    __slots__ = ()


def message_timeout(name: str) -> TimeoutError:
    """Return the error that `Claim.receive` raises if the message *name* has not arrived in time."""
    return TimeoutError(_MessageTimeoutText(f"the message '{name}' did not arrive in time"))


def _is_stored_failure(error: BaseException) -> bool:
    """Return whether *error* is a *stored failure*: a `StepFailed`, or the timeout of a wait for a message.

    Both are recorded in the database, so every later attempt of the job would get the same error.
    """
    if isinstance(error, TimeoutError):
        return any(isinstance(text, _MessageTimeoutText) for text in error.args)
    return isinstance(error, StepFailed)


def has_stored_failure(error: BaseException, *, with_context: bool) -> bool:
    """Return whether one of the `related_exceptions` of *error* is a `StepFailed` or the timeout of a message."""
    return any(map(_is_stored_failure, related_exceptions(error, with_context=with_context)))


def find_stored_failure(error: BaseException) -> BaseException | None:
    """Return the `StepFailed` or the timeout of a message that *error* is, or contains as an exception group.

    Causes are not searched: if the failure is only the cause of *error*, the handler has caught it.
    """
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(find_stored_failure, error.exceptions)), None)
    return error if _is_stored_failure(error) else None


def delay_of(error: BaseException) -> timedelta | None:
    """Return the delay (a ``timedelta``) of the first `RetryLater` among *error*, its causes and its group members.

    Returns ``None`` if there is none, or if it has no delay.
    """
    found = find_exception(error, RetryLater)
    return found.delay if found else None


def describe_retry(delay: timedelta | None) -> str:
    """Return the default message of a `RetryLater`."""
    return "retry after the usual backoff" if delay is None else f"retry in {delay}"


def find_exception(error: BaseException, kind: type[E]) -> E | None:
    """Return the first exception of type *kind* among *error*, its causes and the members of exception groups."""
    return next((each for each in related_exceptions(error) if isinstance(each, kind)), None)


def find_misuse(error: BaseException) -> BaseException | None:
    """Return the first misuse of this library among *error*, its causes and the members of exception groups.

    A misuse is a programming error that a retry would repeat, so it makes the job dead. Errors such as `InvalidJob` and
    `LifecycleError` count by default, and `mark_misuse` decides for a single exception.
    """
    classes = (ConfigError, InvalidJob, LifecycleError, ProtectedColumn, RegistrationError, ResultUnavailable)
    related = related_exceptions(error)
    return next((each for each in related if vars(each).get(_IS_MISUSE, isinstance(each, classes))), None)


def mark_misuse(error: E, *, repeats: bool = True) -> E:
    """Mark *error* as a programming error that makes its job dead without a retry, and return it.

    ``repeats=False`` does the opposite: `find_misuse` then ignores *error*, whatever its class.
    """
    vars(error)[_IS_MISUSE] = repeats
    return error


def related_exceptions(error: BaseException, *, with_context: bool = False) -> Iterator[BaseException]:
    """Yield *error*, its causes and the members of exception groups, recursively.

    *with_context* adds the exceptions that were being handled when one of these was raised without ``from``.
    """
    seen: set[int] = set()
    queue: list[BaseException | None] = [error]
    for current in queue:
        if current is not None and id(current) not in seen:
            yield current
            seen.add(id(current))
            members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
            queue.extend((*members, current.__cause__))
            if with_context and not current.__suppress_context__:
                queue.append(current.__context__)


def _reduce(error: BaseException) -> tuple[Any, ...]:
    """Pickle or copy *error* without calling its constructor, whose parameters may differ from ``args``."""
    return _create_uninitialized, (type(error),), {**vars(error), "args": error.args}


def _create_uninitialized(cls: type[E]) -> E:
    return cls.__new__(cls)
