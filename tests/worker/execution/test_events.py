"""Each claim and outcome of a job is logged."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.logs import logged_events
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.waiting import eventually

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
    assert not any(hasattr(item, "event") for item in received)  # structlog would take it for the message

    def events_of(topic: str) -> list[tuple[str, int, str | None]]:
        assert all(item.job_id == str(jobs[topic].id) for item in received if item.topic == topic)
        return [
            (item.brooq_event, item.attempt, getattr(item, "error", None)) for item in received if item.topic == topic
        ]

    assert events_of("ok") == [("JobClaimed", 1, None), ("JobDone", 1, None)]
    assert events_of("off") == [("JobClaimed", 1, None), ("JobCanceled", 1, "CancelJob")]
    assert events_of("bad") == [
        ("JobClaimed", 1, None),
        ("JobFailed", 1, "ValueError: no"),
        ("JobClaimed", 2, None),
        ("JobDead", 2, "ValueError: no"),
    ]
