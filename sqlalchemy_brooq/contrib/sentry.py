"""Sentry: an isolation scope for each attempt, and one event for each failure."""

from __future__ import annotations

import re
from asyncio import CancelledError
from collections import deque
from collections.abc import Iterator
from typing import Any, Final

import sentry_sdk
from sentry_sdk.scope import add_global_event_processor, global_event_processors
from sentry_sdk.utils import event_from_exception, iter_event_stacktraces

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.claim import claim_state
from sqlalchemy_brooq.worker.execution.retry import ExactOutcome

__all__ = ["install"]

_DATABASE_PACKAGES: Final = frozenset({"sqlalchemy", "psycopg", "psycopg2", "asyncpg"})
_SQL_DETAILS: Final = re.compile(r"(?:\n|\\n)(?:DETAIL:  |CONTEXT:  |LINE \d+: |\[SQL: |\[parameters: )")
"""Recognizes the ``str`` or ``repr`` of a database error inside another message."""
_VALUES_START: Final = re.compile(
    r"\n|\\n|(?::| value) \\?'|(?<= query argument) |"
    r'(?<!constraint)(?<!relation)(?<!column)(?<!table)(?:^|:? )\\?["«»]'
)
"""Matches where the message of a database error may begin to quote values, as in ``time zone "x" not recognized``."""

_duplicate_records: Final[deque[tuple[Any, ...]]] = deque(maxlen=10_000)
"""The (event, job id, attempt) of log records that Sentry should drop, because the middleware reports the failure."""


def install(queue: brooq.Queue) -> None:
    """Report the failures of the jobs of *queue* to Sentry. Call it before the worker starts.

    Each attempt gets its own isolation scope, with the tags ``topic``, ``job_id`` and ``attempt``. Its events contain
    no local variables, SQL breadcrumbs or values quoted by database errors. `Snooze`, `CancelJob`, a sleep, a shutdown
    and a lost lease are not failures. For a step that fails, the event has the exception of the step's function.
    """
    queue.middleware(_report_failures, outermost=True)
    if _process_log_event not in global_event_processors:
        add_global_event_processor(_process_log_event)


def _report_failures(claim: brooq.Claim) -> Iterator[None]:
    job_id = str(claim.id)
    reported_steps: set[str] = set()

    def report_step(name: str, error: BaseException) -> None:
        _duplicate_records.append(("HandlerRaised", job_id, claim.attempt))
        reported_steps.add(name)
        _capture(error, reported_steps)

    claim_state(claim).step_listeners += (report_step,)
    # Another thread may log JobDead before the handler's exception has reached this middleware.
    _duplicate_records.append(("JobDead", job_id, claim.attempt))
    with sentry_sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.set_new_propagation_context()
        scope.set_transaction_name(claim.topic, "task")
        scope.set_tags({"topic": claim.topic, "job_id": job_id, "attempt": str(claim.attempt)})
        scope.add_event_processor(_redact)
        try:
            yield
        except BaseException as error:
            _duplicate_records.extend((event, job_id, claim.attempt) for event in ("HandlerRaised", "JobDead"))
            if isinstance(error, CancelledError) and claim.cause:
                _capture(claim.cause.with_traceback(error.__traceback__), reported_steps)
            else:
                _capture(error, reported_steps)
            raise


def _capture(error: BaseException, reported_steps: set[str]) -> None:
    if _is_new_failure(error, reported_steps):
        event, hint = event_from_exception(error, mechanism={"type": "brooq", "handled": False})
        sentry_sdk.capture_event(event, hint)


def _is_new_failure(error: BaseException, reported_steps: set[str]) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(_is_new_failure(member, reported_steps) for member in error.exceptions)
    if isinstance(error, brooq.StepFailed):
        return error.step not in reported_steps
    if isinstance(error, ExactOutcome):
        is_reported = error.outcome.is_logged and sentry_sdk.get_client().get_integration("celery") is not None
        return not (error.outcome.is_routine or is_reported)
    if isinstance(error, brooq.Suspended | brooq.Shutdown | brooq.LeaseLost):
        return False
    return not any(isinstance(each, brooq.Snooze | brooq.CancelJob) for each in (error, error.__cause__))


def _process_log_event(event: Any, hint: Any) -> Any:
    """Drop or redact an event that Sentry's logging integration has made from one of this library's records."""
    record = hint.get("log_record")
    if record is None or not record.name.startswith(brooq.__name__):
        return event
    key = tuple(getattr(record, name, None) for name in ("brooq_event", "job_id", "attempt"))
    return None if key in _duplicate_records else _redact(event, hint)


def _redact(event: Any, _hint: Any) -> Any:
    for stack in iter_event_stacktraces(event):
        for frame in stack["frames"] if isinstance(stack, dict) else ():  # the SDK replaces a very deep stack
            frame.pop("vars", None)
    exceptions = event.get("exception", {}).get("values", [])
    for index, exception in enumerate(exceptions):
        message, package = exception.get("value") or "", (exception.get("module") or "").partition(".")[0]
        if package in _DATABASE_PACKAGES or _SQL_DETAILS.search(message):
            exception["value"] = _VALUES_START.split(message)[0]
        if package == "asyncpg" and "query argument" in message:
            for cause in exceptions[:index]:  # the encoder's error, which quotes the value in its own way
                cause["value"] = ""
    breadcrumbs = event.get("breadcrumbs", {}).get("values", [])
    breadcrumbs[:] = [crumb for crumb in breadcrumbs if not _has_sql(crumb)]
    return event


def _has_sql(breadcrumb: dict[str, Any]) -> bool:
    category, message = str(breadcrumb.get("category")), str(breadcrumb.get("message"))
    # The prefix covers SQLAlchemy's echo, and this library's records of earlier failures.
    return category == "query" or category.startswith("sqlalchemy") or bool(_SQL_DETAILS.search(message))
