"""An enqueued job stores the current span."""

from __future__ import annotations

from typing import Any

import pytest
from opentelemetry.baggage import set_baggage
from opentelemetry.context import attach, detach
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, TraceState, use_span
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import insert
from tests.support.entry_points import EntryPoint, open_transaction, via_enqueue_many
from tests.support.recording import committed_jobs
from tests.support.spans import SPAN, TRACE, Caller, meta

pytestmark = pytest.mark.extended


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


@pytest.mark.parametrize("key", [None, "k"])
def test_enqueue_many_stores_span(engine: Engine, caller: Caller, key: str | None) -> None:
    many = insert.COPY_THRESHOLD + 1
    with engine.begin() as connection, caller:
        brooq.enqueue_many(connection, (Job("t", idempotency_key=key and f"{key}{n}") for n in range(many)))

    assert [job.meta for job in committed_jobs(engine)] == [{"headers": {"traceparent": caller.traceparent}}] * many


def test_tracestate_and_sampling_flag_are_stored(engine: Engine, provider: Any) -> None:
    context = SpanContext(int(TRACE, 16), int(SPAN, 16), True, TraceFlags(0), TraceState([("vendor", "x")]))
    with engine.begin() as connection, use_span(NonRecordingSpan(context)):
        job_id = brooq.enqueue(connection, Job("t")).id

    assert meta(engine, job_id) == {"headers": {"traceparent": f"00-{TRACE}-{SPAN}-00", "tracestate": "vendor=x"}}


def test_nothing_is_stored_when_disabled(session: Session, engine: Engine, caller: Caller) -> None:
    brooq.tracing.disable()
    with caller:
        job_id = brooq.enqueue(session, Job("t")).id
    session.commit()

    assert meta(engine, job_id) is None


def test_baggage_is_not_stored(engine: Engine, caller: Caller) -> None:
    token = attach(set_baggage("customer", "42"))
    try:
        with engine.begin() as connection, caller:
            job_id = brooq.enqueue(connection, Job("t")).id
    finally:
        detach(token)

    assert meta(engine, job_id) == {"headers": {"traceparent": caller.traceparent}}
