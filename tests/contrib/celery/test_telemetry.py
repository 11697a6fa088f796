"""The Celery integrations of Sentry and OpenTelemetry. They patch Celery for good, so each has its own process."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.celery import Celery
from tests.support.commands import render_url
from tests.support.processes import ROOT
from tests.support.queues import all_settled, fast_config
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("scenario", ["sentry", "opentelemetry"])
def test_integration(engine: Engine, scenario: str) -> None:
    command = [sys.executable, "-m", __name__, scenario, render_url(engine.url)]
    subprocess.run(command, cwd=ROOT, check=True, timeout=WAIT_TIMEOUT)


def fail_after_two_retries(engine: Engine) -> None:
    app = Celery(queue=brooq.Queue(engine, fast_config()))

    @app.task(name="flaky", autoretry_for=[OSError], max_retries=2, default_retry_delay=0)
    def flaky() -> None:
        raise OSError("down")

    flaky.delay()
    with app.register_tasks():
        eventually(all_settled(engine))


def sentry(engine: Engine) -> None:
    import sentry_sdk

    events: list[Any] = []
    sentry_sdk.init("http://key@127.0.0.1:1/1", before_send=lambda event, _: events.append(event))
    trace_id = str(sentry_sdk.get_traceparent()).partition("-")[0]

    fail_after_two_retries(engine)

    (failure,) = [event for event in events if "exception" in event]
    assert failure["exception"]["values"][-1]["mechanism"]["type"] == "celery"
    assert failure["contexts"]["trace"]["trace_id"] == trace_id


def opentelemetry(engine: Engine) -> None:
    from opentelemetry.instrumentation.celery import CeleryInstrumentor
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    instrumentor: Any = CeleryInstrumentor
    instrumentor().instrument(tracer_provider=provider)

    fail_after_two_retries(engine)

    spans = exporter.get_finished_spans()
    assert sorted(span.name for span in spans) == ["apply_async/flaky"] * 3 + ["run/flaky"] * 3
    assert len({span.context.trace_id for span in spans}) == 1


if __name__ == "__main__":
    globals()[sys.argv[1]](create_engine(sys.argv[2]))
