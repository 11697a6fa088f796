"""Special characters are either stored unchanged or rejected before any SQL is sent."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

import pytest
from sqlalchemy import URL, Engine, create_engine, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, Job, PayloadError
from tests.support.entry_points import EntryPoint, via_add, via_enqueue_many
from tests.support.queues import MakeQueue
from tests.support.recording import capture_statements, committed_jobs

pytestmark = pytest.mark.extended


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


def run_with_driver(driver: str, url: URL, work: Callable[[Session], T]) -> T:
    """Run *work* in a session on *driver* and commit, and return its result."""
    url = url.set(drivername=f"postgresql+{driver}")

    async def run() -> T:
        async_engine = create_async_engine(url)
        async with AsyncSession(async_engine) as session, session.begin():
            result = await session.run_sync(work)
        await async_engine.dispose()
        return result

    if driver in {"psycopg_async", "asyncpg"}:
        return asyncio.run(run())
    engine = create_engine(url)
    with Session(engine) as session, session.begin():
        result = work(session)
    engine.dispose()
    return result


@pytest.mark.parametrize(
    ("driver", "entry_point"),
    [
        ("psycopg", via_add),
        ("psycopg2", brooq.enqueue),
        ("psycopg_async", via_enqueue_many),
        ("asyncpg", brooq.enqueue),
    ],
)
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

    results = run_with_driver(driver, database_url, work)

    assert [(row.id, row.idempotency_key, row.payload) for row in committed_jobs(engine)] == [
        (result.id, key, payload)
        for result, key, payload in zip(results, SPECIAL_STRINGS.values(), payloads, strict=True)
    ]


@pytest.mark.parametrize("driver", DRIVERS)
def test_strings_and_nulls_round_trip_in_one_statement(database_url: URL, engine: Engine, driver: str) -> None:
    values = [None, *SPECIAL_STRINGS.values()]
    jobs = [Job("null", idempotency_key=v, concurrency_key=v, headers=v and {v: v}) for v in values]  # type: ignore[arg-type]

    run_with_driver(driver, database_url, lambda session: brooq.enqueue_many(session, jobs))

    assert [(row.topic, row.idempotency_key, row.concurrency_key, row.meta) for row in committed_jobs(engine)] == [
        ("null", value, value, value and {"headers": {value: value}}) for value in values
    ]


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
