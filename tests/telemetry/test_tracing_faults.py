"""Invalid or failing tracing never affects a job, and OpenTelemetry is loaded and configured late."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import INVALID_SPAN_CONTEXT, NonRecordingSpan, NoOpTracer, NoOpTracerProvider, Span, Tracer
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.recording import committed_jobs
from tests.support.spans import SPAN, attempts, insert, links
from tests.support.sync_async import MakeHarness
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


INVALID_META = [
    "1",
    "[]",
    "null",
    "{}",
    '{"headers": {"traceparent": 1}}',
    '{"headers": {"traceparent": null}}',
    '{"headers": {"traceparent": ["00"]}}',
    '{"headers": {"traceparent": "00-zz-zz-01"}}',
    json.dumps({"headers": {"traceparent": f"00-{'0' * 32}-{SPAN}-01"}}),
    json.dumps({"headers": {"traceparent": "0" * 100_000, "tracestate": "=" * 10_000}}),
    '{"headers": {"traceparent": ' + "9" * 5_000 + "}}",
    "[" * 6_000 + "]" * 6_000,
]


def test_invalid_meta_creates_no_link(
    engine: Engine,
    make_queue: MakeQueue,
    exporter: InMemorySpanExporter,
    provider: Any,
    caplog: pytest.LogCaptureFixture,
) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    for meta in INVALID_META:
        insert(engine, "t", meta)
    queue.start()
    eventually(all_settled(engine))
    queue.close()

    assert [links(span) for span in attempts(exporter)] == [[]] * len(INVALID_META)
    assert [line for line in caplog.records if line.levelno >= logging.WARNING and "brooq" in line.name] == []


class BrokenAtStart(NoOpTracer):
    def start_span(self, *_: Any, **__: Any) -> Span:
        raise RuntimeError("no start")


class BrokenAtEnd(NoOpTracer):
    def start_span(self, *_: Any, **__: Any) -> Span:
        return BrokenSpan(INVALID_SPAN_CONTEXT)


class BrokenSpan(NonRecordingSpan):
    def end(self, *_: Any, **__: Any) -> None:
        raise RuntimeError("no end")


class BrokenProvider(NoOpTracerProvider):
    """Provides a tracer that raises. Recent SDK versions catch their own errors, so the SDK cannot be used."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    def get_tracer(self, *_: Any, **__: Any) -> Tracer:
        return self._tracer


@pytest.mark.parametrize(
    ("make_harness", "tracer"), [("sync", BrokenAtStart), ("async", BrokenAtEnd)], indirect=["make_harness"]
)
def test_tracer_error_is_logged_once_and_jobs_succeed(
    make_harness: MakeHarness, tracer: type[Tracer], caplog: pytest.LogCaptureFixture
) -> None:
    brooq.tracing.enable(BrokenProvider(tracer()))
    try:
        harness = make_harness()
        harness.ordinary("t", lambda _: None)
        harness.transactional("u", lambda *_: None)
        for topic in "ttuu":
            harness.add(Job(topic))
        harness.start()
        eventually(all_settled(harness.engine))
    finally:
        brooq.tracing.disable()

    assert {job.state for job in committed_jobs(harness.engine)} == {"done"}
    assert [record.getMessage()[:20] for record in caplog.records if record.levelno >= logging.WARNING] == [
        "OpenTelemetry raised"
    ]


def test_opentelemetry_is_imported_lazily() -> None:
    script = (
        "import sys, sqlalchemy_brooq as brooq\n"
        "assert not [name for name in sys.modules if name.startswith('opentelemetry')]\n"
        "brooq.tracing.enable()\n"
        "assert 'opentelemetry.trace' in sys.modules and not any('.sdk' in n for n in sys.modules if 'opentel' in n)\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


def test_global_provider_can_be_set_after_enable(
    engine: Engine,
    make_queue: MakeQueue,
    exporter: InMemorySpanExporter,
    provider: TracerProvider,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    brooq.tracing.enable()
    monkeypatch.setattr("opentelemetry.trace._TRACER_PROVIDER", provider)
    add_jobs(engine, Job("t"))
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    queue.start()

    eventually(all_settled(engine))
    queue.close()
    assert len(attempts(exporter)) == 1
