"""`Claim.receive` and `brooq.send`, without a worker."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session, scoped_session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import advance, drain, run_job
from sqlalchemy_brooq.worker.services import messages
from tests.support.catalogs import run_sql
from tests.support.faults import crash_before_settle
from tests.support.graphs import resolve, statuses
from tests.support.messages import HOUR, add, outcomes, send
from tests.support.queues import count_rows
from tests.support.rows import insert_jobs

SUSPENDED = {"available_at": "now() + interval '1 day'", "receiving": """'["m"]'::jsonb"""}


@pytest.mark.parametrize("value", [{"a": [1e23, "ü"]}, pytest.param(None, marks=pytest.mark.extended)])
def test_first_message_is_delivered(session: Session, queue: brooq.Queue, value: Any) -> None:
    early, late = add(session, "receiver"), add(session, "receiver")
    assert [brooq.send(session, early.id, "m", each) for each in (value, "second")] == [True, False]
    assert outcomes(session, queue) == ["done", "requeued"]
    assert (late.state, late.attempts, late.last_error, late.receiving) == ("pending", 0, None, ["m"])

    assert brooq.send(scoped_session(lambda: session), str(late.id), "other")  # type: ignore[arg-type]
    assert outcomes(session, queue) == []
    assert brooq.send(session.connection(), late.id, "m", value)
    assert outcomes(session, queue) == ["done"]
    assert (early.result, late.result, late.attempts, late.receiving) == ([value], [value], 1, None)
    assert not brooq.send(session, late.id, "after the end")


def test_invalid_send_leaves_the_transaction_usable(session: Session) -> None:
    job = add(session, "receiver")
    with pytest.raises(brooq.JobNotFound):
        brooq.send(session, uuid4(), "m")
    with pytest.raises(brooq.InvalidJob, match="job id"):
        brooq.send(session, "7", "m")
    names: list[Any] = ["", "x" * 256, "a\0", "\ud800", 7]
    for name in names:
        with pytest.raises(brooq.InvalidJob, match="message name"):
            brooq.send(session, job.id, name)
    for value in (object(), float("nan"), "\0"):
        with pytest.raises(brooq.PayloadError, match="the message"):
            brooq.send(session, job.id, "m", value)
    assert brooq.send(session, job.id, "m", {"id": job.id})


def test_timeout_counts_from_the_first_call(session: Session, queue: brooq.Queue) -> None:
    timeouts = iter([10 * HOUR, "1d", -HOUR, -HOUR])
    queue.register("t", lambda claim: claim.receive("m", timeout=next(timeouts)))
    job = Job("t")
    with crash_before_settle():
        run_job(session, queue, job)
    advance(session, "4h")

    assert [record.delay for record in drain(session, queue)] == [6 * HOUR]
    assert run_job(session, queue, job).delay == 6 * HOUR
    advance(session, "6h")
    assert outcomes(session, queue) == ["dead"]
    assert job.last_error == "TimeoutError: the message 'm' did not arrive in time"


def test_locked_and_rejected_jobs_hold_up_no_others(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(messages, "CHUNK_SIZE", 2)
    ids = sorted(insert_jobs(engine, "pending", count=6, **SUSPENDED))
    *locked, rejected, deleted, free = ids
    assert all(send(engine, job_id) for job_id in ids)
    run_sql(engine, f"DELETE FROM job WHERE id = '{deleted}'")
    run_sql(engine, f"ALTER TABLE job ADD CHECK (id <> '{rejected}' OR receiving IS NOT NULL)")

    with engine.begin() as connection:
        connection.execute(text("SELECT FROM job WHERE id = ANY(:ids) FOR UPDATE"), {"ids": locked})
        resolve(engine)
        assert statuses(engine, *locked, rejected, free) == ["blocked"] * 4 + ["ready"]
    resolve(engine)

    assert statuses(engine, *locked) == ["ready"] * 3
    assert count_rows(engine, "brooq_message WHERE NOT resolved") == 1
    assert f"could not resolve job {rejected}" in caplog.text
