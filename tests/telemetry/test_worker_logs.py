"""A worker's log: the JSON format of the command, and how errors are redacted and escaped."""

from __future__ import annotations

import asyncio
import json
import logging
from pathlib import Path

import pytest
from sqlalchemy import Engine, NullPool, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.cli.logs import JsonFormatter, TextFormatter
from sqlalchemy_brooq.worker.services.leases import Reaper
from tests.support.commands import RunningWorker, render_url
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import eventually, job_row

CARD = "4111111111111111"


APP_SOURCE = """
import logging
import os

import sqlalchemy as sa
import sqlalchemy_brooq as brooq

logging.basicConfig(format="mine: %(message)s")  # --log-format overrides this
log = logging.getLogger("shop")
engine = sa.create_engine(os.environ["SHOP_URL"])
queue = brooq.Queue(engine, brooq.Config(poll_interval="100ms", max_attempts=1, workers=1))


@queue.handler("ok")
def ok(claim):
    log.info("working")


@queue.handler("late")
async def late(claim):
    log.info("working", extra={"topic": "my own", "odd": {1, 2}})


@queue.handler("db")
def db(claim):
    try:
        broken(claim)
    except Exception:
        log.exception("that went wrong")
        raise


def broken(claim):
    with engine.begin() as connection:
        connection.execute(sa.text("INSERT INTO job (topic, priority) VALUES ('x', 9), (:card, 9)"), claim.payload)


@queue.handler("off")
def off(claim):
    raise brooq.CancelJob
"""


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    (tmp_path / "shop.py").write_text(APP_SOURCE)
    return tmp_path


def enqueue(engine: Engine, *topics: str) -> dict[str, brooq.Job]:
    jobs = {topic: brooq.Job(topic, {"card": CARD}) for topic in topics}
    with Session(engine, expire_on_commit=False) as session, session.begin():
        session.add_all(jobs.values())
    return jobs


def run_worker(directory: Path, engine: Engine, *topics: str) -> tuple[list[str], dict[str, brooq.Job]]:
    """Run one job per topic at debug level. Return the JSON log lines and the jobs."""
    jobs = enqueue(engine, *topics)
    arguments = ("shop:queue", "--log-level", "debug", "--log-format", "json")
    with RunningWorker(*arguments, cwd=directory, SHOP_URL=render_url(engine.url)) as worker:
        eventually(all_settled(engine), message=worker.err)
        worker.end()
        return worker.err.splitlines(), jobs


@pytest.mark.extended
def test_json_format_includes_job_fields(shop: Path, engine: Engine) -> None:
    lines, jobs = run_worker(shop, engine, "ok", "late", "db", "off")

    records = [json.loads(line) for line in lines]
    assert all(line.keys() >= {"time", "level", "logger", "message"} for line in records)
    events = {(line["event"], line.get("topic")): line for line in records if "event" in line}
    for event, topic, level in [
        ("WorkerStarted", None, "INFO"),
        ("JobClaimed", "ok", "DEBUG"),
        ("JobDone", "ok", "INFO"),
        ("JobDead", "db", "ERROR"),
        ("JobCanceled", "off", "INFO"),
        ("WorkerStopped", None, "INFO"),
    ]:
        line = events[event, topic]
        assert line["level"] == level
        if topic:
            assert (line["job_id"], line["attempt"]) == (str(jobs[topic].id), 1)
    own = {line["job_id"]: line for line in records if line["logger"] == "shop"}
    assert own[str(jobs["ok"].id)] | {"time": ""} == {
        "time": "",
        "level": "INFO",
        "logger": "shop",
        "message": "working",
        "job_id": str(jobs["ok"].id),
        "topic": "ok",
        "attempt": 1,
    }
    late = own[str(jobs["late"].id)]
    assert (late["topic"], late["odd"], late["attempt"]) == ("my own", "{1, 2}", 1)
    assert "CheckViolation" in own[str(jobs["db"].id)]["traceback"]
    assert CARD not in "".join(lines)


@pytest.mark.parametrize(
    "source",
    [
        "handler",
        pytest.param("on_success", marks=pytest.mark.extended),
        pytest.param("service", marks=pytest.mark.extended),
    ],
)
def test_record_has_exception_and_redacted_traceback(
    engine: Engine,
    make_queue: MakeQueue,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    source: str,
) -> None:
    async def violate_constraint(driver: str) -> Exception:
        url = engine.url.set(drivername=f"postgresql+{driver}")
        async with create_async_engine(url, poolclass=NullPool).connect() as connection:
            with pytest.raises(IntegrityError) as raised:
                await connection.execute(text("INSERT INTO job (topic, priority) VALUES (:card, 9)"), {"card": CARD})
        return raised.value

    member, cause = (asyncio.run(violate_constraint(driver)) for driver in ("psycopg", "asyncpg"))
    error = ExceptionGroup("several", [member, RuntimeError(f"wrapped: {member}")])
    error.add_note(f"while billing: {cause}")

    def fail(_: object) -> None:
        raise error from cause

    queue = make_queue(engine, max_attempts=1)
    queue.register("handler", fail)
    queue.register("on_success", lambda claim: claim.on_success(fail))
    if source == "service":
        monkeypatch.setattr(Reaper, "run_once", fail)
    enqueue(engine, source)
    with queue:
        record, *_ = eventually(lambda: [record for record in caplog.records if record.exc_info])

    assert record.exc_info
    assert record.exc_info[1] is error
    for formatter in (logging.Formatter(), TextFormatter(), JsonFormatter()):
        output = formatter.format(record)
        assert output.count("while billing") == 1
        assert "violates check constraint" in output
        assert CARD not in output


@pytest.mark.parametrize("column_type", ["integer", pytest.param("uuid", marks=pytest.mark.extended)])
def test_argument_rejected_by_asyncpg_is_redacted(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, column_type: str
) -> None:
    url = engine.url.set(drivername="postgresql+asyncpg")
    queue = make_queue(create_async_engine(url, poolclass=NullPool), max_attempts=1)

    @queue.handler("t", transactional=True)
    async def handler(claim: brooq.Claim, session: AsyncSession) -> None:
        await session.execute(text(f"SELECT CAST(:card AS {column_type})"), claim.payload)

    add_jobs(engine, brooq.Job("t", {"card": CARD}))
    with queue:
        eventually(all_settled(engine))

    assert "invalid input for query argument $1" in caplog.text
    assert CARD not in caplog.text


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("asyncpg", marks=pytest.mark.extended)])
def test_value_in_primary_message_is_redacted(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, driver: str
) -> None:
    url = engine.url.set(drivername=f"postgresql+{driver}")
    queue = make_queue(create_async_engine(url, poolclass=NullPool), max_attempts=1)

    @queue.handler("t", transactional=True)
    async def handler(claim: brooq.Claim, session: AsyncSession) -> None:
        try:
            await session.execute(text("SELECT CAST(:card AS text)::integer"), claim.payload)
        except DBAPIError as error:
            if claim.payload.get("wrap"):
                raise RuntimeError(f"billing failed: {error}") from error
            raise

    payloads = [{"card": CARD}, {"card": f'x"{CARD}\n{CARD}'}, {"card": f"x{CARD}", "wrap": True}]
    ids = add_jobs(engine, *(brooq.Job("t", payload) for payload in payloads))
    with queue:
        eventually(all_settled(engine))

    for row in (job_row(engine, job_id) for job_id in ids):
        assert "for type integer" in row["last_error"]
        assert CARD not in f"{row['last_error']} {row['errors']} {caplog.text}"


FORGED = "x\n2026-12-01 00:00:00,000 INFO    forged\r\x1b[2J\x9b\u2028\u202e"


def assert_not_forged(output: str) -> None:
    assert "forged" in output
    assert output.replace("\n", "").isprintable()
    assert "\n2026-12-01" not in output


def test_exception_cannot_forge_lines_with_any_formatter(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    queue = make_queue(engine, max_attempts=1)

    @queue.task
    def fail() -> None:
        error = ValueError(FORGED)
        error.add_note(FORGED[2:])
        raise error from OSError(FORGED)

    (job_id,) = add_jobs(engine, fail.job())
    with queue:
        eventually(all_settled(engine))

    assert job_row(engine, job_id)["last_error"] == f"ValueError: {FORGED}"
    for formatter in (logging.Formatter(), TextFormatter()):
        assert_not_forged("\n".join(map(formatter.format, caplog.records)))


def test_text_format_escapes_the_application_s_records() -> None:
    record = logging.makeLogRecord({"msg": FORGED, "exc_info": (ValueError, ValueError(FORGED), None)})

    assert_not_forged(TextFormatter().format(record))
