"""Time that passes in a test: for its own jobs and leases, and for nobody else's rows."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, select, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import (
    advance,
    drain,
)
from tests.support.queues import MakeQueue
from tests.support.testing_app import outcomes

pytestmark = pytest.mark.usefixtures("orders_table")


def test_time_that_passes_makes_jobs_due(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    with Session(engine) as session:
        job = Job("t", delay="1h")
        session.add(job)
        advance(session, timedelta(minutes=59))
        assert drain(session, queue) == []
        advance(session, "1m")
        assert outcomes(drain(session, queue)) == [("t", "done")]
        assert job.updated_at - job.created_at == timedelta(hours=1)


def test_time_that_passes_ends_leases_and_the_next_drain_finds_them(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, lease="10s")

    @queue.handler("slow")
    def slow(claim: brooq.Claim) -> None:
        with Session(engine) as session:
            advance(session, "10s" if claim.attempt == 1 else "9s")
            session.commit()

    with Session(engine) as session:
        job = Job("slow")
        session.add(job)
        # Time alone ends no claim: somebody must find that the lease is over, and here nobody else looks.
        assert outcomes(drain(session, queue)) == [("slow", "done")]
        session.execute(text("UPDATE job SET state = 'processing'"))
        advance(session, "10s")
        assert outcomes(drain(session, queue)) == [("slow", "done")]
        assert (job.attempts, job.requeues) == (2, 1)


@pytest.mark.parametrize(
    ("by", "said"), [(timedelta(-1), "negative"), ("soon", "is not a duration"), (5, "has no unit")]
)
def test_time_passes_forward_only_and_has_a_unit(session: Session, by: Any, said: str) -> None:
    with pytest.raises(ValueError, match=said):
        advance(session, by)


def test_time_passes_for_nobody_elses_rows(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    with Session(engine) as session, session.begin():
        session.add(Job("t", "theirs", delay="1h"))

    with Session(engine) as theirs, Session(engine) as ours:
        theirs.execute(select(Job).with_for_update())
        ours.add(Job("t", "ours", delay="1h"))
        advance(ours, "1h")
        assert len(drain(ours, queue)) == 1
        theirs.rollback()
        advance(ours, "1h")
        assert len(drain(ours, queue)) == 1
