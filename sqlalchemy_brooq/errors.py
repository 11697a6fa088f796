"""What this library raises, and what a handler may raise at it.

::

    Exception
     ├─ BrooqError                 root of what the library raises at its callers
     │   ├─ ConfigError            (ValueError)   settings refused, all problems at once
     │   ├─ InvalidJob             (ValueError)   topic, key, priority, time of a job refused
     │   │   └─ PayloadError                      a payload that jsonb can't hold
     │   ├─ InvalidPayload         (ValueError)   a payload is not what its handler takes
     │   ├─ RegistrationError      (ValueError)   a handler that can't be registered
     │   ├─ ProtectedColumn        (AttributeError) state and lease columns are the engine's
     │   ├─ JobNotFound            (LookupError)
     │   ├─ SchemaMismatch         (RuntimeError) table missing, older or newer
     │   ├─ LifecycleError         (RuntimeError) start, stop and close in the wrong place
     │   └─ TransactionMisused     (RuntimeError) a handler ended the transaction it was lent
     └─ Signal                     raised by a handler to say what becomes of its job
         ├─ RetryLater
         ├─ PreserveAttempt
         └─ CancelJob
    BaseException
     └─ Interruption               why the engine interrupts a handler
         ├─ AttemptTimeout
         ├─ MaxExecutionExceeded
         ├─ LeaseLost
         └─ Shutdown

Nothing here depends on SQL, threads or settings.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import TypeVar
from uuid import UUID

from sqlalchemy_brooq.util import short_repr
from sqlalchemy_brooq.util.durations import parse_duration

E = TypeVar("E", bound=BaseException)


class BrooqError(Exception):
    """The base class of all errors that this library raises in its callers."""


class ConfigError(BrooqError, ValueError):
    """Settings are not valid. `problems` has all problems, not only the first one.

    Args:
        problems: A text for each problem.
    """

    problems: tuple[str, ...]
    """A text for each problem: the name of the setting, its value, and what is allowed."""

    def __init__(self, problems: Sequence[str]) -> None:
        super().__init__("; ".join(problems))
        self.problems = tuple(problems)


class InvalidJob(BrooqError, ValueError):  # noqa: N818 - names the caller's situation
    """A job can't be enqueued or replayed, because of its topic, key, priority, time or state, or an id is not a
    UUID.
    """


class PayloadError(InvalidJob):
    """PostgreSQL's ``jsonb`` can't store a payload; no SQL was sent."""


class InvalidPayload(BrooqError, ValueError):  # noqa: N818 - names the handler's situation
    """The payload does not match the type that the handler's parameter is annotated with.

    A handler may also raise it after checks of its own. The option ``on_invalid`` decides what happens to the job.

    Args:
        problems: A text for each problem. They are stored in ``last_error`` and logged, so name fields, and don't quote
            values.
    """

    problems: tuple[str, ...]
    """One text for each field that is wrong."""

    def __init__(self, *problems: str) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems


class RegistrationError(BrooqError, ValueError):
    """A handler or callback can't be registered."""


class ProtectedColumn(BrooqError, AttributeError):  # noqa: N818 - names the caller's situation
    """An attribute of a stored job was assigned that only the engine may change."""


class JobNotFound(BrooqError, LookupError):  # noqa: N818 - the contract's name
    """There is no job with this id.

    Args:
        job_id: The id.
    """

    job_id: UUID
    """The id that was not found."""

    def __init__(self, job_id: UUID) -> None:
        super().__init__(f"no job has the id {job_id}: it never existed here, was rolled back, or retention deleted it")
        self.job_id = job_id


class SchemaMismatch(BrooqError, RuntimeError):  # noqa: N818 - names the caller's situation
    """The table ``job`` is missing, or not of the revision that this version needs."""


class LifecycleError(BrooqError, RuntimeError):
    """A method such as ``start``, ``stop`` or ``close`` was called at the wrong time or in the wrong place."""


class TransactionMisused(BrooqError, RuntimeError):  # noqa: N818 - names the caller's situation
    """A handler or callback has ended the transaction that it was given, or has changed its job's own row in it."""


class Signal(Exception):  # noqa: N818 - said, not suffered
    """The base class of the exceptions by which a handler decides what happens to its job.

    They are ordinary exceptions. They are also found as the cause of another exception, as in ``raise MailServerDown
    from brooq.RetryLater("5m")``, and in exception groups.
    """


class RetryLater(Signal):
    """Let the attempt fail, and try again after *delay*.

    The delay is limited to the handler's ``backoff_max``. If this was the last attempt, the job is dead.

    Args:
        delay: A ``timedelta``, or text such as ``"30s"``.
        message: The text for ``last_error`` and the log. By default it names the delay.

    Raises:
        TypeError: *delay* is neither a ``timedelta`` nor text.
        ValueError: *delay* is negative, or the text is not a duration.
    """

    def __init__(self, delay: timedelta | str, message: str | None = None) -> None:
        if not isinstance(delay, timedelta | str):
            raise TypeError(
                f"RetryLater takes a timedelta, or text such as '30s', not {type(delay).__name__} {short_repr(delay)}"
            )
        self.delay = parse_duration(delay)
        super().__init__(message or f"retry in {self.delay}")


class PreserveAttempt(Signal):
    """Let the attempt fail and try again later, but don't count the attempt: the job can't be dead because of it."""


class CancelJob(Signal):
    """Cancel the job, even if it has attempts left."""


class Interruption(BaseException):
    """The base class of the reasons for which the engine interrupts a handler.

    It derives from ``BaseException``, so that ``except Exception`` in a handler doesn't catch it.
    """


class AttemptTimeout(Interruption):
    """The attempt has taken longer than its ``attempt_timeout``."""


class MaxExecutionExceeded(Interruption):
    """The attempt has ignored its first timeout, and has taken longer than its ``max_execution_timeout``."""


class LeaseLost(Interruption):
    """The worker no longer holds the job: it was canceled or requeued, or its lease could not be renewed."""


class Shutdown(Interruption):
    """The worker is stopping, and its grace period is over."""


def delay_of(error: BaseException) -> timedelta | None:
    """Return the delay, a ``timedelta``, of a `RetryLater` that is *error*, one of its causes, or a member of its
    group.

    Returns ``None`` if there is none.
    """
    found = find_exception(error, RetryLater)
    return found.delay if found else None


def find_exception(error: BaseException, kind: type[E]) -> E | None:
    """Return the first exception of type *kind* among *error*, its causes (``raise … from``) and the members of
    groups.
    """
    seen: set[int] = set()
    queue = [error]
    while queue:
        current = queue.pop(0)
        if id(current) in seen:
            continue
        seen.add(id(current))
        if isinstance(current, kind):
            return current
        if isinstance(current, BaseExceptionGroup):
            queue.extend(current.exceptions)
        if current.__cause__ is not None:
            queue.append(current.__cause__)
    return None
