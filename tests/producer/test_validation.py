"""Invalid jobs are rejected before any SQL is sent, so the transaction stays usable."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import time
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job, PayloadError
from tests.support.entry_points import SESSION_ENTRY_POINTS, EntryPoint, committed_probes, insert_probe, invalid_job
from tests.support.queues import MakeQueue, all_settled
from tests.support.recording import capture_statements, committed_jobs
from tests.support.waiting import eventually

INVALID_JOB_FACTORIES: list[Callable[[], Job]] = [
    lambda: Job("t", {"a": "x\x00y"}),
    lambda: Job("t", {"k\x00": 1}),
    lambda: Job("t", {"l": [{"z": "\x00"}]}),
    lambda: Job("t", float("nan")),
    lambda: Job("t", "\ud800"),
    lambda: Job("t\x00"),
    lambda: Job("t", idempotency_key="k\x00"),
    lambda: Job("t", {"set": {1}}),  # only rejected on insert, since a custom serializer may support it
    lambda: with_payload_value(Job("t"), float("inf")),
    lambda: with_payload_value(Job("t"), "\x00"),
    lambda: with_id(Job("t"), "order-42"),
]


def with_payload_value(job: Job, value: Any) -> Job:
    job.payload["late"] = value
    return job


def with_id(job: Job, value: Any) -> Job:
    job.id = value
    return job


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_invalid_job_sends_no_sql(probe_engine: Engine, session: Session, entry_point: EntryPoint) -> None:
    insert_probe(session, 1)

    for build in INVALID_JOB_FACTORIES:
        with capture_statements(probe_engine) as statements, pytest.raises(InvalidJob):
            entry_point(session, build())
        assert statements == []
        session.expunge_all()
    result = entry_point(session, Job("t", {"a": "\\u0000 literal"}))
    insert_probe(session, 2)
    session.commit()

    assert committed_probes(probe_engine) == {1, 2}
    assert [(row.id, row.payload) for row in committed_jobs(probe_engine)] == [(result.id, {"a": "\\u0000 literal"})]


@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_error_distinguishes_payload_and_meta(session: Session, entry_point: EntryPoint) -> None:
    with pytest.raises(PayloadError, match=r"^the payload is not JSON"):
        entry_point(session, with_payload_value(Job("t"), object()))
    session.expunge_all()
    job = Job("t")
    job.meta = {"note": "\x00"}
    with pytest.raises(PayloadError, match=r"^the meta contains a NUL"):
        entry_point(session, job)


def test_invalid_job_rejects_whole_batch(engine: Engine, session: Session) -> None:
    with capture_statements(engine) as statements, pytest.raises(PayloadError):
        brooq.enqueue_many(
            session, (Job("t") if n < 3_000 else with_payload_value(Job("t"), "\x00") for n in range(3_001))
        )

    assert statements == []
    session.commit()
    assert committed_jobs(engine) == []


def test_engine_serializer_handles_custom_types(database_url: URL) -> None:
    def dumps(value: Any) -> str:
        return json.dumps(value, default=time.isoformat)

    engine = create_engine(database_url, json_serializer=dumps)
    timestamp = time(8, 30)
    with Session(engine) as session, session.begin():
        brooq.enqueue(session, Job("t", {"when": timestamp}))
        session.add(Job("t", {"when": timestamp}))
        brooq.enqueue_many(session, [Job("t", {"when": timestamp})])
        with pytest.raises(PayloadError, match="the payload is not JSON: "):
            brooq.enqueue(session, Job("t", {"what": object()}))

    assert [row.payload for row in committed_jobs(engine)] == [{"when": "08:30:00"}] * 3
    engine.dispose()


@pytest.mark.parametrize(
    ("dumps", "message"),
    [
        (lambda _: None, "got NoneType"),
        (lambda _: b'"\xff"', "can't decode"),
        (lambda _: "{", "the payload is not JSON"),
        (lambda _: "NaN", "not a finite double"),
        (lambda _: "1e999", "not a finite double"),
        (lambda _: "[" * 100_000, "nested too deeply"),
        (lambda _: '"\\u0000"', "NUL"),
        (lambda _: '"\\ud83d"', "lone surrogate"),
        (lambda value: value["missing"], "is not JSON: 'missing'"),
    ],
)
def test_invalid_serializer_output_is_rejected(database_url: URL, dumps: Callable[[Any], Any], message: str) -> None:
    engine = create_engine(database_url, json_serializer=dumps)
    with Session(engine) as session, session.begin():
        session.execute(text("SELECT 1"))
        with pytest.raises(PayloadError, match=message):
            brooq.enqueue(session, Job("t"))
        session.execute(text("SELECT 1"))
    engine.dispose()


@pytest.mark.parametrize("entry_point", [brooq.enqueue, brooq.enqueue_many, brooq.cancel, brooq.replay])
def test_wrong_argument_type_raises_type_error(
    engine: Engine, session: Session, entry_point: Callable[..., Any]
) -> None:
    takes = rf"^{entry_point.__name__}\(\) takes a Session, scoped_session or Connection, not "
    with pytest.raises(TypeError, match=rf"{takes}Engine: open a Session on it, or use Queue.begin\(\)$"):
        entry_point(engine, Job("t"))
    with pytest.raises(TypeError, match=rf"{takes}NoneType$"):
        entry_point(None, Job("t"))
    if entry_point in {brooq.enqueue, brooq.enqueue_many}:
        with pytest.raises(TypeError, match=rf"^{entry_point.__name__}\(\) takes Job objects, not "):
            entry_point(session, {"topic": "t"})
    if entry_point is brooq.enqueue_many:
        with pytest.raises(TypeError, match="'Job' object is not iterable"):
            entry_point(session, Job("t"))


FLUSH_TRIGGERS: dict[str, Callable[[Session], Any]] = {
    "commit": Session.commit,
    "savepoint": Session.begin_nested,
    "query": lambda session: session.scalar(select(Job)),
    "enqueue": lambda session: brooq.enqueue(session, Job("other")),
    "enqueue_many": lambda session: brooq.enqueue_many(session, [Job("other")]),
}


@pytest.mark.parametrize("trigger", FLUSH_TRIGGERS)
def test_data_does_not_commit_without_invalid_job(probe_engine: Engine, session: Session, trigger: str) -> None:
    for job in (invalid_job(), with_id(Job("t"), "order-42")):
        insert_probe(session, 1)
        session.add(job)
        for flush in (FLUSH_TRIGGERS[trigger], Session.commit):
            with pytest.raises(InvalidJob):
                flush(session)
        session.rollback()
    insert_probe(session, 2)
    session.commit()

    assert (committed_probes(probe_engine), committed_jobs(probe_engine)) == ({2}, [])


@pytest.mark.slow
def test_serializer_may_return_bytes(database_url: URL, make_queue: MakeQueue) -> None:
    engine = create_engine(database_url, json_serializer=lambda value: json.dumps(value, ensure_ascii=False).encode())
    queue = make_queue(engine)
    queue.register("t", lambda claim: claim.payload, brooq.HandlerOptions(keep_result=True))
    with Session(engine) as session, session.begin():
        session.add(job := Job("t"))
        brooq.enqueue_many(session, [Job("t", ["é"]) for _ in range(100)])  # enough for COPY
        job.payload = ["é"]

    with queue:
        eventually(all_settled(engine))

    assert [row.result for row in committed_jobs(engine)] == [["é"]] * 101
    engine.dispose()
