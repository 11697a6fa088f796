"""A job is neither retried nor killed for something that a retry cannot change."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine, event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.testing import run_job
from tests.support.attempts import SINGLE_ATTEMPT
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.sync_async import MakeHarness, only_sync
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    return make_queue(engine)


@pytest.mark.extended
def test_misuse_is_not_retried(session: Session, queue: brooq.Queue) -> None:
    @queue.task
    def greet(name: str) -> None: ...

    async def in_group(claim: Claim) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(claim.astep("a", object))

    def wrapped(claim: Claim) -> None:
        try:
            claim.step("a", object)
        except brooq.PayloadError as error:
            raise RuntimeError("no") from error

    untyped: Any = greet
    cases: list[Callable[[Any], Any]] = [
        in_group,
        wrapped,
        lambda claim: [claim.step("a", int) for _ in range(2)],
        lambda claim: claim.step("", int),
        lambda claim: claim.step("a", asyncio.sleep, 0),
        lambda claim: claim.sleep("a", "soon"),
        lambda claim: claim.progress("half"),
        lambda claim: claim.chain("next"),
        lambda claim: claim.chain(Job("Not a topic")),
        lambda claim: claim.chain(untyped.job(nam="Ada")),
        lambda claim: claim.chain(untyped.job(object())),
        lambda claim: claim.on_success(None),
        lambda claim: claim.on_success(asyncio.sleep),
        lambda claim: claim.on_success(Session.commit),
        lambda claim: asyncio.sleep(0),
    ]
    for number, handler in enumerate(cases):
        queue.register(f"t{number}", handler)

    records = [run_job(session, queue, Job(f"t{number}")) for number in range(len(cases))]

    assert [record for record in records if record.outcome != "dead"] == []
    assert all("step 'a'" in str(record.error) for record in records[:2])


@pytest.mark.extended
def test_misuse_that_may_not_recur_is_retried(session: Session, queue: brooq.Queue) -> None:
    @queue.task(transactional=True)
    def rolls_back(session: Session) -> None:
        try:
            session.execute(text("SELECT 1 / 0"))
        except Exception:
            session.rollback()
            raise

    @queue.task(transactional=True)
    def replays_too_early(session: Session) -> None:
        brooq.replay(session, brooq.current_claim().id)

    @queue.task
    def asks_for_a_retry() -> None:
        try:
            Job("Not a topic")
        except brooq.InvalidJob as error:
            raise brooq.RetryLater("1ms") from error

    jobs = [rolls_back.job(), replays_too_early.job(), asks_for_a_retry.job()]

    assert [run_job(session, queue, job).outcome for job in jobs] == ["failed"] * 3


@pytest.mark.extended
def test_step_that_is_called_again_after_an_error_is_retried(session: Session, queue: brooq.Queue) -> None:
    def fetch() -> None:
        raise ConnectionError

    @queue.task
    def download() -> None:
        for _ in range(2):
            with suppress(ConnectionError):
                brooq.current_claim().step("fetch", fetch)

    assert run_job(session, queue, download.job()).outcome == "failed"


@pytest.mark.extended
def test_write_after_a_failed_flush_is_retried(engine: Engine, queue: brooq.Queue) -> None:
    class Base(DeclarativeBase): ...

    class Tag(Base):
        __tablename__ = "tag"
        name: Mapped[str] = mapped_column(primary_key=True)

    Base.metadata.create_all(engine)

    @queue.task(transactional=True)
    def get_or_create(session: Session) -> None:
        if session.get(Tag, "new") is None:
            with Session(engine) as other, other.begin():
                other.add(Tag(name="new"))
            session.add(Tag(name="new"))
            with contextlib.suppress(IntegrityError):
                session.flush()
        session.execute(text("DELETE FROM tag"))

    (job_id,) = add_jobs(engine, get_or_create.job())
    with queue:
        eventually(all_settled(engine))

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"]) == ("done", 2)


@pytest.mark.extended
def test_step_is_retried_if_a_connect_listener_fails(engine: Engine, make_queue: MakeQueue) -> None:
    application = create_engine(engine.url.set(drivername="postgresql+psycopg2"), poolclass=NullPool)
    queue, is_down = make_queue(application), threading.Event()

    @event.listens_for(application, "do_connect")
    def fetch_token(*_: object) -> None:
        if is_down.is_set():
            raise RuntimeError("the token service is unavailable")

    @queue.task
    def pay() -> None:
        claim = brooq.current_claim()
        if claim.attempt == 1:
            is_down.set()
            others = "pg_stat_activity WHERE datname = current_database() AND application_name <> 'test'"
            with observer.begin() as connection:
                connection.execute(text(f"SELECT pg_terminate_backend(pid, 10000) FROM {others}"))
        try:
            claim.step("charge", int)
        finally:
            is_down.clear()

    observer = create_engine(engine.url, poolclass=NullPool, connect_args={"application_name": "test"})
    (job_id,) = add_jobs(observer, pay.job())
    engine.dispose()
    with queue:
        eventually(all_settled(observer))

    assert job_row(observer, job_id)["state"] == "done"


@dataclass
class Order:
    number: int


@pytest.mark.parametrize(("backoff_max", "delay"), [("20s", 20), pytest.param("1h", 60, marks=pytest.mark.extended)])
def test_young_job_waits_for_a_newer_worker(
    engine: Engine, make_queue: MakeQueue, backoff_max: str, delay: int
) -> None:
    queue = make_queue(engine, max_attempts=1, backoff_max=backoff_max)

    @queue.task
    def greet(name: str) -> None:
        raise brooq.PayloadMismatch("name: unknown customer")

    @queue.task(on_invalid="dead")
    def strict() -> None: ...

    @queue.task
    def typed(order: Order) -> None: ...

    newer = {"name": "Ada", "language": "en"}
    young = add_jobs(engine, Job("greet", newer), Job("typed", {"order": {"number": "A1"}}))
    old, *_ = add_jobs(engine, Job("greet", newer), Job("strict", newer), greet.job("Ada"))
    with engine.begin() as connection:
        connection.execute(text("UPDATE job SET created_at = now() - interval '15 min' WHERE id = :id"), {"id": old})
    with queue:
        eventually(lambda: count_by_state(engine).keys() <= {"failed", "dead"})

    assert count_by_state(engine) == {"failed": 2, "dead": 3}
    for row in (job_row(engine, job_id) for job_id in young):
        assert (row["state"], row["attempts"]) == ("failed", 0)
        assert row["available_at"] - row["updated_at"] == timedelta(seconds=delay)
        assert row["last_error"].startswith("PayloadMismatch: ")


@pytest.mark.extended
@only_sync
def test_retry_on_spares_timeouts_and_the_workers_writes(make_harness: MakeHarness) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)
    with harness.engine.begin() as connection:
        connection.execute(text("ALTER TABLE job ADD CHECK (topic <> 'rejected')"))
        connection.execute(text("CREATE TABLE child (n int REFERENCES note INITIALLY DEFERRED)"))
    orphan = text("INSERT INTO child VALUES (7)")
    harness.ordinary("timeout", lambda claim: claim.wait(WAIT_TIMEOUT), retry_on=(), attempt_timeout="20ms")
    harness.ordinary("chain", lambda claim: claim.chain(brooq.Job("rejected")), retry_on=())
    harness.transactional("flush", lambda claim, _: claim.chain(brooq.Job("rejected")), retry_on=())
    harness.transactional("commit", lambda _, session: session.execute(orphan), retry_on=())
    harness.transactional("own", lambda _, session: session.execute(text("SELECT 1 / 0")), retry_on=())
    ids = harness.add(*map(brooq.Job, ["timeout", "chain", "flush", "commit", "own"]))

    harness.start()

    rows = [harness.wait_for_state(job_id, "failed", "dead") for job_id in ids]
    assert [row["state"] for row in rows] == ["failed"] * 4 + ["dead"]
    for row in rows:
        (entry,) = row["errors"]
        assert entry["error"] == row["last_error"]
        assert "Traceback" in entry["traceback"]


@pytest.mark.extended
@pytest.mark.parametrize("result", [object(), "a\0b"], ids=["object", "nul"])
def test_step_with_unstorable_result_runs_once(engine: Engine, queue: brooq.Queue, result: object) -> None:
    charges: list[object] = []

    def charge() -> object:
        charges.append(result)
        return result

    @queue.task
    def pay() -> None:
        brooq.current_claim().step("charge", charge)

    (job_id,) = add_jobs(engine, pay.job())
    with queue:
        eventually(all_settled(engine))

    row = job_row(engine, job_id)
    assert (row["state"], len(charges)) == ("dead", 1)
    assert row["last_error"].startswith("PayloadError: step 'charge' has run, but cannot be stored: ")
