"""Durations do not depend on the time zone of the session."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import advance, drain, run_job
from tests.support.catalogs import run_sql
from tests.support.queues import MakeQueue, add_jobs

pytestmark = pytest.mark.extended


DAYS: Final = (120, 240, 360)
"""Forwards and backwards, one of these leads to another UTC offset than today's."""


@pytest.fixture(autouse=True)
def local_time(engine: Engine) -> None:
    run_sql(engine, f"ALTER DATABASE {engine.url.database} SET timezone = 'Europe/Berlin'")
    engine.dispose()


def test_sleep_and_advance(engine: Engine, session: Session, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: claim.sleep("nap", "400d"))
    run_job(session, queue, job := Job("t"))

    for days in DAYS:
        advance(session, "120d")
        assert session.scalar(text("SELECT extract(epoch FROM now() - created_at) / 86400 FROM brooq_step")) == days
        assert run_job(session, queue, job).delay == timedelta(days=400 - days)
    advance(session, "40d")
    assert [record.outcome for record in drain(session, queue)] == ["done"]


def test_delay_that_the_orm_writes(engine: Engine, session: Session) -> None:
    (job_id,) = add_jobs(engine, Job("t"))
    for days in DAYS:
        session.get_one(Job, job_id).available_at = Job("t", delay=f"{days}d").available_at
        session.flush()
        hours = session.scalar(text("SELECT round(extract(epoch FROM available_at - now()) / 3600) FROM job"))
        assert hours == 24 * days
