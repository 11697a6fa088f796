"""Many jobs in few statements: by COPY where we know the driver's, and the same by every other way."""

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
from tests.support.entry_points import commit, ids, invalid_job
from tests.support.recording import capture_commits, capture_statements, committed_jobs
from tests.support.waiting import job_row

TRICKY: dict[str, Any] = {
    "white space": "\t\n\r\v\x0b\x1f\x7f\u2028",
    "backslash": "\\ \\N \\. \\\\n \\u0000 \\t",
    "quote": "'\"",
    "percent": "100% %s %(x)s",
    "emoji": "\U0001f600",
    "\\.": [None, 1.5, True, {}],
}


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_plain_jobs_go_by_copy_with_a_driver_whose_copy_we_know(database_url: URL, engine: Engine, driver: str) -> None:
    own = create_engine(database_url.set(drivername=f"postgresql+{driver}"))
    given = [Job("t", TRICKY, priority=n % 5 - 2) for n in range(250)]
    with Session(own) as session, session.begin():
        now = session.scalar(text("SELECT now()"))
        with capture_statements(own) as statements:
            answers = brooq.enqueue_many(session, given)

    inserts = [one for one in statements if "INSERT" in one]
    assert len(inserts) == (0 if driver == "psycopg" else 1)
    assert answers == [(job.id, True) for job in given]
    found = committed_jobs(engine)
    assert all(one.payload == TRICKY and one.available_at == one.created_at == now for one in found)
    assert [(one.id, one.priority) for one in found] == [(job.id, job.priority) for job in given]
    own.dispose()


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_an_async_session_writes_many_alike(database_url: URL, engine: Engine, driver: str, small_slices: None) -> None:
    given = [Job("t", TRICKY, idempotency_key=str(n) if n > 400 else None) for n in range(500)]
    statements: list[str] = []

    async def work() -> list[Enqueued]:
        own = create_async_engine(database_url.set(drivername=f"postgresql+{driver}"))
        event.listen(own.sync_engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
        async with AsyncSession(own) as session, session.begin():
            with pytest.raises(PayloadError):
                await brooq.aenqueue_many(session, (job for job in [*given, invalid_job()]))
            assert await session.scalar(text("SELECT count(*) FROM job")) == 0
            statements.clear()
            answers = await brooq.aenqueue_many(session, given)
        await own.dispose()
        return answers

    answers = asyncio.run(work())

    assert answers == [(job.id, True) for job in given]
    assert [(one.id, one.payload) for one in committed_jobs(engine)] == [(job.id, TRICKY) for job in given]
    assert len([one for one in statements if "INSERT" in one]) == (1 if driver == "psycopg_async" else 3)


def test_jobs_go_by_copy_also_where_the_engines_serializer_indents(database_url: URL, engine: Engine) -> None:
    own = create_engine(
        database_url, json_serializer=lambda value: json.dumps(value, indent="\t").replace("\n", "\r\n")
    )
    with Session(own) as session, session.begin(), capture_statements(own) as statements:
        brooq.enqueue_many(session, [Job("t", {"n": [n]}) for n in range(200)])

    assert not any("INSERT" in one for one in statements)
    assert [one.payload for one in committed_jobs(engine)] == [{"n": [n]} for n in range(200)]
    own.dispose()


def test_delays_and_times_of_many_are_by_the_databases_clock(engine: Engine, session: Session) -> None:
    now = session.scalar(text("SELECT now()"))
    moment = now + timedelta(days=3)
    shapes: list[Callable[[], Job]] = [
        lambda: Job("t"),
        lambda: Job("t", delay="5m"),
        lambda: Job("t", available_at=moment),
        lambda: Job("t", delay="0"),
    ]
    given = [shapes[n % 4]() for n in range(1_000)]

    brooq.enqueue_many(session, given)
    session.commit()

    expected = [now, now + timedelta(minutes=5), moment, now]
    assert [one.available_at for one in committed_jobs(engine)] == expected * 250


def test_a_delay_is_as_long_in_a_zone_with_summer_time(engine: Engine, session: Session) -> None:
    session.execute(text("SET LOCAL TIME ZONE 'Europe/Berlin'"))
    days = [Job("t", delay=timedelta(days=n)) for n in range(0, 366, 30)]  # some of them over a change

    brooq.enqueue_many(session, days)
    single = brooq.enqueue(session, Job("t", delay=timedelta(days=182)))
    session.commit()

    assert [job_row(engine, job.id)["available_at"] - job_row(engine, job.id)["created_at"] for job in days] == [
        timedelta(days=n) for n in range(0, 366, 30)
    ]
    found = job_row(engine, single.id)
    assert found["available_at"] - found["created_at"] == timedelta(days=182)


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize("entry_point", ["add_all", "enqueue_many"])
def test_ten_thousand_of_all_shapes_are_few_statements_and_answered_in_order(
    database_url: URL, engine: Engine, driver: str, entry_point: str
) -> None:
    own = create_engine(database_url.set(drivername=f"postgresql+{driver}"))
    shapes: list[Callable[[int], Job]] = [
        lambda n: Job("t", n),
        lambda n: Job("t", n, idempotency_key=f"of its own {n}"),
        lambda n: Job("t", n, idempotency_key=f"of three {n % 3_000}"),
        lambda n: Job("t", n, delay="1m"),
    ]
    given = [shapes[n % 4](n) for n in range(10_000)]

    with Session(own, expire_on_commit=False) as session, session.begin(), capture_statements(own) as statements:
        if entry_point == "add_all":
            session.add_all(given)
            session.flush()
            answers = [Enqueued(job.id, bool(job.created)) for job in given]
        else:
            answers = brooq.enqueue_many(session, given)

    assert len(statements) <= 15
    first: dict[str | None, Job] = {}
    for job, answer in zip(given, answers, strict=True):
        key = job.idempotency_key
        known = first.setdefault(key, job) if key else job
        assert answer == (known.id, known is job)
    assert {one.id for one in committed_jobs(engine)} == {answer.id for answer in answers}
    own.dispose()


def test_many_that_are_there_already_are_no_error(engine: Engine, place: Any) -> None:
    given = [Job("t") for _ in range(300)]
    with Session(engine) as earlier, earlier.begin():
        brooq.enqueue_many(earlier, given[150:151])

    answers = brooq.enqueue_many(place, given)
    again = brooq.enqueue_many(place, given)
    place.execute(text("SELECT 1"))
    commit(place)

    assert [n for n, answer in enumerate(answers) if not answer.created] == [150]
    assert again == [(job.id, False) for job in given]
    assert len(committed_jobs(engine)) == 300


def test_an_object_given_again_in_a_later_slice_is_one_job(
    engine: Engine, session: Session, small_slices: None
) -> None:
    given = [Job("t") for _ in range(250)]

    answers = brooq.enqueue_many(session, [*given, *given])
    session.commit()

    assert [answer.created for answer in answers] == [True] * 250 + [False] * 250
    assert ids(answers[:250]) == ids(answers[250:]) == [one.id for one in committed_jobs(engine)]


def test_a_row_that_a_trigger_keeps_out_is_an_error_by_every_door(session: Session) -> None:
    session.execute(text("CREATE FUNCTION keep_out() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$"))
    session.execute(
        text(
            "CREATE TRIGGER keep_out BEFORE INSERT ON job FOR EACH ROW WHEN (NEW.payload = '7')"
            " EXECUTE FUNCTION keep_out()"
        )
    )
    session.commit()

    for given in ([Job("t", n) for n in range(200)], [Job("t", 7)]):
        with pytest.raises(BrooqError, match="could not insert or find"):
            brooq.enqueue_many(session, given)
        session.execute(text("SELECT 1"))


def test_a_table_with_row_level_security_takes_many(database_url: URL, engine: Engine) -> None:
    role = f"tenant_{database_url.database}"
    with engine.begin() as connection:
        connection.execute(text(f"CREATE ROLE {role}"))
        connection.execute(text(f"GRANT ALL ON job TO {role}"))
        connection.execute(text("ALTER TABLE job ENABLE ROW LEVEL SECURITY"))
        connection.execute(text(f"CREATE POLICY ours ON job TO {role} USING (true) WITH CHECK (topic = 't')"))
    try:
        with Session(engine) as session, session.begin():
            session.execute(text(f"SET LOCAL ROLE {role}"))
            answers = brooq.enqueue_many(session, [Job("t") for _ in range(200)])
    finally:
        with engine.begin() as connection:
            connection.execute(text(f"DROP OWNED BY {role}"))
            connection.execute(text(f"DROP ROLE {role}"))

    assert ids(answers) == [one.id for one in committed_jobs(engine)]


def test_many_go_where_a_schema_is_translated_to(engine: Engine) -> None:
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

    assert not any("INSERT" in one for one in statements)
    assert committed_jobs(engine) == []


def test_an_open_savepoint_of_the_consumers_takes_many_back(engine: Engine, session: Session) -> None:
    savepoint = session.begin_nested()
    brooq.enqueue_many(session, [Job("gone") for _ in range(200)])
    savepoint.rollback()
    with session.begin_nested():
        brooq.enqueue_many(session, [Job("kept") for _ in range(200)])

    with capture_commits() as notes:
        session.commit()

    assert {one.topic for one in committed_jobs(engine)} == {"kept"}
    assert [dict(note.counts) for note in notes] == [{("kept", True): 200}]
