"""Messages in ``show``, the API and the job page."""

from __future__ import annotations

from contextlib import suppress
from uuid import UUID

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import drain
from tests.support.commands import invoke
from tests.support.queues import MakeQueue, add_jobs
from tests.support.web import ApiClient

pytestmark = pytest.mark.extended


@pytest.fixture
def queue(engine: Engine, make_queue: MakeQueue) -> brooq.Queue:
    queue = make_queue(engine)

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        claim.receive("card", timeout="1h")
        with suppress(TimeoutError):
            claim.receive("review", timeout=0)
        claim.receive("approval", timeout="3d")

    return queue


@pytest.fixture
def job_id(engine: Engine, queue: brooq.Queue) -> UUID:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    with Session(engine) as session:
        brooq.send(session, job_id, "card", {"pin": "s3cret", "brand": "visa"})
        session.commit()
        drain(session, queue)
        session.commit()
    return job_id


def test_messages_are_listed_and_masked(engine: Engine, job_id: UUID) -> None:
    api = ApiClient(engine, masks=["card.pin"])
    job = api.get(f"jobs/{job_id}")

    assert [(each["name"], each["state"], each["value"]) for each in job["messages"]] == [
        ("card", "sent", {"pin": "•••", "brand": "visa"}),
        ("review", "timed_out", None),
        ("approval", "waiting", None),
    ]
    until = f"until {job['messages'][-1]['deadline'][:19]}Z"
    assert (job["reason"]["code"], job["reason"]["text"]) == ("message", f"waiting for the message 'approval' {until}")
    page, shown = api.get_page(f"/jobs/{job_id}"), invoke("show", str(job_id), url=engine.url).out
    assert all(part in output for part in (until, "visa", "timed out") for output in (page, shown))
    assert not any(part in page for part in ("s3cret", "Run now"))
    assert "visa" not in invoke("show", str(job_id), "--no-payload", url=engine.url).out


def test_operator_actions_on_a_waiting_job(engine: Engine, queue: brooq.Queue, job_id: UUID) -> None:
    api = ApiClient(engine)
    assert "waits for a message" in api.post(f"jobs/{job_id}/run", code=409)["detail"]
    with Session(engine) as session, session.begin():
        assert not drain(session, queue)
    with engine.begin() as connection:
        assert brooq.send(connection, job_id, "approval")
    assert "has arrived" in api.get(f"jobs/{job_id}")["reason"]["text"]


def test_wait_of_a_canceled_job(engine: Engine, queue: brooq.Queue, job_id: UUID) -> None:
    queue.cancel(job_id)
    job = ApiClient(engine).get(f"jobs/{job_id}")
    assert (job["reason"], job["messages"][-1]["state"]) == (None, "not_sent")
