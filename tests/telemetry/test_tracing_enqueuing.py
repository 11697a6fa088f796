"""Every entry point stores the current span in the enqueued job."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from opentelemetry.baggage import set_baggage
from opentelemetry.context import attach, detach
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import (
    NonRecordingSpan,
    SpanContext,
    TraceFlags,
    TraceState,
    use_span,
)
from sqlalchemy import URL, Engine, event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.producer import insert
from tests.support.entry_points import (
    ENTRY_POINTS,
    SESSION_ENTRY_POINTS,
    TRANSACTION_KINDS,
    EntryPoint,
    open_transaction,
)
from tests.support.queues import MakeQueue
from tests.support.recording import committed_jobs
from tests.support.spans import SPAN, TRACE, Caller, meta


@pytest.mark.parametrize("place", TRANSACTION_KINDS)
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
@pytest.mark.parametrize("key", [None, "k"])
def test_job_stores_current_span(
    engine: Engine, caller: Caller, entry_point: EntryPoint, place: str, key: str | None
) -> None:
    with open_transaction(place, engine) as producer, caller:
        job_id = entry_point(producer, Job("t", idempotency_key=key)).id

    assert meta(engine, job_id) == {"headers": {"traceparent": caller.traceparent}}


@pytest.mark.parametrize("write", [lambda session, _job: session.flush(), brooq.enqueue], ids=["flush", "enqueue"])
@pytest.mark.parametrize("key", [None, "k"])
def test_span_is_captured_at_construction_not_at_flush(
    session: Session, engine: Engine, provider: TracerProvider, caller: Caller, key: str | None, write: Any
) -> None:
    with caller:
        job = Job("t", idempotency_key=key)
    with Caller(provider):
        session.add(job)
        write(session, job)
        session.commit()

    assert meta(engine, job.id) == job.meta == {"headers": {"traceparent": caller.traceparent}}


def test_job_added_during_flush_stores_span(session: Session, engine: Engine, caller: Caller) -> None:
    with caller:
        late = Job("late")
    event.listen(session, "after_flush", lambda *_: session.add(late), once=True)
    session.add(Job("t"))
    session.commit()

    assert meta(engine, late.id) == {"headers": {"traceparent": caller.traceparent}}


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("many", [3, insert.COPY_THRESHOLD + 1])
def test_enqueue_many_stores_span(engine: Engine, caller: Caller, many: int, key: str | None) -> None:
    with engine.begin() as connection, caller:
        brooq.enqueue_many(connection, (Job("t", idempotency_key=key and f"{key}{n}") for n in range(many)))

    assert [job.meta for job in committed_jobs(engine)] == [{"headers": {"traceparent": caller.traceparent}}] * many


def test_async_entry_points_store_span(async_engine_url: URL, engine: Engine, caller: Caller) -> None:
    async def enqueue() -> None:
        async_engine = create_async_engine(async_engine_url)
        queue = brooq.Queue(async_engine)
        await queue.aenqueue(Job("alone"))
        async with AsyncSession(async_engine) as session, session.begin():
            await brooq.aenqueue(session, Job("enqueue"))
            await brooq.aenqueue_many(session, [Job("many") for _ in range(insert.COPY_THRESHOLD)])
            session.add(Job("add"))
        await async_engine.dispose()

    with caller:
        asyncio.run(enqueue())

    assert {job.topic for job in committed_jobs(engine)} == {"alone", "enqueue", "many", "add"}
    assert all(job.meta == {"headers": {"traceparent": caller.traceparent}} for job in committed_jobs(engine))


def test_queue_enqueue_stores_span(engine: Engine, make_queue: MakeQueue, caller: Caller) -> None:
    queue = make_queue(engine)
    with caller:
        job_id = queue.enqueue(Job("t")).id

    assert meta(engine, job_id) == {"headers": {"traceparent": caller.traceparent}}


def test_replay_keeps_original_span(engine: Engine, provider: TracerProvider, caller: Caller) -> None:
    with caller:
        job = Job("t")
    with Session(engine) as session, session.begin(), Caller(provider):
        brooq.cancel(session, brooq.enqueue(session, job).id)
        second = brooq.replay(session, job.id).id

    assert meta(engine, second)["headers"]["traceparent"] == caller.traceparent


def test_tracestate_and_sampling_flag_are_stored(engine: Engine, provider: Any) -> None:
    context = SpanContext(int(TRACE, 16), int(SPAN, 16), True, TraceFlags(0), TraceState([("vendor", "x")]))
    with engine.begin() as connection, use_span(NonRecordingSpan(context)):
        job_id = brooq.enqueue(connection, Job("t")).id

    assert meta(engine, job_id) == {"headers": {"traceparent": f"00-{TRACE}-{SPAN}-00", "tracestate": "vendor=x"}}


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_nothing_is_stored_without_span(
    session: Session, engine: Engine, provider: Any, entry_point: EntryPoint
) -> None:
    job_id = entry_point(session, Job("t")).id
    session.commit()

    assert meta(engine, job_id) is None


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_nothing_is_stored_when_disabled(
    session: Session, engine: Engine, caller: Caller, entry_point: EntryPoint
) -> None:
    brooq.tracing.disable()
    with caller:
        job_id = entry_point(session, Job("t")).id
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


def test_duplicate_keeps_original_span(engine: Engine, provider: TracerProvider, caller: Caller) -> None:
    for span in (caller, Caller(provider)):
        with engine.begin() as connection, span:
            job_id = brooq.enqueue(connection, Job("t", idempotency_key="k")).id

    assert meta(engine, job_id) == {"headers": {"traceparent": caller.traceparent}}


def test_job_added_again_after_rollback_keeps_its_span(session: Session, engine: Engine, caller: Caller) -> None:
    with caller:
        job = Job("t")
    session.add(job)
    session.flush()
    session.rollback()
    session.add(job)
    session.commit()

    assert meta(engine, job.id) == {"headers": {"traceparent": caller.traceparent}}
