"""An in-memory tracer provider, and helpers for inspecting spans."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Self
from uuid import UUID

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from tests.support.waiting import job_row

if TYPE_CHECKING:  # imported lazily, because every test run loads this module
    from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
    from opentelemetry.trace import SpanContext

TRACE = "0af7651916cd43dd8448eb211c80319c"
SPAN = "b7ad6b7169203331"


@pytest.fixture
def exporter() -> InMemorySpanExporter:
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    return InMemorySpanExporter()


@pytest.fixture
def provider(exporter: InMemorySpanExporter) -> Iterator[TracerProvider]:
    """An isolated provider, with tracing enabled."""
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor

    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    brooq.tracing.enable(provider)
    yield provider
    brooq.tracing.disable()
    provider.shutdown()


class Caller:
    """An application span in which jobs are enqueued."""

    def __init__(self, provider: TracerProvider) -> None:
        self._tracer = provider.get_tracer("test")
        self.context: SpanContext | None = None

    def __enter__(self) -> Self:
        self._entered = self._tracer.start_as_current_span("caller")
        self.context = self._entered.__enter__().get_span_context()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._entered.__exit__(None, None, None)

    @property
    def traceparent(self) -> str:
        assert self.context is not None
        return f"00-{self.context.trace_id:032x}-{self.context.span_id:016x}-{int(self.context.trace_flags):02x}"


@pytest.fixture
def caller(provider: TracerProvider) -> Caller:
    return Caller(provider)


def meta(engine: Engine, job_id: UUID) -> Any:
    return job_row(engine, job_id)["meta"]


def attempts(exporter: InMemorySpanExporter) -> list[ReadableSpan]:
    return [span for span in exporter.get_finished_spans() if span.kind.name == "CONSUMER"]


def attributes(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})


def links(span: ReadableSpan) -> list[str]:
    return [f"{link.context.trace_id:032x}-{link.context.span_id:016x}" for link in span.links]


def insert(engine: Engine, topic: str, meta_json: str) -> None:
    with engine.begin() as connection:
        connection.execute(
            text("INSERT INTO job (topic, meta) VALUES (:topic, :meta)"), {"topic": topic, "meta": meta_json}
        )
