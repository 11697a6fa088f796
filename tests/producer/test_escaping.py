"""Special characters are either stored unchanged or rejected before any SQL is sent."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

import pytest
from sqlalchemy import URL, Engine, create_engine, event, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, InvalidJob, Job, PayloadError, RegistrationError
from tests.support.entry_points import SESSION_ENTRY_POINTS, EntryPoint
from tests.support.queues import MakeQueue
from tests.support.recording import capture_statements, committed_jobs

T = TypeVar("T")

DRIVERS = ["psycopg", "psycopg2", "psycopg_async", "asyncpg"]

#: Characters that are special to drivers, COPY, arrays, LIKE, JSON or string formatting.
SPECIAL_STRINGS = {
    "quote": "a'b",
    "double quote": 'a"b',
    "injection": "x'; DROP TABLE job; --",
    "percent": "100% %s %(x)s %% %",
    "placeholder": ":p $1 ? {0} {name}",
    "backslash": '\\ \\n \\N \\. \\u0000 \\"',
    "array": "{a,b,NULL}",
    "null": "NULL",
    "white space": " \t\r\n\v\x1f\x7f\xa0\u2028 ",
    "umlauts": "ünï",
    "upper": "UPPER",
    "emoji": "\U0001f600\u200d\U0001f525",
    "decomposed": "e\u0301",
    "right to left": "\u202eabc",
    "dollar": "$$ $tag$ body $tag$",
    "comment": "/* -- */",
}
LONG = "x" * 10_000
UNSTORABLE_STRINGS = {"nul": "a\x00b", "lone surrogate": "a\ud800"}


def run_with_driver(driver: str, url: URL, work: Callable[[Session], T]) -> tuple[T, list[str]]:
    """Run *work* in a session on *driver* and commit. Return its result and the executed statements."""
    url = url.set(drivername=f"postgresql+{driver}")
    statements: list[str] = []

    def record(*arguments: Any) -> None:
        statements.append(arguments[2])

    async def run() -> T:
        async_engine = create_async_engine(url)
        event.listen(async_engine.sync_engine, "before_cursor_execute", record)
        async with AsyncSession(async_engine) as session, session.begin():
            result = await session.run_sync(work)
        await async_engine.dispose()
        return result

    if driver in {"psycopg_async", "asyncpg"}:
        return asyncio.run(run()), statements
    engine = create_engine(url)
    event.listen(engine, "before_cursor_execute", record)
    with Session(engine) as session, session.begin():
        result = work(session)
    engine.dispose()
    return result, statements


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_key_and_payload_round_trip(database_url: URL, engine: Engine, driver: str, entry_point: EntryPoint) -> None:
    payloads = [{name: value, value: [value, {value: LONG}]} for name, value in SPECIAL_STRINGS.items()]

    def work(session: Session) -> list[Enqueued]:
        jobs = [
            Job("t", payload, idempotency_key=key)
            for key, payload in zip(SPECIAL_STRINGS.values(), payloads, strict=True)
        ]
        results = [entry_point(session, job) for job in jobs]
        again = brooq.enqueue_many(session, [Job("t", idempotency_key=key) for key in SPECIAL_STRINGS.values()])
        assert again == [(result.id, False) for result in results]
        session.expire_all()
        for result, payload, key in zip(results, payloads, SPECIAL_STRINGS.values(), strict=True):
            found = session.execute(select(Job.payload, Job.idempotency_key).where(Job.id == result.id)).one()
            assert (found.payload, found.idempotency_key) == (payload, key)
        return results

    results, _ = run_with_driver(driver, database_url, work)

    assert [(row.id, row.idempotency_key, row.payload) for row in committed_jobs(engine)] == [
        (result.id, key, payload)
        for result, key, payload in zip(results, SPECIAL_STRINGS.values(), payloads, strict=True)
    ]


@pytest.mark.parametrize("driver", DRIVERS)
def test_payload_round_trips_in_bulk(database_url: URL, engine: Engine, driver: str) -> None:
    payloads = [
        *SPECIAL_STRINGS.values(),
        *SPECIAL_STRINGS,
        *([value] for value in SPECIAL_STRINGS.values()),
        LONG,
        SPECIAL_STRINGS,
    ] * 3

    run_with_driver(
        driver, database_url, lambda session: brooq.enqueue_many(session, [Job("t", item) for item in payloads])
    )

    assert [row.payload for row in committed_jobs(engine)] == payloads


@pytest.mark.parametrize("driver", DRIVERS)
def test_strings_and_nulls_round_trip_in_one_statement(database_url: URL, engine: Engine, driver: str) -> None:
    values = [None, *SPECIAL_STRINGS.values()]
    jobs = [Job("null", idempotency_key=v, concurrency_key=v, headers=v and {v: v}) for v in values]  # type: ignore[arg-type]

    run_with_driver(driver, database_url, lambda session: brooq.enqueue_many(session, jobs))

    assert [(row.topic, row.idempotency_key, row.concurrency_key, row.meta) for row in committed_jobs(engine)] == [
        ("null", value, value, value and {"headers": {value: value}}) for value in values
    ]


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("entry_point", SESSION_ENTRY_POINTS)
def test_invalid_strings_are_rejected_before_sql(database_url: URL, driver: str, entry_point: EntryPoint) -> None:
    def assigned(name: str, value: Any) -> Job:
        job = Job("t", {})
        setattr(job, name, value)
        return job

    def changed(value: Any) -> Job:
        job = Job("t", [])
        job.payload.append(value)
        return job

    topics = ["", LONG, "a\n", "a:b", "a/b", *UNSTORABLE_STRINGS.values(), *SPECIAL_STRINGS.values()]
    cases: list[tuple[Callable[[Any], Job], Any]] = [
        *((build, value) for value in topics for build in (Job, lambda value: assigned("topic", value))),
        *(
            (build, value)
            for value in (LONG, *UNSTORABLE_STRINGS.values())
            for build in (lambda key: Job("t", idempotency_key=key), lambda key: assigned("idempotency_key", key))
        ),
        *(
            (build, value)
            for value in UNSTORABLE_STRINGS.values()
            for build in (lambda value: Job("t", {value: 1}), lambda value: assigned("payload", value), changed)
        ),
    ]

    def work(session: Session) -> None:
        session.connection()
        for build, value in cases:
            with pytest.raises(InvalidJob) as caught:
                entry_point(session, build(value))
            assert len(str(caught.value)) < 400
            session.expunge_all()

    _, statements = run_with_driver(driver, database_url, work)

    assert statements == []


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("entry_point", [brooq.cancel, brooq.replay])
def test_invalid_id_is_rejected_before_sql(
    database_url: URL, driver: str, entry_point: Callable[[Session, Any], Any]
) -> None:
    def work(session: Session) -> None:
        for value in [*SPECIAL_STRINGS.values(), *UNSTORABLE_STRINGS.values(), LONG, "", None, 5, b"x" * 16]:
            with pytest.raises(InvalidJob, match=r"job id must be a UUID, got ") as caught:
                entry_point(session, value)
            assert len(str(caught.value)) < 300

    _, statements = run_with_driver(driver, database_url, work)

    assert statements == []


def test_queue_rejects_invalid_topic(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    for value in [*SPECIAL_STRINGS.values(), *UNSTORABLE_STRINGS.values(), LONG, ""]:
        with pytest.raises((InvalidJob, RegistrationError), match=r"topic must be"):
            queue.register(value, lambda claim: None)
        with pytest.raises(InvalidJob, match=r"topic must be"):
            queue.enqueue(Job(value))

    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM job")) == 0


def test_queue_enqueue_validates_before_sql(engine: Engine, make_queue: MakeQueue) -> None:
    queue, bad = make_queue(engine), Job("t", [])
    bad.payload.append("\x00")

    def assert_rejected() -> None:
        with capture_statements(engine) as statements, pytest.raises(PayloadError):
            queue.enqueue(bad)
        assert statements == []

    assert_rejected()
    queue.enqueue(Job("t"))  # enables the autocommit path
    assert_rejected()
