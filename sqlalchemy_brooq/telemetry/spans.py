"""The OpenTelemetry spans of jobs: the enqueuing span is stored in the job's ``meta``, and each attempt gets a span.

This is the only module that imports OpenTelemetry, and it uses only the API. Exceptions of the application's SDK,
samplers and processors never reach a job: the first one is logged. Payloads are not exported. Of an error, only the
text is exported that ``last_error`` and the log contain as well, without the values that a database error quotes.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Iterator
from typing import Any, Final

from opentelemetry.context import Context, attach
from opentelemetry.trace import (
    Link,
    Span,
    SpanKind,
    Status,
    StatusCode,
    TracerProvider,
    get_current_span,
    get_tracer,
    set_span_in_context,
)
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from sqlalchemy_brooq.claim import Claim, meta_of
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.states import Event, Outcome, OutcomeLabel

log = logging.getLogger("sqlalchemy_brooq.tracing")

NAME: Final = "sqlalchemy_brooq"
FORMAT: Final = TraceContextTextMapPropagator()
"""W3C trace context, whatever the global propagator is: only this library reads what it writes."""
FAILURES: Final = frozenset({Event.FAILED, Event.DEAD})


class Tracing:
    """Stores the current span in new jobs, and starts the spans of the attempts.

    Args:
        provider: Creates the spans; ``None`` means OpenTelemetry's global provider.
    """

    def __init__(self, provider: TracerProvider | None) -> None:
        self._tracer = get_tracer(NAME, tracer_provider=provider)
        self._doubts = Doubts()

    def stamp(self, job: Job) -> None:
        """Store the current span in *job*, which is being enqueued. If there is no span, remove one that was stored
        before.
        """
        values = job.__dict__
        meta = values.get("meta")
        if meta is None or isinstance(meta, dict):
            noted = self.inject(meta or {})
            if noted or meta:
                # Past the instrumentation: an object without a row has nothing to track.
                values["meta"] = noted or None

    def inject(self, meta: dict[str, Any]) -> dict[str, Any]:
        """Return a copy of *meta* with the current span instead of the stored one."""
        noted = {name: value for name, value in meta.items() if name not in FORMAT.fields}
        with self._doubts.caught():
            FORMAT.inject(noted)
        return noted

    def begin(self, claim: Claim) -> JobSpan | None:
        """Start the span of an attempt and make it the current span of this context, which is the attempt's own.

        The span is the root of a new trace, with a link to the span that enqueued the job: that one may have ended days
        ago, and a job may have several attempts. Returns ``None`` if OpenTelemetry raised.
        """
        with self._doubts.caught():
            span = self._tracer.start_span(
                f"process {claim.topic}",
                context=Context(),
                kind=SpanKind.CONSUMER,
                attributes={
                    "messaging.system": "brooq",
                    "messaging.operation.name": "process",
                    "messaging.operation.type": "process",
                    "messaging.destination.name": claim.topic,
                    "messaging.message.id": str(claim.id),
                    "brooq.attempt": claim.attempt,
                },
                links=_links(meta_of(claim)),
            )
            attach(set_span_in_context(span))
            return JobSpan(span, self._doubts)
        return None


class JobSpan:
    """The span of one attempt."""

    __slots__ = ("_doubts", "_span", "trace")

    def __init__(self, span: Span, doubts: Doubts) -> None:
        self._span: Span | None = span
        self._doubts = doubts
        self.trace: str | None = None
        """The traceback to export, without the values that a database error quotes; ``None`` if there is none."""

    def end(self, outcome: Outcome | None) -> None:
        """End the span with the *outcome* of the attempt, or with ``None`` if the claim was lost. Later calls do
        nothing.
        """
        span, self._span = self._span, None
        if span is None:
            return
        with self._doubts.caught():
            label = OutcomeLabel.LOST if outcome is None else outcome.label
            span.set_attribute("brooq.outcome", label.value)
            if outcome is not None and outcome.event in FAILURES:
                self._fail(span, outcome.error or "")
        with self._doubts.caught():
            span.end()

    def _fail(self, span: Span, error: str) -> None:
        name, _, message = error.partition(": ")
        raised = {"exception.type": name, "exception.message": message}
        if self.trace is not None:
            raised["exception.stacktrace"] = self.trace
        span.set_attribute("error.type", name)
        span.add_event("exception", raised)
        span.set_status(Status(StatusCode.ERROR, error))


class Doubts:
    """Catches the exceptions of OpenTelemetry, and logs the first one."""

    def __init__(self) -> None:
        self._told = False

    @contextlib.contextmanager
    def caught(self) -> Iterator[None]:
        """Catch the exceptions of the ``with`` block."""
        try:
            yield
        except Exception:
            if not self._told:
                self._told = True
                log.exception("OpenTelemetry raised; the jobs go on without it, and this is logged once")


def _links(meta: str | None) -> list[Link]:
    """Return a link to the span that *meta* names, or nothing: applications may have stored anything there."""
    found: Any = None
    if meta is not None:
        with contextlib.suppress(ValueError, RecursionError):
            found = json.loads(meta)
    if not isinstance(found, dict):
        return []
    carrier = {name: found[name] for name in FORMAT.fields if isinstance(found.get(name), str)}
    enqueued_in = get_current_span(FORMAT.extract(carrier, Context())).get_span_context()
    return [Link(enqueued_in)] if enqueued_in.is_valid else []
