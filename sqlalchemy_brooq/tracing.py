"""Turns OpenTelemetry tracing on and off for the whole process. It is off by default.

OpenTelemetry is imported only by `enable`.
"""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from sqlalchemy_brooq.models import Job, on_enqueue
from sqlalchemy_brooq.util.version import install_command

if TYPE_CHECKING:  # the extra "otel" may not be installed
    from opentelemetry.trace import TracerProvider

    from sqlalchemy_brooq.telemetry.spans import JobTracer

__all__ = ["disable", "enable"]

active: JobTracer | None = None
"""The tracer, or ``None`` while tracing is disabled."""


def enable(tracer_provider: TracerProvider | None = None) -> None:
    """Turn tracing on: new jobs store the current span, and each attempt gets a span.

    A second call replaces the provider.

    Args:
        tracer_provider: Creates the spans. Defaults to OpenTelemetry's global provider, which may be set later.

    Raises:
        ImportError: OpenTelemetry's API is not installed.
    """
    global active  # noqa: PLW0603 - process-wide, because session.add() has no queue
    try:
        from sqlalchemy_brooq.telemetry.spans import JobTracer
    except ModuleNotFoundError as error:
        if not (error.name or "").startswith("opentelemetry"):
            raise
        raise ImportError(f"tracing requires the otel extra: {install_command('otel')}") from error
    active = JobTracer(tracer_provider)
    on_enqueue(_store_span)


def disable() -> None:
    """Turn tracing off. The spans of running handlers are still ended."""
    global active  # noqa: PLW0603 - see enable()
    active = None


def untraced() -> AbstractContextManager[object]:
    """Suppress OpenTelemetry's instrumentation, which would start a trace for each of the worker's own statements.

    :meta private:
    """
    # Every instrumentation imports this module, so without it there is nothing to suppress.
    utilities = sys.modules.get("opentelemetry.instrumentation.utils")
    return getattr(utilities, "suppress_instrumentation", nullcontext)()


def _store_span(job: Job) -> None:
    if (tracer := active) is not None:
        tracer.inject(job)
