"""What the span of an attempt covers, and how it records each way in which the attempt can end."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode, get_current_span
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from tests.support.doc_pages import read_table
from tests.support.handler_kinds import KINDS, body
from tests.support.processes import ROOT
from tests.support.queues import MakeQueue, all_settled
from tests.support.recording import committed_jobs
from tests.support.spans import Caller, attempts, attributes, links
from tests.support.sync_async import MakeHarness, QueueHarness, only_sync
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


PAGE = ROOT / "docs/reference/metrics.md"


@pytest.mark.parametrize(
    ("error", "outcome", "is_error"),
    [
        (brooq.CancelJob("enough"), "canceled", False),
        (brooq.PreserveAttempt("later"), "preserved", True),
        (brooq.RetryLater(timedelta(hours=1)), "failed", True),
        (SystemExit(2), "failed", True),
    ],
    ids=lambda value: type(value).__name__,
)
@only_sync
def test_span_records_outcome(
    make_harness: MakeHarness,
    exporter: InMemorySpanExporter,
    provider: Any,
    error: BaseException,
    outcome: str,
    is_error: bool,
) -> None:
    def work(_: brooq.Claim) -> None:
        raise error

    harness = make_harness(backoff_base="1h", backoff_max="1h")
    harness.ordinary("t", work)
    harness.add(Job("t"))
    harness.start()
    (span,) = eventually(lambda: attempts(exporter))

    assert attributes(span)["brooq.outcome"] == outcome
    assert (span.status.status_code is StatusCode.ERROR) is is_error


@KINDS
def test_span_records_interruption_cause(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, provider: Any, kind: str
) -> None:
    harness = make_harness(max_attempts=1)
    options = {"attempt_timeout": "50ms"}
    getattr(harness, kind)("t", body(kind, lambda claim: until_interrupted(harness, claim)), **options)
    harness.add(Job("t"))
    harness.start()
    (span,) = eventually(lambda: attempts(exporter))

    assert attributes(span)["brooq.outcome"] == "dead"
    assert attributes(span)["error.type"] == "AttemptTimeout"


@pytest.mark.parametrize("is_async", [False, True])
def test_shutdown_is_not_a_span_error(
    engine: Engine, make_queue: MakeQueue, exporter: InMemorySpanExporter, provider: Any, is_async: bool
) -> None:
    running = threading.Event()

    def sync_handler(claim: brooq.Claim) -> None:
        running.set()
        claim.wait(60)

    async def async_handler(_: brooq.Claim) -> None:
        running.set()
        await asyncio.sleep(60)

    queue = make_queue(engine, shutdown_grace="0")
    queue.register("t", async_handler if is_async else sync_handler)
    queue.enqueue(Job("t"))
    queue.start()
    eventually(running.is_set)
    queue.stop()

    (span,) = attempts(exporter)
    assert attributes(span)["brooq.outcome"] == "requeued"
    assert span.status.status_code is StatusCode.UNSET


def until_interrupted(harness: QueueHarness, claim: brooq.Claim) -> None:
    eventually(lambda: claim.interrupted)
    claim.check()


@only_sync
def test_span_covers_middleware(make_harness: MakeHarness, exporter: InMemorySpanExporter, provider: Any) -> None:
    seen: list[int] = []

    def middleware(claim: brooq.Claim) -> Iterator[None]:
        seen.append(get_current_span().get_span_context().span_id)
        yield
        raise LookupError

    harness = make_harness(max_attempts=1)
    harness.queue.middleware(middleware)
    harness.ordinary("t", lambda _: None)
    harness.add(Job("t"))
    harness.start()
    (span,) = eventually(lambda: attempts(exporter))

    assert span.context is not None
    assert seen == [span.context.span_id]
    assert attributes(span)["error.type"] == "LookupError"
    assert sorted(attributes(span)) == sorted(name.strip("`") for name, _ in read_table(PAGE, "attribute"))


@only_sync
def test_span_omits_database_error_values(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, provider: Any
) -> None:
    secret = str(uuid4())

    def work(_: brooq.Claim, session: Session) -> None:
        session.execute(text("INSERT INTO note VALUES (7, :secret), (7, :secret)"), {"secret": secret})

    harness = make_harness(max_attempts=1)
    harness.transactional("t", work)
    harness.add(Job("t"))
    harness.start()
    (span,) = eventually(lambda: attempts(exporter))

    assert attributes(span)["brooq.outcome"] == "dead"
    assert attributes(span)["error.type"] == "IntegrityError"
    assert secret not in span.to_json()
    assert "(7)" not in span.to_json()


@only_sync
@pytest.mark.parametrize("kind", ["ordinary", "transactional"])
def test_lost_lease_is_not_a_span_error(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, provider: Any, kind: str
) -> None:
    def work(claim: brooq.Claim) -> None:
        with Session(harness.engine) as session, session.begin():
            brooq.cancel(session, claim.id)
        if kind == "ordinary":
            claim.chain(Job("never"))  # settles in a transaction of its own

    harness = make_harness()
    getattr(harness, kind)("t", body(kind, work))
    harness.add(Job("t"))
    harness.start()
    (span,) = eventually(lambda: attempts(exporter))

    assert attributes(span)["brooq.outcome"] == "lost"
    assert span.status.status_code is StatusCode.UNSET


def test_failed_commit_is_a_span_error(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, provider: Any
) -> None:
    def work(_: brooq.Claim, session: Session) -> None:
        session.execute(text("INSERT INTO once VALUES (1), (1)"))

    harness = make_harness(max_attempts=1)
    with harness.engine.begin() as connection:
        connection.execute(text("CREATE TABLE once (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
    harness.transactional("t", work)
    harness.add(Job("t"))
    harness.start()
    (span,) = eventually(lambda: attempts(exporter))

    assert attributes(span)["brooq.outcome"] == "dead"
    (event,) = span.events
    assert "exception.stacktrace" in dict(event.attributes or {})


@KINDS
def test_chained_job_links_to_parent_attempt(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, caller: Caller, kind: str
) -> None:
    harness = make_harness()
    getattr(harness, kind)(
        "first", body(kind, lambda claim: claim.chain(Job("second"), Job("third", idempotency_key="k")))
    )
    harness.ordinary("second", lambda _: None)
    harness.ordinary("third", lambda _: None)
    with Session(harness.engine) as session, session.begin(), caller:
        first = brooq.enqueue(session, Job("first")).id
    harness.start()
    eventually(lambda: len(attempts(exporter)) == 3)

    spans = {span.name: span for span in attempts(exporter)}
    context = spans["process first"].context
    assert context is not None
    for name in ("process second", "process third"):
        assert links(spans[name]) == [f"{context.trace_id:032x}-{context.span_id:016x}"]
    assert {job.meta.get("chained_by") for job in committed_jobs(harness.engine)} == {None, str(first)}


def test_span_does_not_leak_into_next_attempt(
    engine: Engine, make_queue: MakeQueue, exporter: InMemorySpanExporter, provider: TracerProvider
) -> None:
    queue = make_queue(engine, workers=1, prefetch=5)
    current: list[int] = []

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        current.append(get_current_span().get_span_context().span_id)
        # Entered and never left, as careless code does.
        provider.get_tracer("test").start_as_current_span("left open").__enter__()

    with engine.begin() as connection:
        brooq.enqueue_many(connection, [Job("t") for _ in range(6)])
    with Caller(provider):  # handlers inherit the context of start()
        queue.start()
    eventually(all_settled(engine))
    queue.close()

    assert [span.context.span_id for span in attempts(exporter) if span.context] == current
    assert all(span.parent is None for span in attempts(exporter))
