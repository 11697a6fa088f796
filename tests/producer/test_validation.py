"""Invalid jobs are rejected before any SQL is sent, so the transaction stays usable."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine, select
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import InvalidJob, Job
from tests.support.entry_points import (
    EntryPoint,
    committed_probes,
    insert_probe,
    invalid_job,
    via_add,
    via_enqueue_many,
)
from tests.support.recording import capture_statements, committed_jobs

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


@pytest.mark.parametrize(
    "entry_point", [via_add, brooq.enqueue, pytest.param(via_enqueue_many, marks=pytest.mark.extended)]
)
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


@pytest.mark.parametrize(
    "entry_point",
    [
        brooq.enqueue,
        pytest.param(brooq.enqueue_many, marks=pytest.mark.extended),
        pytest.param(brooq.cancel, marks=pytest.mark.extended),
    ],
)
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


@pytest.mark.parametrize(
    "trigger",
    [
        "commit",
        pytest.param("savepoint", marks=pytest.mark.extended),
        pytest.param("query", marks=pytest.mark.extended),
        pytest.param("enqueue", marks=pytest.mark.extended),
        pytest.param("enqueue_many", marks=pytest.mark.extended),
    ],
)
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


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"every": "1d", "timezone": "America/New_York"}, "timezone"),
        ({"cron": "0 * * * *", "missed": "all", "overlap": "skip"}, "missed"),
        ({"fifo": True, "key_concurrency": 5}, "key_concurrency"),
        ({"backoff": ["1s"], "backoff_base": "2s"}, "backoff_base"),
        ({"interrupt": "raise"}, "interrupt"),
    ],
)
def test_ignored_option_is_rejected(options: dict[str, Any], name: str) -> None:
    async def task() -> None: ...

    with pytest.raises(brooq.ConfigError, match=f"^{name}: .*no effect"):
        brooq.Queue().task(**options)(task)
