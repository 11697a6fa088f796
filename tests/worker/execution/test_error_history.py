"""``job.errors`` lists the failed attempts."""

from __future__ import annotations

from datetime import datetime

from sqlalchemy import Engine, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import testing
from tests.support.attempts import raiser
from tests.support.catalogs import run_sql
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import eventually, job_row


def test_last_ten_failures_are_kept(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("t", max_attempts=20, backoff=[0])
    def flaky(claim: brooq.Claim) -> None:
        if claim.attempt <= 12:
            raise KeyError(claim.attempt)

    session.execute(text("INSERT INTO job (topic, errors) VALUES ('t', '7')"))
    testing.drain(session, queue)

    job = session.scalars(select(brooq.Job)).one()
    assert job.state == "done"
    assert job.errors
    assert [(entry["attempt"], entry["error"]) for entry in job.errors] == [(n, f"KeyError: {n}") for n in range(3, 13)]
    last = job.errors[-1]
    assert last.keys() == {"attempt", "at", "worker", "error", "traceback"}
    assert (last["worker"], datetime.fromisoformat(last["at"])) == (job.locked_by, job.created_at)
    assert last["traceback"].splitlines()[1].endswith("in flaky")


def test_tracebacks_are_bounded_and_redacted(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue, invalid = make_queue(engine), brooq.PayloadMismatch("card: invalid")
    invalid.__cause__ = ValueError("hunter2")
    queue.register("long", raiser(ValueError("\0\ud800" + "x" * 9_000)))
    queue.register("invalid", raiser(invalid))
    queue.register("cancel", raiser(brooq.CancelJob()))

    @queue.handler("sql", transactional=True)
    def write(claim: brooq.Claim, session: Session) -> None:
        try:
            session.execute(text("INSERT INTO job (topic, priority) VALUES (:card, 9)"), claim.payload)
        except Exception as error:
            raise brooq.FailJob(f"failed: {error}") from error

    session.add_all(brooq.Job(topic, {"card": "hunter2"}) for topic in queue.topics)
    testing.drain(session, queue)

    traces = {job.topic: job.errors[0]["traceback"] for job in session.scalars(select(brooq.Job)) if job.errors}
    assert traces.keys() == {"long", "invalid", "sql"}
    assert (len(traces["long"]), "in handle" in traces["long"]) == (4_000, True)
    assert "job_priority" in traces["sql"]
    assert "hunter2" not in str(traces)


def test_rejected_traceback_is_left_out(engine: Engine, make_queue: MakeQueue) -> None:
    run_sql(engine, "ALTER TABLE job ADD CHECK (strpos(errors::text, 'Traceback') = 0)")
    queue = make_queue(engine, max_attempts=1)
    queue.register("t", raiser(KeyError("sku")))
    (job_id,) = add_jobs(engine, brooq.Job("t"))

    with queue:
        eventually(all_settled(engine))

    row = job_row(engine, job_id)
    assert (row["state"], row["requeues"], row["last_error"]) == ("dead", 0, "KeyError: 'sku'")
