"""Turns OpenTelemetry tracing on and off for the whole process. It is off by default.

OpenTelemetry is imported only when it is turned on; `spans` then creates the spans.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the extra "otel" may not be installed
    from opentelemetry.trace import TracerProvider

    from sqlalchemy_brooq.telemetry.spans import Tracing

__all__ = ["disable", "enable"]

active: Tracing | None = None
"""The active tracing. While it is ``None``, tracing costs a job no more than this check."""


def enable(tracer_provider: TracerProvider | None = None) -> None:
    """Turn tracing on: enqueued jobs store the current span, and each run of a handler gets a span.

    A second call replaces the provider.

    Args:
        tracer_provider: Creates the spans. By default OpenTelemetry's global provider, which may be set later.

    Raises:
        ImportError: OpenTelemetry's API is not installed.
    """
    global active  # noqa: PLW0603 - a process has one switch: `session.add` knows no queue
    try:
        from sqlalchemy_brooq.telemetry.spans import Tracing
    except ModuleNotFoundError as error:
        if not (error.name or "").startswith("opentelemetry"):
            raise
        raise ImportError(
            "tracing needs OpenTelemetry's API, which is not installed: pip install 'sqlalchemy-brooq[otel]'"
        ) from error
    active = Tracing(tracer_provider)


def disable() -> None:
    """Turn tracing off. The spans of running handlers are still ended."""
    global active  # noqa: PLW0603 - see enable()
    active = None
