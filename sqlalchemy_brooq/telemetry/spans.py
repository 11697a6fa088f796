"""OpenTelemetry spans: a job stores the span that enqueued it, and each attempt links to that span.

This is the only module that imports OpenTelemetry. Spans never contain payloads or the values that a database error
quotes, and errors in the application's SDK never affect a job.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Iterator
from typing import Any, Final

from opentelemetry import trace
from opentelemetry.context import Context, attach
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from sqlalchemy_brooq.claim import Claim, claim_state
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.states import Event, Outcome, OutcomeLabel
from sqlalchemy_brooq.telemetry.logs import redact_tracebacks

log = redact_tracebacks(logging.getLogger("sqlalchemy_brooq.tracing"))

PROPAGATOR: Final = TraceContextTextMapPropagator()
"""Always W3C trace context, regardless of the global propagator: only this library reads what it writes."""


class JobTracer:
    """Stores the current span in new jobs and starts the spans of attempts.

    Args:
        provider: Creates the spans. ``None`` selects the global provider.
    """

    def __init__(self, provider: trace.TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("sqlalchemy_brooq", tracer_provider=provider)
        self._error_logged = False

    def stamp(self, job: Job) -> None:
        """Store the current span in the ``meta`` of a new job, replacing any earlier one."""
        values = job.__dict__  # bypass attribute instrumentation: the job has no row to track yet
        meta = values.get("meta")
        if meta is None or isinstance(meta, dict):
            updated = self.inject(meta or {})
            if updated or meta:
                values["meta"] = updated or None

    def inject(self, meta: dict[str, Any]) -> dict[str, Any]:
        """Return a copy of *meta* with the current span in place of the stored one."""
        carrier = {name: value for name, value in meta.items() if name not in PROPAGATOR.fields}
        with self.suppress_errors():
            PROPAGATOR.inject(carrier)
        return carrier

    def start_span(self, claim: Claim) -> JobSpan | None:
        """Start the span of an attempt and make it current. Return ``None`` if OpenTelemetry fails.

        The span starts a new trace and only links to the enqueuing span, which may have ended days ago.
        """
        attributes: dict[str, str | int] = {
            "messaging.system": "brooq",
            "messaging.operation.name": "process",
            "messaging.operation.type": "process",
            "messaging.destination.name": claim.topic,
            "messaging.message.id": str(claim.id),
            "brooq.attempt": claim.attempt,
        }
        with self.suppress_errors():
            links = _extract_links(claim_state(claim).meta)
            span = self._tracer.start_span(
                f"process {claim.topic}", Context(), trace.SpanKind.CONSUMER, attributes=attributes, links=links
            )
            attach(trace.set_span_in_context(span))  # never detached: each attempt has its own context
            return JobSpan(span, self)
        return None

    @contextlib.contextmanager
    def suppress_errors(self) -> Iterator[None]:
        """Suppress exceptions from OpenTelemetry, logging only the first."""
        try:
            yield
        except Exception:
            if not self._error_logged:
                self._error_logged = True
                log.exception("OpenTelemetry raised an exception; jobs are unaffected and further errors are ignored")


class JobSpan:
    """The span of one attempt."""

    def __init__(self, span: trace.Span, tracer: JobTracer) -> None:
        self._span: trace.Span | None = span
        self._tracer = tracer
        self.traceback: str | None = None

    def end(self, outcome: Outcome | None) -> None:
        """End the span. *outcome* is ``None`` if the lease was lost. Later calls have no effect."""
        span, self._span = self._span, None
        if span is None:
            return
        with self._tracer.suppress_errors():
            label = OutcomeLabel.LOST if outcome is None else outcome.label
            span.set_attribute("brooq.outcome", label.value)
            if outcome is not None and outcome.event in (Event.FAILED, Event.DEAD):
                self._record_error(span, outcome.error or "")
            span.end()

    def _record_error(self, span: trace.Span, error: str) -> None:
        name, _, message = error.partition(": ")
        attributes = {"exception.type": name, "exception.message": message}
        if self.traceback is not None:
            attributes["exception.stacktrace"] = self.traceback
        span.set_attribute("error.type", name)
        span.add_event("exception", attributes)
        span.set_status(trace.Status(trace.StatusCode.ERROR, error))


def _extract_links(meta: str | None) -> list[trace.Link]:
    """Return a link to the span stored in *meta*, if any. Plain SQL may have put arbitrary JSON there."""
    try:
        values = json.loads(meta) if meta else None
    except (ValueError, RecursionError):
        return []
    if not isinstance(values, dict):
        return []
    carrier = {name: values[name] for name in PROPAGATOR.fields if isinstance(values.get(name), str)}
    context = trace.get_current_span(PROPAGATOR.extract(carrier, Context())).get_span_context()
    return [trace.Link(context)] if context.is_valid else []
