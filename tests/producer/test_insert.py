"""Bulk inserts: COPY with psycopg, INSERT otherwise, and special characters stored unchanged by both."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeVar

import pytest
from sqlalchemy import URL, Engine, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import BrooqError, Job
from tests.support.entry_points import ids
from tests.support.recording import capture_statements, committed_jobs
from tests.support.waiting import job_row

pytestmark = pytest.mark.extended


TRICKY: dict[str, Any] = {
    "white space": "\t\n\r\v\x0b\x1f\x7f\u2028",
    "backslash": "\\ \\N \\. \\\\n \\u0000 \\t",
    "quote": "'\"",
    "percent": "100% %s %(x)s",
    "emoji": "\U0001f600",
    "\\.": [None, 1.5, True, {}],
}


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_copy_is_used_only_with_psycopg(database_url: URL, engine: Engine, driver: str) -> None:
    custom_engine = create_engine(database_url.set(drivername=f"postgresql+{driver}"))
    jobs = [Job("t", TRICKY, priority=n % 5 - 2) for n in range(250)]
    with Session(custom_engine) as session, session.begin():
        now = session.scalar(text("SELECT now()"))
        with capture_statements(custom_engine) as statements:
            results = brooq.enqueue_many(session, jobs)

    inserts = [sql for sql in statements if "INSERT" in sql]
    assert len(inserts) == (0 if driver == "psycopg" else 1)
    assert results == [(job.id, True) for job in jobs]
    found = committed_jobs(engine)
    assert all(row.payload == TRICKY and row.available_at == row.created_at == now for row in found)
    assert [(row.id, row.priority) for row in found] == [(job.id, job.priority) for job in jobs]
    custom_engine.dispose()


def test_copy_escapes_indented_json(database_url: URL, engine: Engine) -> None:
    custom_engine = create_engine(
        database_url, json_serializer=lambda value: json.dumps(value, indent="\t").replace("\n", "\r\n")
    )
    with Session(custom_engine) as session, session.begin(), capture_statements(custom_engine) as statements:
        brooq.enqueue_many(session, [Job("t", {"n": [n]}) for n in range(200)])

    assert not any("INSERT" in sql for sql in statements)
    assert [row.payload for row in committed_jobs(engine)] == [{"n": [n]} for n in range(200)]
    custom_engine.dispose()


def test_delay_ignores_daylight_saving_time(engine: Engine, session: Session) -> None:
    session.execute(text("SET LOCAL TIME ZONE 'Europe/Berlin'"))
    days = [Job("t", delay=timedelta(days=n)) for n in range(0, 366, 30)]  # some span a DST change

    brooq.enqueue_many(session, days)
    single = brooq.enqueue(session, Job("t", delay=timedelta(days=182)))
    session.commit()

    assert [job_row(engine, job.id)["available_at"] - job_row(engine, job.id)["updated_at"] for job in days] == [
        timedelta(days=n) for n in range(0, 366, 30)
    ]
    found = job_row(engine, single.id)
    assert found["available_at"] - found["updated_at"] == timedelta(days=182)


def test_row_skipped_by_trigger_raises(session: Session) -> None:
    session.execute(text("CREATE FUNCTION keep_out() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$"))
    session.execute(
        text(
            "CREATE TRIGGER keep_out BEFORE INSERT ON job FOR EACH ROW WHEN (NEW.payload = '7')"
            " EXECUTE FUNCTION keep_out()"
        )
    )
    session.commit()

    for jobs in ([Job("t", n) for n in range(200)], [Job("t", 7)]):
        with pytest.raises(BrooqError, match="could not insert or find"):
            brooq.enqueue_many(session, jobs)
        session.execute(text("SELECT 1"))


def test_bulk_insert_with_row_level_security(database_url: URL, engine: Engine) -> None:
    role = f"tenant_{database_url.database}"
    with engine.begin() as connection:
        connection.execute(text(f"CREATE ROLE {role}"))
        connection.execute(text(f"GRANT ALL ON job TO {role}"))
        connection.execute(text("ALTER TABLE job ENABLE ROW LEVEL SECURITY"))
        connection.execute(text(f"CREATE POLICY only_t ON job TO {role} USING (true) WITH CHECK (topic = 't')"))
    try:
        with Session(engine) as session, session.begin():
            session.execute(text(f"SET LOCAL ROLE {role}"))
            results = brooq.enqueue_many(session, [Job("t") for _ in range(200)])
    finally:
        with engine.begin() as connection:
            connection.execute(text(f"DROP OWNED BY {role}"))
            connection.execute(text(f"DROP ROLE {role}"))

    assert ids(results) == [row.id for row in committed_jobs(engine)]


def test_copy_respects_schema_translate_map(engine: Engine) -> None:
    schema = '100% obrien "x" %(y)s'
    with engine.begin() as connection:
        quoted = engine.dialect.identifier_preparer.quote_identifier(schema)
        connection.exec_driver_sql(f"CREATE SCHEMA {quoted}", ())
        connection.exec_driver_sql(f"CREATE TABLE {quoted}.job (LIKE public.job INCLUDING ALL)", ())
    tenant = engine.execution_options(schema_translate_map={None: schema})

    with Session(tenant) as session, session.begin():
        with capture_statements(tenant) as statements:
            brooq.enqueue_many(session, [Job("t") for _ in range(200)])
        brooq.enqueue(session, Job("t", idempotency_key="K"))
        assert len(session.query(Job).all()) == 201

    assert not any("INSERT" in sql for sql in statements)
    assert committed_jobs(engine) == []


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


@pytest.mark.parametrize("driver", DRIVERS)
def test_strings_and_nulls_round_trip_in_one_statement(database_url: URL, engine: Engine, driver: str) -> None:
    values = [None, *SPECIAL_STRINGS.values()]
    jobs = [Job("null", idempotency_key=v, concurrency_key=v, headers=v and {v: v}) for v in values]  # type: ignore[arg-type]

    run_with_driver(driver, database_url, lambda session: brooq.enqueue_many(session, jobs))

    assert [(row.topic, row.idempotency_key, row.concurrency_key, row.meta) for row in committed_jobs(engine)] == [
        ("null", value, value, value and {"headers": {value: value}}) for value in values
    ]
