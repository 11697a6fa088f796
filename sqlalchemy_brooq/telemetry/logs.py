"""Adds the job whose handler is running to log records: its ID, topic and attempt, never its payload."""

from __future__ import annotations

import inspect
import logging
import traceback
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Final
from uuid import UUID

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.db.errors import format_error

# Renders tracebacks for the log, whatever the exceptions are and do.
#
# The standard library would print database errors with their parameters, and fail if an exception's ``__str__`` does.


PARAGRAPHS: Final = 50
"""The most exceptions in the traceback of one failure: a chain of causes may have any length."""

HEADING: Final = "Traceback (most recent call last):"
"""The standard first line, by which log collectors recognise a traceback."""

_PACKAGE: Final = __name__.partition(".")[0]


def format_traceback(error: BaseException, handler: Callable[..., Any] | None = None) -> str:
    """Return the traceback of *error* and its causes, with the messages of `policy.error_text`.

    If the causes can't be read, they are left out, and nothing else is.

    Args:
        error: The exception.
        handler: The handler that has raised it. The engine's calls before the handler are left out.
    """
    try:
        code = None if handler is None else getattr(inspect.unwrap(handler), "__code__", None)
        return "\n".join(_paragraphs(error, code, set()))
    except BaseException:  # noqa: BLE001 - attributes of an exception and a handler may be any code, and do anything
        return _paragraph(error, None)


def _paragraphs(error: BaseException, code: object, seen: set[int]) -> Iterator[str]:
    chain: list[BaseException] = []
    earlier: BaseException | None = error
    while earlier is not None and id(earlier) not in seen and len(seen) < PARAGRAPHS:
        seen.add(id(earlier))
        chain.append(earlier)
        earlier = earlier.__cause__ or (None if earlier.__suppress_context__ else earlier.__context__)
    for place, one in enumerate(reversed(chain)):
        if place:
            yield "... which led to:"
        yield _paragraph(one, code)
        if isinstance(one, BaseExceptionGroup):
            for member in one.exceptions:
                yield from _paragraphs(member, code, seen)


def _paragraph(error: BaseException, code: object) -> str:
    true = vars(BaseException)["__traceback__"].__get__(error)  # even if its class defines __getattribute__
    frames = "".join(traceback.format_tb(_from_handler(true, code)))
    return (f"{HEADING}\n{frames}" if frames else "") + format_error(error)


def _from_handler(trace: TracebackType | None, code: object) -> TracebackType | None:
    """Return the part of *trace* that begins where the engine has called the consumer's function with *code*, or
    what is around it; all of *trace* if that function was not reached.
    """
    first, part = None, trace if code is not None else None
    while part is not None:
        if first is None and part.tb_frame.f_globals.get("__name__", "").partition(".")[0] != _PACKAGE:
            first = part
        if part.tb_frame.f_code is code:
            return first or part
        part = part.tb_next
    return trace


_current: Final[ContextVar[Claim | None]] = ContextVar("brooq_claim", default=None)
"""The claim whose handler is running in this context."""


def enter(claim: Claim) -> None:
    """Make *claim* the job of the current context. Each attempt has a context of its own, so this needs no undoing."""
    _current.set(claim)


def fields(job_id: UUID, topic: str, attempt: int) -> dict[str, object]:
    """Return the ``extra`` fields of a log record about a job."""
    return {"job_id": str(job_id), "topic": topic, "attempt": attempt}


class JobLogFilter(logging.Filter):
    """A logging filter that adds ``job_id``, ``topic`` and ``attempt`` to the records made while a handler runs.

    No record is filtered out. ``brooq-worker run`` installs the filter itself; a program that configures its own
    logging adds it to a logging *handler*. On a logger it would miss the records of the child loggers.

    Records made outside of a job don't get the fields, so a formatter that uses them needs defaults. A record that
    already has a field of that name keeps it.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields to *record*, and return ``True``."""
        claim = _current.get()
        if claim is not None:
            for name, value in fields(claim.id, claim.topic, claim.attempt).items():
                record.__dict__.setdefault(name, value)
        return True
