"""Which span a job notes when it is enqueued, by every door."""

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
    create_job_in_state,
    open_transaction,
)
from tests.support.queues import MakeQueue
from tests.support.recording import committed_jobs
from tests.support.spans import SPAN, TRACE, Caller, meta


@pytest.mark.parametrize("place", TRANSACTION_KINDS)
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
@pytest.mark.parametrize("key", [None, "k"])
def test_a_job_notes_the_span_that_it_is_enqueued_in(
    engine: Engine, caller: Caller, entry_point: EntryPoint, place: str, key: str | None
) -> None:
    with open_transaction(place, engine) as producer, caller:
        job_id = entry_point(producer, Job("t", idempotency_key=key)).id

    assert meta(engine, job_id) == {"traceparent": caller.traceparent}


@pytest.mark.parametrize("write", [lambda session, _job: session.flush(), brooq.enqueue], ids=["flush", "enqueue"])
@pytest.mark.parametrize("key", [None, "k"])
def test_an_added_job_notes_the_span_that_it_was_added_in_and_not_the_one_that_it_is_written_in(
    session: Session, engine: Engine, provider: TracerProvider, caller: Caller, key: str | None, write: Any
) -> None:
    job = Job("t", idempotency_key=key)
    with caller:
        session.add(job)
    with Caller(provider):
        write(session, job)
        session.commit()

    assert meta(engine, job.id) == job.meta == {"traceparent": caller.traceparent}


def test_a_job_added_while_a_flush_is_running_notes_its_span(session: Session, engine: Engine, caller: Caller) -> None:
    late = Job("late")
    event.listen(session, "after_flush", lambda *_: session.add(late), once=True)
    session.add(Job("t"))
    with caller:
        session.commit()

    assert meta(engine, late.id) == {"traceparent": caller.traceparent}


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("many", [3, insert.COPY_THRESHOLD + 1])
def test_each_of_many_jobs_notes_the_span(engine: Engine, caller: Caller, many: int, key: str | None) -> None:
    with engine.begin() as connection, caller:
        brooq.enqueue_many(connection, (Job("t", idempotency_key=key and f"{key}{n}") for n in range(many)))

    assert [job.meta for job in committed_jobs(engine)] == [{"traceparent": caller.traceparent}] * many


def test_every_async_door_notes_the_span(async_engine_url: URL, engine: Engine, caller: Caller) -> None:
    async def enqueue() -> None:
        own = create_async_engine(async_engine_url)
        queue = brooq.Queue(own)
        await queue.aenqueue(Job("alone"))
        async with AsyncSession(own) as session, session.begin():
            await brooq.aenqueue(session, Job("enqueue"))
            await brooq.aenqueue_many(session, [Job("many") for _ in range(insert.COPY_THRESHOLD)])
            session.add(Job("add"))
        await own.dispose()

    with caller:
        asyncio.run(enqueue())

    assert {job.topic for job in committed_jobs(engine)} == {"alone", "enqueue", "many", "add"}
    assert all(job.meta == {"traceparent": caller.traceparent} for job in committed_jobs(engine))


def test_the_queues_own_door_notes_the_span(engine: Engine, make_queue: MakeQueue, caller: Caller) -> None:
    queue = make_queue(engine)
    with caller:
        job_id = queue.enqueue(Job("t")).id

    assert meta(engine, job_id) == {"traceparent": caller.traceparent}


def test_a_replay_notes_the_span_that_asked_for_it_beside_what_it_replays(engine: Engine, caller: Caller) -> None:
    first = create_job_in_state(engine, "dead")
    with Session(engine) as session, session.begin(), caller:
        second = brooq.replay(session, first).id

    assert meta(engine, second) == {"replays": str(first), "traceparent": caller.traceparent}


def test_the_state_of_a_trace_goes_along_and_so_does_that_it_is_not_sampled(engine: Engine, provider: Any) -> None:
    context = SpanContext(int(TRACE, 16), int(SPAN, 16), True, TraceFlags(0), TraceState([("vendor", "x")]))
    with engine.begin() as connection, use_span(NonRecordingSpan(context)):
        job_id = brooq.enqueue(connection, Job("t")).id

    assert meta(engine, job_id) == {"traceparent": f"00-{TRACE}-{SPAN}-00", "tracestate": "vendor=x"}


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_without_a_span_nothing_is_written(
    session: Session, engine: Engine, provider: Any, entry_point: EntryPoint
) -> None:
    job_id = entry_point(session, Job("t")).id
    session.commit()

    assert meta(engine, job_id) is None


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_nothing_is_written_while_tracing_is_off(
    session: Session, engine: Engine, caller: Caller, entry_point: EntryPoint
) -> None:
    brooq.tracing.disable()
    with caller:
        job_id = entry_point(session, Job("t")).id
    session.commit()

    assert meta(engine, job_id) is None


def test_baggage_does_not_go_along(engine: Engine, caller: Caller) -> None:
    token = attach(set_baggage("customer", "42"))
    try:
        with engine.begin() as connection, caller:
            job_id = brooq.enqueue(connection, Job("t")).id
    finally:
        detach(token)

    assert meta(engine, job_id) == {"traceparent": caller.traceparent}


def test_a_job_that_was_there_keeps_the_span_that_enqueued_it(
    engine: Engine, provider: TracerProvider, caller: Caller
) -> None:
    for span in (caller, Caller(provider)):
        with engine.begin() as connection, span:
            job_id = brooq.enqueue(connection, Job("t", idempotency_key="k")).id

    assert meta(engine, job_id) == {"traceparent": caller.traceparent}


def test_a_job_added_again_after_a_rollback_notes_the_later_span(
    session: Session, engine: Engine, provider: TracerProvider, caller: Caller
) -> None:
    job, other, bare = Job("t"), Caller(provider), Job("bare")
    with caller:
        session.add_all([job, bare])
        session.flush()
    session.rollback()
    session.add(bare)
    with other:
        session.add(job)
    session.commit()

    assert meta(engine, job.id) == {"traceparent": other.traceparent}
    assert meta(engine, bare.id) is None
