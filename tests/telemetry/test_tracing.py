"""The OpenTelemetry spans of attempts, and their links to the span that enqueued the job."""

from __future__ import annotations

import sys
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from opentelemetry.baggage import set_baggage
from opentelemetry.context import attach, detach
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import (
    NonRecordingSpan,
    SpanContext,
    StatusCode,
    TraceFlags,
    TraceState,
    get_current_span,
    use_span,
)
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import insert
from tests.support.entry_points import EntryPoint, open_transaction, via_enqueue_many
from tests.support.queues import all_settled
from tests.support.recording import committed_jobs
from tests.support.spans import SPAN, TRACE, Caller, attempts, attributes, links, meta
from tests.support.sync_async import MakeHarness, only_sync
from tests.support.waiting import eventually

KINDS = pytest.mark.parametrize(
    ("make_harness", "kind"),
    [("sync", "ordinary"), pytest.param("async", "transactional", marks=pytest.mark.extended)],
    indirect=["make_harness"],
)


def body(kind: str, work: Any) -> Any:
    """Adapt *work*, which takes only the claim, to a handler of the given *kind*."""
    return work if kind == "ordinary" else lambda claim, _session: work(claim)


@pytest.mark.parametrize("kind", ["ordinary", pytest.param("transactional", marks=pytest.mark.extended)])
def test_span_is_current_in_handler_and_links_to_producer(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, caller: Caller, kind: str
) -> None:
    seen: list[int] = []
    harness = make_harness()
    getattr(harness, kind)("mail", body(kind, lambda _: seen.append(get_current_span().get_span_context().span_id)))
    with Session(harness.engine) as session, session.begin(), caller:
        job_id = brooq.enqueue(session, Job("mail")).id
    harness.start()
    eventually(all_settled(harness.engine))

    (span,) = eventually(lambda: attempts(exporter))
    assert span.name == "process mail"
    assert span.context is not None
    assert seen == [span.context.span_id]
    assert caller.context is not None
    assert span.context.trace_id != caller.context.trace_id
    assert span.parent is None
    assert links(span) == [caller.traceparent[3:-3]]
    assert span.status.status_code is StatusCode.UNSET
    assert span.events == ()
    assert attributes(span) == {
        "messaging.system": "brooq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "mail",
        "messaging.message.id": str(job_id),
        "brooq.attempt": 1,
        "brooq.outcome": "done",
    }


@KINDS
def test_each_attempt_has_a_span_with_its_error(
    make_harness: MakeHarness, exporter: InMemorySpanExporter, caller: Caller, kind: str
) -> None:
    def work(claim: brooq.Claim) -> None:
        if claim.attempt == 1:
            raise LookupError("no such: order")

    harness = make_harness()
    getattr(harness, kind)("t", body(kind, work))
    with Session(harness.engine) as session, session.begin(), caller:
        brooq.enqueue(session, Job("t"))
    harness.start()
    eventually(lambda: len(attempts(exporter)) == 2)

    failed, done = attempts(exporter)
    assert links(failed) == links(done) == [caller.traceparent[3:-3]]
    assert [attributes(span)["brooq.attempt"] for span in (failed, done)] == [1, 2]
    assert attributes(done)["brooq.outcome"] == "done"
    assert attributes(failed)["brooq.outcome"] == "failed"
    assert attributes(failed)["error.type"] == "LookupError"
    assert failed.status.status_code is StatusCode.ERROR
    assert failed.status.description == "LookupError: no such: order"
    (event,) = failed.events
    raised = dict(event.attributes or {})
    assert event.name == "exception"
    assert "in work" in str(raised.pop("exception.stacktrace"))
    assert raised == {"exception.type": "LookupError", "exception.message": "no such: order"}


def test_missing_opentelemetry_error_names_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in sys.modules if name.startswith("opentelemetry")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.delitem(sys.modules, "sqlalchemy_brooq.telemetry.spans", raising=False)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)

    with pytest.raises(ImportError, match="otel extra: pip install 'opentelemetry-api"):
        brooq.tracing.enable()

    assert brooq.tracing.active is None


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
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


@pytest.mark.extended
@pytest.mark.parametrize(
    ("key", "entry_point", "place"),
    [
        (None, brooq.enqueue, "session"),
        ("k", via_enqueue_many, "savepoint"),
        ("k", brooq.enqueue, "scoped_session"),
        (None, brooq.enqueue, "connection"),
        (None, via_enqueue_many, "autocommit"),
        ("k", brooq.enqueue, "host"),
    ],
)
def test_job_stores_current_span(
    engine: Engine, caller: Caller, entry_point: EntryPoint, place: str, key: str | None
) -> None:
    with open_transaction(place, engine) as producer, caller:
        job_id = entry_point(producer, Job("t", idempotency_key=key)).id

    assert meta(engine, job_id) == {"headers": {"traceparent": caller.traceparent}}


@pytest.mark.extended
@pytest.mark.parametrize("key", [None, "k"])
def test_span_is_captured_at_construction_not_at_flush(
    session: Session, engine: Engine, provider: TracerProvider, caller: Caller, key: str | None
) -> None:
    with caller:
        job = Job("t", idempotency_key=key)
    with Caller(provider):
        session.add(job)
        session.commit()

    assert meta(engine, job.id) == job.meta == {"headers": {"traceparent": caller.traceparent}}


@pytest.mark.extended
@pytest.mark.parametrize("key", [None, "k"])
def test_enqueue_many_stores_span(engine: Engine, caller: Caller, key: str | None) -> None:
    many = insert.COPY_THRESHOLD + 1
    with engine.begin() as connection, caller:
        brooq.enqueue_many(connection, (Job("t", idempotency_key=key and f"{key}{n}") for n in range(many)))

    assert [job.meta for job in committed_jobs(engine)] == [{"headers": {"traceparent": caller.traceparent}}] * many


@pytest.mark.extended
def test_tracestate_and_sampling_flag_are_stored(engine: Engine, provider: Any) -> None:
    context = SpanContext(int(TRACE, 16), int(SPAN, 16), True, TraceFlags(0), TraceState([("vendor", "x")]))
    with engine.begin() as connection, use_span(NonRecordingSpan(context)):
        job_id = brooq.enqueue(connection, Job("t")).id

    assert meta(engine, job_id) == {"headers": {"traceparent": f"00-{TRACE}-{SPAN}-00", "tracestate": "vendor=x"}}


@pytest.mark.extended
def test_nothing_is_stored_when_disabled(session: Session, engine: Engine, caller: Caller) -> None:
    brooq.tracing.disable()
    with caller:
        job_id = brooq.enqueue(session, Job("t")).id
    session.commit()

    assert meta(engine, job_id) is None


@pytest.mark.extended
def test_baggage_is_not_stored(engine: Engine, caller: Caller) -> None:
    token = attach(set_baggage("customer", "42"))
    try:
        with engine.begin() as connection, caller:
            job_id = brooq.enqueue(connection, Job("t")).id
    finally:
        detach(token)

    assert meta(engine, job_id) == {"headers": {"traceparent": caller.traceparent}}
