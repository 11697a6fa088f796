"""Logging helpers: job fields for log records, and records that neither leak SQL parameters nor forge lines."""

from __future__ import annotations

import inspect
import logging
import traceback
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Final
from uuid import UUID

from sqlalchemy_brooq.claim import running_claim
from sqlalchemy_brooq.db.errors import ASYNCPG_ARGUMENT, format_error, redact, sanitize_text
from sqlalchemy_brooq.states import MAX_ERROR_LENGTH
from sqlalchemy_brooq.util.log import escape_block, escape_line, log

_MAX_EXCEPTIONS: Final = 50
"""Maximum number of chained or grouped exceptions in one traceback."""
_CHAIN_SEPARATOR: Final = "... which led to:"
_PACKAGE: Final = __name__.partition(".")[0]

current_queue_name: Final[ContextVar[str | None]] = ContextVar("brooq_queue_name", default=None)
"""The queue for which a service or handler runs, if the process serves several."""


class JobLogFilter(logging.Filter):
    """A logging filter that adds ``job_id``, ``topic`` and ``attempt`` to records logged while a handler runs.

    ``brooq-worker run`` installs it automatically. An application that configures its own logging should add it to a
    logging *handler*; on a logger it would miss the records of child loggers. If the command serves several queues,
    the filter also adds ``queue``.

    It never drops a record or overwrites a field. Records logged outside a job do not get the fields, so a formatter
    that uses them needs defaults.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields to *record* and return ``True``."""
        if (claim := running_claim.get()) is not None:
            for name, value in job_fields(claim.id, claim.topic, claim.attempt).items():
                record.__dict__.setdefault(name, value)
            if queue := current_queue_name.get():
                record.__dict__.setdefault("queue", queue)
        return True


def job_fields(job_id: UUID, topic: str, attempt: int) -> dict[str, object]:
    """Return the ``extra`` fields of a log record about a job."""
    return {"job_id": str(job_id), "topic": topic, "attempt": attempt}


def redact_tracebacks(logger: logging.Logger) -> logging.Logger:
    """Make *logger* write tracebacks without the values that database errors quote, and return it.

    A filter sets each record's ``exc_text``, which formatters prefer to ``exc_info``. The text comes from
    `format_traceback`, unless the caller passes it as ``extra={"traceback": ...}``. Control characters in the
    arguments of a message are escaped too.
    """
    logger.addFilter(_set_exc_text)
    logger.addFilter(_escape_arguments)
    return logger


def _name_queue(record: logging.LogRecord) -> bool:
    """Add the field ``queue`` to *record*, if the process serves several queues.

    A message about a job or topic also gets the prefix ``[queue]``, so that the name appears with any formatter.
    """
    if queue := current_queue_name.get():
        record.queue = queue
        if isinstance(record.args, tuple) and (hasattr(record, "job_id") or hasattr(record, "topic")):
            record.msg, record.args = f"[%s] {record.msg}", (queue, *record.args)
    return True


def _escape_arguments(record: logging.LogRecord) -> bool:
    if isinstance(record.args, tuple):
        record.args = tuple(escape_line(value) if isinstance(value, str) else value for value in record.args)
    return True


def _set_exc_text(record: logging.LogRecord) -> bool:
    if record.exc_info and record.exc_info[1] is not None:
        record.exc_text = vars(record).pop("traceback", None) or format_traceback(record.exc_info[1])
    return True


def format_traceback(error: BaseException, handler: Callable[..., Any] | None = None) -> str:
    """Format *error* with its causes and notes, without the values that a database error quotes.

    Messages may contain job data, so their control characters are escaped and their continuation lines are indented.

    Args:
        error: The exception.
        handler: The handler that raised it. The worker's frames above the handler are omitted.
    """
    try:
        code = None if handler is None else getattr(inspect.unwrap(handler), "__code__", None)
        return "\n".join(_format_chain(error, code, set()))
    except BaseException:  # noqa: BLE001 - attribute access can run application code
        return _format_exception(error, None)


def shorten_traceback(text: str) -> str:
    """Cut a result of `format_traceback` down to what ``job.errors`` stores.

    The last exception and its causes are cut separately, because the application's frames are between the two.
    """
    causes, separator, last = text.rpartition(_CHAIN_SEPARATOR)
    causes = _cut_middle(causes + separator, max(MAX_ERROR_LENGTH // 3, MAX_ERROR_LENGTH - len(last)))
    return sanitize_text(causes + _cut_middle(last, MAX_ERROR_LENGTH - len(causes)))


def _cut_middle(text: str, length: int) -> str:
    head = text[: length // 2] + "\n... truncated ...\n"
    return text if len(text) <= length else head + text[len(head) - length :]


def _format_chain(error: BaseException, handler_code: object, seen: set[int]) -> Iterator[str]:
    seen.add(id(error))
    cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    if ASYNCPG_ARGUMENT.search(format_error(error)) and type(error).__module__.startswith("asyncpg"):
        cause = None
    if cause is not None and id(cause) not in seen and len(seen) < _MAX_EXCEPTIONS:
        yield from _format_chain(cause, handler_code, seen)
        yield _CHAIN_SEPARATOR
    yield _format_exception(error, handler_code)
    for note in getattr(error, "__notes__", ()):
        yield "    " + escape_block(sanitize_text(redact(str(note))))
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            if id(member) not in seen and len(seen) < _MAX_EXCEPTIONS:
                yield from _format_chain(member, handler_code, seen)


def _format_exception(error: BaseException, handler_code: object) -> str:
    trace = object.__getattribute__(error, "__traceback__")  # bypasses an override that raises
    frames = "".join(traceback.format_tb(_skip_worker_frames(trace, handler_code)))
    # Log collectors recognize a traceback by this heading.
    return (f"Traceback (most recent call last):\n{frames}" if frames else "") + escape_block(format_error(error))


def _skip_worker_frames(trace: TracebackType | None, handler_code: object) -> TracebackType | None:
    """Return *trace* without the worker's leading frames, so that it starts in the handler or other application code.

    It is returned unchanged if *handler_code* is ``None``, or if all frames are the worker's.
    """
    entry = trace
    while entry is not None and handler_code is not None:
        frame = entry.tb_frame
        if frame.f_code is handler_code or frame.f_globals.get("__name__", "").partition(".")[0] != _PACKAGE:
            return entry
        entry = entry.tb_next
    return trace


log.logger.addFilter(_name_queue)
redact_tracebacks(log.logger)
