"""The Celery integrations of Sentry and OpenTelemetry. They patch Celery for good, so each has its own process."""

from __future__ import annotations

import logging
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


@pytest.mark.parametrize(
    "scenario", ["sentry", "sentry_and_ours", "sentry_time_limit", "sentry_time_limit_and_ours", "opentelemetry"]
)
def test_integration(engine: Engine, scenario: str) -> None:
    command = [sys.executable, "-m", __name__, scenario, render_url(engine.url)]
    subprocess.run(command, cwd=ROOT, check=True, timeout=WAIT_TIMEOUT)


def fail_after_two_retries(queue: brooq.Queue, engine: Engine) -> None:
    app = Celery(queue=queue)

    @app.task(name="flaky", autoretry_for=[OSError], max_retries=2, default_retry_delay=0)
    def flaky() -> None:
        raise OSError("down")

    flaky.delay()
    with app.register_tasks():
        eventually(all_settled(engine))


def start_sentry(queue: brooq.Queue, *, ours: bool) -> list[Any]:
    import sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration

    from sqlalchemy_brooq.contrib.sentry import install

    events: list[Any] = []
    logs = LoggingIntegration(level=None, event_level=logging.ERROR)  # the default before version 3 of the SDK
    sentry_sdk.init("http://key@127.0.0.1:1/1", before_send=lambda event, _: events.append(event), integrations=[logs])
    if ours:
        install(queue)
    return events


def sentry(engine: Engine, *, ours: bool = False) -> None:
    import sentry_sdk

    events = start_sentry(queue := brooq.Queue(engine, fast_config()), ours=ours)
    trace_id = str(sentry_sdk.get_traceparent()).partition("-")[0]

    fail_after_two_retries(queue, engine)

    (failure,) = events
    assert failure["exception"]["values"][-1]["mechanism"]["type"] == "celery"
    assert failure["contexts"]["trace"]["trace_id"] == trace_id


def sentry_time_limit(engine: Engine, *, ours: bool = False) -> None:
    events = start_sentry(queue := brooq.Queue(engine, fast_config()), ours=ours)
    app = Celery(queue=queue)

    @app.task(name="slow", time_limit=0.1)
    def slow() -> None:
        eventually(lambda: False)

    slow.delay()
    with app.register_tasks():
        eventually(all_settled(engine))
        eventually(lambda: events)

    assert len(events) == 1


def opentelemetry(engine: Engine) -> None:
    from opentelemetry.instrumentation.celery import CeleryInstrumentor
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    instrumentor: Any = CeleryInstrumentor
    instrumentor().instrument(tracer_provider=provider)

    fail_after_two_retries(brooq.Queue(engine, fast_config()), engine)

    spans = exporter.get_finished_spans()
    assert sorted(span.name for span in spans) == ["apply_async/flaky"] * 3 + ["run/flaky"] * 3
    assert len({span.context.trace_id for span in spans}) == 1


if __name__ == "__main__":
    scenario, ours, _ = sys.argv[1].partition("_and_ours")
    globals()[scenario](create_engine(sys.argv[2]), **({"ours": True} if ours else {}))
