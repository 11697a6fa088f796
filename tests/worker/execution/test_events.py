"""Every change of a job's state is logged."""

from __future__ import annotations

import threading

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from tests.support.logs import logged_events
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended


def test_events_are_logged_in_order(
    engine: Engine, make_queue: MakeQueue, engine_kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "sqlalchemy_brooq.worker")
    queue = make_queue(engine, max_attempts=2)

    @queue.handler("ok")
    def succeed(claim: brooq.Claim) -> None: ...

    @queue.handler("bad")
    async def fail(claim: brooq.Claim) -> None:
        raise ValueError("no")

    @queue.handler("off")
    def cancel(claim: brooq.Claim) -> None:
        raise brooq.CancelJob

    jobs = {topic: brooq.Job(topic, {"card": "4111"}) for topic in ("ok", "bad", "off")}
    add_jobs(engine, *jobs.values())
    with queue:
        eventually(all_settled(engine))
    received = logged_events(caplog, "Job")

    def events_of(topic: str) -> list[tuple[str, int, str | None]]:
        assert all(item.job_id == str(jobs[topic].id) for item in received if item.topic == topic)
        return [(item.event, item.attempt, getattr(item, "error", None)) for item in received if item.topic == topic]

    assert events_of("ok") == [("JobClaimed", 1, None), ("JobDone", 1, None)]
    assert events_of("off") == [("JobClaimed", 1, None), ("JobCanceled", 1, "CancelJob")]
    assert events_of("bad") == [
        ("JobClaimed", 1, None),
        ("JobFailed", 1, "ValueError: no"),
        ("JobClaimed", 2, None),
        ("JobDead", 2, "ValueError: no"),
    ]


def test_shutdown_and_reaper_emit_requeued(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "sqlalchemy_brooq.worker")
    job, expired = brooq.Job("t"), brooq.Job("elsewhere")
    add_jobs(engine, job, expired)
    with engine.begin() as connection:
        connection.execute(
            text(
                "UPDATE job SET state = 'processing', locked_by = 'gone', claimed_at = now(), attempts = 3,"
                " locked_until = now() - interval '1s' WHERE topic = 'elsewhere'"
            )
        )
    queue = make_queue(engine, shutdown_grace="0", workers=1)
    started = threading.Event()

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        started.set()
        claim.wait(60)

    queue.start()
    assert started.wait(WAIT_TIMEOUT)
    eventually(lambda: job_row(engine, expired.id)["state"] == "pending")
    queue.stop()

    requeued = {(item.topic, item.job_id, item.attempt) for item in logged_events(caplog, "JobRequeued")}
    assert requeued == {("t", str(job.id), 1), ("elsewhere", str(expired.id), 3)}
    assert "reaper: requeued 1 with an expired lease: elsewhere 1; held by gone" in caplog.messages


def test_max_requeues_emits_dead(engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture) -> None:
    job = brooq.Job("t")
    add_jobs(engine, job)
    with engine.begin() as connection:
        connection.execute(
            text(
                "UPDATE job SET state = 'processing', locked_by = 'gone', claimed_at = now(), attempts = 2,"
                " requeues = 1, locked_until = now() - interval '1s'"
            )
        )
    queue = make_queue(engine, max_requeues=1)
    queue.register("t", lambda claim: None)
    with queue:
        eventually(lambda: job_row(engine, job.id)["state"] == "dead")
    received = logged_events(caplog, "Job")

    assert [(item.event, item.job_id, item.attempt) for item in received] == [("JobDead", str(job.id), 2)]
