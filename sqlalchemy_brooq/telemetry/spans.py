"""OpenTelemetry spans: a job stores the span that enqueued it, and each attempt links to that span.

This is the only module that imports OpenTelemetry. Spans never contain payloads or the values that a database error
quotes, and errors in the application's SDK never affect a job.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context, attach
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.models import Job
from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.states import Event, OutcomeLabel
from sqlalchemy_brooq.telemetry.logs import redact_tracebacks

log = redact_tracebacks(logging.getLogger("sqlalchemy_brooq.tracing"))

PROPAGATOR: Final = TraceContextTextMapPropagator()
"""Always W3C trace context, regardless of the global propagator: only this library reads what it writes."""
_MAX_CONTEXT_LENGTH: Final = 1024
"""The longest trace header that is parsed, because OpenTelemetry's parser takes quadratic time.

It is twice the length of ``tracestate`` that W3C asks implementations to keep.
"""


class JobTracer:
    """Stores the current span in new jobs and starts the spans of attempts.

    Args:
        provider: Creates the spans. ``None`` selects the global provider.
    """

    def __init__(self, provider: trace.TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("sqlalchemy_brooq", tracer_provider=provider)
        self._error_logged = False

    def inject(self, job: Job) -> None:
        """Store the current span in the headers of a new job."""
        with self.suppress_errors():
            PROPAGATOR.inject(job.headers)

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
            links = _extract_links(claim)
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
        self._span = span
        self._tracer = tracer

    def end(self, outcome: Outcome | None, traceback: str | None = None) -> None:
        """End the span. *outcome* is ``None`` if the lease was lost."""
        span = self._span
        with self._tracer.suppress_errors():
            label = OutcomeLabel.LOST if outcome is None else outcome.label
            span.set_attribute("brooq.outcome", label.value)
            if outcome is not None and outcome.event in (Event.FAILED, Event.DEAD):
                self._record_error(span, outcome.error or "", traceback)
            span.end()

    def _record_error(self, span: trace.Span, error: str, traceback: str | None) -> None:
        name, _, message = error.partition(": ")
        attributes = {"exception.type": name, "exception.message": message}
        if traceback is not None:
            attributes["exception.stacktrace"] = traceback
        span.set_attribute("error.type", name)
        span.add_event("exception", attributes)
        span.set_status(trace.Status(trace.StatusCode.ERROR, error))


def _extract_links(claim: Claim) -> list[trace.Link]:
    """Return a link to the span that enqueued the job, if any."""
    headers = claim.headers
    carrier = {
        name: value for name in PROPAGATOR.fields if (value := headers.get(name)) and len(value) <= _MAX_CONTEXT_LENGTH
    }
    context = trace.get_current_span(PROPAGATOR.extract(carrier, Context())).get_span_context()
    return [trace.Link(context)] if context.is_valid else []
