"""Messages with real workers and concurrent transactions."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Claim, Job
from sqlalchemy_brooq.db.sql.dependencies import probe
from sqlalchemy_brooq.worker.execution.steprecords import SAVE_WAIT
from tests.support.catalogs import run_sql
from tests.support.graphs import resolve
from tests.support.messages import send
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_rows
from tests.support.waiting import eventually, job_row


def receiver(make_queue: MakeQueue, engine: Engine, **settings: Any) -> brooq.Queue:
    """Return a queue whose topic ``t`` waits for the message ``m``, with the payload as the timeout."""
    queue = make_queue(engine, **settings)
    queue.register("t", lambda claim: claim.receive("m", timeout=claim.payload), keep_result=True)
    return queue


def has_work(engine: Engine) -> bool:
    with engine.connect() as connection:
        return bool(connection.execute(probe()).one().has_messages)


@pytest.mark.extended
@pytest.mark.parametrize("wakeup", ["listen", "poll"])
def test_message_wakes_a_worker_that_rarely_polls(engine: Engine, make_queue: MakeQueue, wakeup: str) -> None:
    (job_id,) = add_jobs(engine, Job("t", "1h"))
    with receiver(make_queue, engine, wakeup=wakeup, poll_interval="1h") as queue:
        eventually(lambda: job_row(engine, job_id)["receiving"])
        run_sql(engine, f"INSERT INTO brooq_message (job_id, name, value) VALUES ('{job_id}', 'm', '7')")
        assert queue.result(job_id) == 7


def test_message_between_the_look_and_the_suspension(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    was_due = []

    @queue.handler("t", keep_result=True)
    def handle(claim: Claim) -> Any:
        try:
            return claim.receive("m", timeout="1h")
        except brooq.Suspended:
            send(engine, claim.id, 7)
            resolve(engine)
            was_due.append(has_work(engine))
            raise

    with queue:
        assert queue.result(queue.enqueue(Job("t")).id) == 7
    assert was_due == [False]


@pytest.mark.extended
def test_message_between_the_first_look_and_the_wait(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, Job("t", "1h"))

    @event.listens_for(engine, "before_execute", named=True)
    def send_and_resolve(clauseelement: Any, **_: Any) -> None:
        if clauseelement is SAVE_WAIT:
            send(engine, job_id, 7)
            resolve(engine)

    with receiver(make_queue, engine) as queue:
        assert queue.result(job_id) == 7


@pytest.mark.parametrize("commits", [True, pytest.param(False, marks=pytest.mark.extended)])
def test_open_sender_postpones_only_the_timeout(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, commits: bool
) -> None:
    (job_id,) = add_jobs(engine, Job("t", "0"))
    queue = receiver(make_queue, engine)
    queue.register("other", lambda claim: claim.step("a", int))
    with Session(engine) as sender:
        assert brooq.send(sender, job_id, "m", 7)
        run_sql(engine, "SELECT FROM job FOR UPDATE NOWAIT")
        queue.start()
        eventually(lambda: job_row(engine, job_id)["receiving"])
        queue.result(queue.enqueue(Job("other")).id)
        assert not [record for record in caplog.records if record.levelname == "ERROR"]
        if commits:
            sender.commit()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert (row["state"], row["result"], row["attempts"]) == (("done", 7, 1) if commits else ("dead", None, 1))


def test_repeatable_read_sender(engine: Engine, make_queue: MakeQueue) -> None:
    waiting, answered = add_jobs(engine, Job("t", "1h"), Job("unserved"))
    send(engine, answered)
    queue = receiver(make_queue, engine)
    with engine.connect().execution_options(isolation_level="REPEATABLE READ") as sender:
        sender.execute(text("SELECT FROM job"))
        queue.start()
        eventually(lambda: job_row(engine, waiting)["receiving"] and not has_work(engine))
        assert [brooq.send(sender, job_id, "m", 7) for job_id in (waiting, answered)] == [True, False]
        sender.commit()
    assert queue.result(waiting) == 7


@pytest.mark.extended
def test_retention_deletes_messages_beside_an_open_sender(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, Job("t", "1h"))
    queue = receiver(make_queue, engine, retention_ttl="1ms", retention_period="50ms")
    with queue, Session(engine) as sender:
        eventually(lambda: job_row(engine, job_id)["receiving"])
        assert brooq.send(sender, job_id, "unread")
        send(engine, job_id)
        eventually(lambda: count_rows(engine, "job") == 0)
        assert count_rows(engine, "brooq_message") == count_rows(engine, "brooq_wait") == 0
        sender.commit()
        eventually(lambda: count_rows(engine, "brooq_message") == 0)
