"""The Sentry integration. The SDK patches libraries for good, so each scenario runs in its own process."""

from __future__ import annotations

import asyncio
import json
import logging
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from tests.support.commands import render_url
from tests.support.processes import ROOT
from tests.support.queues import add_jobs, all_settled, fast_config
from tests.support.waiting import WAIT_TIMEOUT, eventually

FAILURES = {
    "user": "KeyError",
    "psycopg": "DataError",
    "timezone": "DataError",
    "psycopg2": "RuntimeError",
    "asyncpg": "LookupError",
    "commit": "IntegrityError",
    "timeout": "AttemptTimeout",
    "middleware": "OSError",
    "step": "ZeroDivisionError",  # once for the retry, and once for the final failure
}


@pytest.mark.parametrize(
    ("log_level", "topics"),
    [
        pytest.param(logging.ERROR, ["user", "commit"], id="common"),
        pytest.param(logging.ERROR, list(FAILURES), marks=pytest.mark.extended, id="all"),
        pytest.param(logging.CRITICAL, list(FAILURES), marks=pytest.mark.extended, id="without log events"),
    ],
)
def test_one_redacted_event_per_failure(engine: Engine, log_level: int, topics: list[str]) -> None:
    secret = uuid4().hex
    failures = {topic: FAILURES[topic] for topic in topics}
    jobs = [Job(topic, secret) for topic in [*failures, "quiet"]]
    add_jobs(engine, *jobs)
    command = [sys.executable, "-m", __name__, render_url(engine.url), str(log_level)]
    output = subprocess.check_output(command, cwd=ROOT, text=True, timeout=WAIT_TIMEOUT)
    *events, other = json.loads(output)

    assert other["logentry"]["message"] == "unrelated"
    assert "tags" not in other
    reported = Counter((event["tags"]["topic"], event["exception"]["values"][-1]["type"]) for event in events)
    assert reported == dict.fromkeys(failures.items(), 2)
    assert {event["tags"]["job_id"] for event in events} == {str(job.id) for job in jobs[:-1]}
    assert {event["tags"]["topic"] for event in events if event.get("user")} == {"user"}
    assert all(event["exception"]["values"][-1]["stacktrace"]["frames"] for event in events)
    assert "duplicate key value" in output
    assert secret not in output


def register_database_failures(queue: brooq.Queue, engine: Engine) -> None:
    cast = text("SELECT CAST(:secret AS int)")

    @queue.handler("psycopg", transactional=True)
    def direct(claim: Claim, session: Session) -> None:
        session.execute(cast, {"secret": claim.payload})

    @queue.handler("timezone", transactional=True)
    def quoted_mid_sentence(claim: Claim, session: Session) -> None:
        session.execute(text("SELECT now() AT TIME ZONE :secret"), {"secret": f"<{claim.payload}"})

    @queue.handler("psycopg2")
    def wrapped(claim: Claim) -> None:
        try:
            with create_engine(engine.url.set(drivername="postgresql+psycopg2")).connect() as connection:
                connection.execute(cast, {"secret": claim.payload})
        except Exception as error:
            logging.getLogger("app").warning("failed: %s", error)
            raise RuntimeError(f"failed: {error!r}") from error

    @queue.handler("asyncpg")
    async def unencodable(claim: Claim) -> None:
        url = engine.url.set(drivername="postgresql+asyncpg")
        async with create_async_engine(url, poolclass=NullPool).connect() as connection:
            try:
                await connection.execute(text("SELECT CAST(:secret AS uuid)"), {"secret": f"x{claim.payload}"})
            except Exception as error:  # its type depends on the version of SQLAlchemy
                raise LookupError from error

    @queue.handler("commit", transactional=True)
    def deferred(claim: Claim, session: Session) -> None:
        session.execute(text("CREATE TABLE once (s text UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
        session.execute(text("INSERT INTO once VALUES (:s), (:s)"), {"s": claim.payload})


def run_worker(url: str, log_level: int) -> None:
    import sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration
    from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration

    from sqlalchemy_brooq.contrib import sentry

    events: list[Any] = []
    sentry_sdk.init(
        "http://key@127.0.0.1:1/1",
        before_send=lambda event, _: events.append(event),
        send_client_reports=False,
        auto_enabling_integrations=False,
        integrations=[LoggingIntegration(level=None, event_level=log_level), SqlalchemyIntegration()],
    )
    engine = create_engine(url)
    queue = brooq.Queue(engine, fast_config(workers=1, max_attempts=2))
    register_database_failures(queue, engine)
    signals = [brooq.CancelJob(), brooq.Snooze("1ms")]

    @queue.handler("user")
    def user(claim: Claim) -> None:
        sentry_sdk.set_user({"id": "ada"})
        raise KeyError

    @queue.handler("timeout", attempt_timeout="20ms")
    async def timeout(claim: Claim) -> None:
        await asyncio.sleep(WAIT_TIMEOUT)

    @queue.handler("quiet")
    def quiet(claim: Claim) -> None:
        claim.sleep("nap", "1ms")
        raise signals.pop()

    @queue.middleware(topics="middleware")
    def broken(claim: Claim) -> Iterator[None]:
        yield
        raise OSError

    queue.register("middleware", lambda claim: None)
    queue.register("step", lambda claim: claim.step("a", divmod, 1, 0))
    sentry.install(queue)
    sentry.install(queue)
    with queue:
        eventually(all_settled(engine))
    logging.getLogger("sqlalchemy_brooq.worker").critical("unrelated")
    json.dump(events, sys.stdout)


if __name__ == "__main__":
    run_worker(sys.argv[1], int(sys.argv[2]))
