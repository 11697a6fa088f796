"""Bulk inserts: COPY with psycopg, and the same results from INSERT otherwise."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import BrooqError, Enqueued, Job, PayloadError
from tests.support.entry_points import ids, invalid_job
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


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_bulk_insert_with_async_drivers(database_url: URL, engine: Engine, driver: str, small_batches: None) -> None:
    jobs = [Job("t", TRICKY, idempotency_key=str(n) if n > 400 else None) for n in range(500)]
    statements: list[str] = []

    async def work() -> list[Enqueued]:
        custom_engine = create_async_engine(database_url.set(drivername=f"postgresql+{driver}"))
        event.listen(
            custom_engine.sync_engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2])
        )
        async with AsyncSession(custom_engine) as session, session.begin():
            with pytest.raises(PayloadError):
                await brooq.aenqueue_many(session, (job for job in [*jobs, invalid_job()]))
            assert await session.scalar(text("SELECT count(*) FROM job")) == 0
            statements.clear()
            results = await brooq.aenqueue_many(session, jobs)
        await custom_engine.dispose()
        return results

    results = asyncio.run(work())

    assert results == [(job.id, True) for job in jobs]
    assert [(row.id, row.payload) for row in committed_jobs(engine)] == [(job.id, TRICKY) for job in jobs]
    assert len([sql for sql in statements if "INSERT" in sql]) == (1 if driver == "psycopg_async" else 3)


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


@pytest.mark.parametrize(("driver", "entry_point"), [("psycopg", "enqueue_many"), ("psycopg2", "add_all")])
def test_mixed_jobs_use_few_statements_and_keep_order(
    database_url: URL, engine: Engine, driver: str, entry_point: str
) -> None:
    custom_engine = create_engine(database_url.set(drivername=f"postgresql+{driver}"))
    factories: list[Callable[[int], Job]] = [
        lambda n: Job("t", n),
        lambda n: Job("t", n, idempotency_key=f"unique {n}"),
        lambda n: Job("t", n, idempotency_key=f"shared {n % 800}"),
        lambda n: Job("t", n, delay="1m"),
    ]
    jobs = [factories[n % 4](n) for n in range(2_400)]

    with (
        Session(custom_engine, expire_on_commit=False) as session,
        session.begin(),
        capture_statements(custom_engine) as statements,
    ):
        if entry_point == "add_all":
            session.add_all(jobs)
            session.flush()
            results = [Enqueued(job.id, bool(job.created)) for job in jobs]
        else:
            results = brooq.enqueue_many(session, jobs)

    assert len(statements) <= 6
    first: dict[str | None, Job] = {}
    for job, result in zip(jobs, results, strict=True):
        key = job.idempotency_key
        known = first.setdefault(key, job) if key else job
        assert result == (known.id, known is job)
    assert {row.id for row in committed_jobs(engine)} == {result.id for result in results}
    custom_engine.dispose()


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
