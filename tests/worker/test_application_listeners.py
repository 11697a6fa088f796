"""The application's error listeners and SQL instrumentation do not change what the worker does."""

from __future__ import annotations

from pathlib import Path

import pytest
from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sqlalchemy import Engine, ExceptionContext, event, text

import sqlalchemy_brooq as brooq
from tests.support.cli_app import SHOP, UNREACHABLE_SHOP_URL, write_app
from tests.support.commands import RunningWorker
from tests.support.queues import MakeQueue, add_jobs
from tests.support.waiting import eventually, job_row

pytestmark = pytest.mark.extended


class StorageError(Exception):
    pass


@pytest.fixture(params=["driver", "application"])
def translating_engine(request: pytest.FixtureRequest, engine: Engine) -> Engine:
    """An engine that raises the driver's exceptions, or the application's own."""

    @event.listens_for(engine, "handle_error")
    def translate(context: ExceptionContext) -> None:
        raise context.original_exception if request.param == "driver" else StorageError

    return engine


@pytest.mark.parametrize("error", ["context.original_exception", "RuntimeError"])
def test_worker_waits_for_the_database(tmp_path: Path, error: str) -> None:
    listener = f"@sa.event.listens_for(sa.Engine, 'handle_error')\ndef translate(context):\n    raise {error}\n"
    write_app(tmp_path, SHOP + listener)

    with RunningWorker("shop:queue", cwd=tmp_path, SHOP_URL=UNREACHABLE_SHOP_URL) as worker:
        eventually(lambda: worker.err.count("cannot reach the database") > 1 or worker.process.poll() is not None)

        assert worker.end() == 0


def test_rejected_row_does_not_stop_the_others(translating_engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(translating_engine)
    queue.register("t", lambda claim: None)
    with translating_engine.begin() as connection:
        connection.execute(text("ALTER TABLE job ADD CHECK (priority = 0 OR state = 'pending')"))
    _, healthy = add_jobs(translating_engine, brooq.Job("t", priority=1), brooq.Job("t"))

    with queue:
        eventually(lambda: job_row(translating_engine, healthy)["state"] == "done", timeout=30)


def test_only_the_handler_s_statements_are_traced(
    engine: Engine, make_queue: MakeQueue, provider: TracerProvider, exporter: InMemorySpanExporter
) -> None:
    queue, ran = make_queue(engine), []

    @queue.handler("t")
    def query(claim: brooq.Claim) -> None:
        with engine.connect() as connection:
            ran.append(connection.scalar(text("SELECT 1")))

    add_jobs(engine, brooq.Job("t"))
    instrumentor = SQLAlchemyInstrumentor()  # type: ignore[no-untyped-call, unused-ignore]
    # The releases that the instrumentation of Celery allows work with SQLAlchemy 2.1, but do not declare it.
    instrumentor.instrument(engine=engine, tracer_provider=provider, skip_dep_check=True)
    try:
        with queue:
            eventually(lambda: ran)
    finally:
        instrumentor.uninstrument()

    spans = exporter.get_finished_spans()
    assert [span.name for span in spans if span.parent is None] == ["process t"]
    assert any(span.name.startswith("SELECT") for span in spans)
