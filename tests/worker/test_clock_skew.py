"""A worker process with a skewed wall clock still follows the database's clock."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Engine, NullPool, create_engine, text

from tests.support.clocks import WRONG_CLOCK
from tests.support.commands import RunningWorker, command_after, http_get, render_url
from tests.support.databases import Admin, fresh_database
from tests.support.queues import SHORT_LEASE, MakeQueue
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.slow

SKEW = 7_200
TOLERANCE = 60
"""Seconds of delay allowed on a busy machine; far less than the skew."""


APPLICATION = """
import os
import time
from datetime import UTC, datetime

import sqlalchemy as sa
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq

engine = sa.create_engine(os.environ["SHOP_URL"])
config = brooq.Config(
    lease="3s", poll_interval="100ms", reaper_period="100ms", retention_ttl="1h", retention_period="100ms"
)
queue = brooq.Queue(engine, config)


@queue.handler("time", keep_result=True)
def read_clocks(claim):
    return [time.time(), time.time_ns() / 1e9, datetime.now(UTC).timestamp()]


@queue.handler("work")
def work(claim):
    pass


@queue.handler("hold", attempt_timeout="20s", max_execution_timeout="30s")
def hold(claim):
    time.jump(claim.payload)
    with engine.connect() as connection:
        while not connection.scalar(sa.text("SELECT count(*) FROM released")):
            claim.wait(0.05)
    time.jump(-claim.payload)


@queue.handler("fail", backoff_base="400ms", backoff_max="400ms")
def fail(claim):
    if claim.attempt == 1:
        raise ValueError("the first attempt fails")


@queue.handler("later", backoff_base="400ms", backoff_max="400ms")
def later(claim):
    if claim.attempt == 1:
        raise brooq.RetryLater("300ms")


@queue.handler("produce")
def produce(claim):
    for delay in (None, "1s"):
        claim.chain(brooq.Job("local", "chained", delay=delay))
        queue.enqueue(brooq.Job("local", "enqueued", delay=delay))
        with Session(engine) as session, session.begin():
            session.add(brooq.Job("local", "added", delay=delay))
            session.add(brooq.Job("local", "keyed", delay=delay, idempotency_key=str(delay)))
"""


@pytest.fixture(scope="module", params=[SKEW, -SKEW], ids=["ahead", "behind"])
def shift(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture(scope="module")
def database_url(server_url: URL, admin: Admin, migrated: Any, shift: int) -> Iterator[URL]:
    """The database of the skewed worker, which the tests share."""
    with fresh_database(admin, server_url, template=migrated.template_dbname) as url:
        with create_engine(url, poolclass=NullPool).begin() as connection:
            connection.execute(text("CREATE TABLE released ()"))
            # Inserted before the worker starts, so that its first sample includes this job.
            connection.execute(text("INSERT INTO job (topic, available_at) VALUES ('old', now() - interval '60 s')"))
        yield url


@pytest.fixture(scope="module", autouse=True)
def worker(tmp_path_factory: pytest.TempPathFactory, database_url: URL, shift: int) -> Iterator[RunningWorker]:
    """A worker process whose clock is off by *shift* seconds."""
    directory = tmp_path_factory.mktemp("clocks")
    (directory / "shop.py").write_text(APPLICATION)
    command = (*command_after(WRONG_CLOCK.format(shift=shift)), "run")
    with RunningWorker("shop:queue", cwd=directory, command=command, SHOP_URL=render_url(database_url)) as worker:
        worker.announcement()
        yield worker


@pytest.fixture(autouse=True)
def reset_tables(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("DELETE FROM job WHERE topic <> 'old'; DELETE FROM released"))


def insert(engine: Engine, topic: str, **columns: str) -> UUID:
    """Insert a job and return its id. The values of *columns* are SQL expressions."""
    names, values = ", ".join(("topic", *columns)), ", ".join((":topic", *columns.values()))
    with engine.begin() as connection:
        statement = text(f"INSERT INTO job ({names}) VALUES ({values}) RETURNING id")
        job_id: UUID = connection.execute(statement, {"topic": topic}).scalar_one()
    return job_id


def wait_until_done(engine: Engine, job_id: UUID) -> dict[str, Any]:
    """Wait until a job is done, and return its row."""
    eventually(lambda: job_row(engine, job_id)["state"] == "done", message="the job was not done")
    return dict(job_row(engine, job_id))


def seconds_between(later: Any, earlier: Any) -> float:
    return float((later - earlier).total_seconds())


def release_handlers(engine: Engine) -> None:
    """Let the ``hold`` handlers return."""
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO released DEFAULT VALUES"))


def test_worker_clock_is_skewed(engine: Engine, shift: int) -> None:
    """The other tests depend on this."""

    row = wait_until_done(engine, insert(engine, "time"))

    assert row["result"] == [pytest.approx(row["claimed_at"].timestamp() + shift, abs=TOLERANCE)] * 3


def test_scheduled_job_follows_database_clock(engine: Engine) -> None:
    soon = insert(engine, "work", available_at="now() + interval '2 seconds'")
    much_later = insert(engine, "work", available_at="now() + interval '60 seconds'")

    row = wait_until_done(engine, soon)

    assert 0 <= seconds_between(row["claimed_at"], row["available_at"]) < TOLERANCE
    assert job_row(engine, much_later)["attempts"] == 0


def test_skewed_reaper_spares_live_lease(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, lease=SHORT_LEASE)
    finish = threading.Event()
    queue.register("local", lambda claim: finish.wait(WAIT_TIMEOUT))
    queue.start()
    job_id = insert(engine, "local")

    wait_for_renewals(engine, job_id)
    finish.set()

    row = wait_until_done(engine, job_id)
    assert (row["attempts"], row["requeues"]) == (1, 0)


def test_lease_expiry_follows_database_clock(engine: Engine) -> None:
    job_id = insert(
        engine,
        "work",
        state="'processing'",
        attempts="1",
        locked_by="'gone:1:0'",
        claimed_at="now()",
        locked_until="now() + interval '2 seconds'",
    )
    expiry = job_row(engine, job_id)["locked_until"]

    row = wait_until_done(engine, job_id)

    assert (row["attempts"], row["requeues"]) == (2, 1)
    assert 0 <= seconds_between(row["claimed_at"], expiry) < TOLERANCE


def test_clock_jump_does_not_interrupt_attempt(engine: Engine, shift: int) -> None:
    """The jump is longer than both the lease and the attempt timeout."""
    job_id = insert(engine, "hold", payload=f"'{shift}'")

    wait_for_renewals(engine, job_id)
    release_handlers(engine)

    row = wait_until_done(engine, job_id)
    assert (row["attempts"], row["requeues"], row["last_error"]) == (1, 0, None)


def wait_for_renewals(engine: Engine, job_id: UUID) -> None:
    """Wait until a job has been held for more than two leases."""
    eventually(lambda: job_row(engine, job_id)["state"] == "processing", message="the job was not claimed")
    row = job_row(engine, job_id)

    def is_old() -> bool:
        now = job_row(engine, job_id)
        return now["state"] != "processing" or bool(now["locked_until"] - row["claimed_at"] > 3 * SHORT_LEASE)

    eventually(is_old, message="the lease was not renewed")


def test_enqueue_follows_database_clock(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("local", lambda claim: None)
    queue.start()

    produced = wait_until_done(engine, insert(engine, "produce"))

    jobs = eventually(lambda: all_done(engine, "local", 8), message="they were not done")
    for job in jobs:
        assert 0 <= seconds_between(job["claimed_at"], job["available_at"]) < TOLERANCE
        assert abs(seconds_between(job["created_at"], produced["updated_at"])) < TOLERANCE
    delays = sorted(seconds_between(job["available_at"], job["created_at"]) for job in jobs)
    assert delays[:4] == [0] * 4
    assert all(1 <= delay < 1 + TOLERANCE for delay in delays[4:])  # from the statement, not from BEGIN


def all_done(engine: Engine, topic: str, count: int) -> list[Any]:
    """Return the rows of *topic* if *count* of them are done, otherwise an empty list."""
    with engine.connect() as connection:
        statement = text("SELECT * FROM job WHERE topic = :topic AND state = 'done'")
        rows = list(connection.execute(statement, {"topic": topic}).mappings())
    return rows if len(rows) == count else []


@pytest.mark.parametrize("topic", ["fail", "later"])
def test_retry_follows_database_clock(engine: Engine, topic: str) -> None:
    job_id = insert(engine, topic)

    failed = eventually(lambda: (row := job_row(engine, job_id))["attempts"] and row["state"] != "processing" and row)

    row = wait_until_done(engine, job_id)
    assert row["attempts"] == 2
    if failed["state"] == "failed":  # and not yet claimed again
        assert 0 < seconds_between(failed["available_at"], failed["updated_at"]) <= 0.4
    assert 0 <= seconds_between(row["claimed_at"], row["available_at"]) < TOLERANCE
    assert 0.2 <= seconds_between(row["claimed_at"], row["created_at"]) < TOLERANCE


def test_retention_follows_database_clock(engine: Engine) -> None:
    recent = insert(engine, "work", state="'done'", updated_at="now() - interval '59 minutes'")
    old = [
        insert(engine, "work", state="'done'", updated_at="now() - interval '61 minutes'"),
        insert(engine, "work", state="'dead'", updated_at="now() - interval '1 day'"),
    ]

    def remaining() -> set[UUID]:
        with engine.connect() as connection:
            return set(connection.execute(text("SELECT id FROM job")).scalars())

    eventually(lambda: not remaining().intersection(old), message="old rows are left")
    assert recent in remaining()


def test_ready_age_follows_database_clock(engine: Engine, worker: RunningWorker) -> None:
    def age() -> float:
        _, page = http_get(worker.url("/metrics"))
        prefix = 'brooq_ready_oldest_age_seconds{topic="old"} '
        return next((float(line.removeprefix(prefix)) for line in page.splitlines() if line.startswith(prefix)), 0.0)

    reported = eventually(age, message="the age was not reported")

    with engine.connect() as connection:
        actual = connection.execute(text("SELECT now() - available_at FROM job")).scalar_one()
    assert 60 <= reported <= actual.total_seconds() + 1
