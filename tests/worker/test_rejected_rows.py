"""A job whose update the database rejects does not block other jobs."""

from __future__ import annotations

import threading

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.services import dispatcher
from sqlalchemy_brooq.worker.store import MAX_CHUNK_SIZE
from tests.support.handlers import outlive_lease
from tests.support.lost_responses import lose_next_response
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

CONSTRAINT = "ALTER TABLE job ADD CONSTRAINT valid_payload CHECK (payload <> '\"bad\"') NOT VALID"
TRIGGER = """
    CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'it is bad'; END $$;
    CREATE TRIGGER reject BEFORE UPDATE ON job FOR EACH ROW WHEN (old.payload = '"bad"') EXECUTE FUNCTION reject()
"""


@pytest.mark.parametrize(
    "rule", [CONSTRAINT, pytest.param(TRIGGER, marks=pytest.mark.extended)], ids=["constraint", "trigger"]
)
def test_rejected_claim_does_not_block_other_jobs(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, rule: str
) -> None:
    bad, *_ = add_jobs(engine, brooq.Job("t", "bad"), *(brooq.Job("t", n) for n in range(30)))
    with engine.begin() as connection:
        connection.execute(text(rule))
    queue = make_queue(engine, workers=3)
    queue.register("t", lambda claim: None)

    queue.start()

    eventually(lambda: count_by_state(engine) == {"done": 30, "pending": 1})
    add_jobs(engine, brooq.Job("t"))
    eventually(lambda: count_by_state(engine) == {"done": 31, "pending": 1})
    rejected = [vars(record) for record in caplog.records if "could not claim" in record.getMessage()]
    assert len(rejected) == 1
    assert (rejected[0]["brooq_event"], rejected[0]["job_id"]) == ("JobRejected", str(bad))


@pytest.mark.extended
def test_full_batch_of_rejected_claims_does_not_block_other_jobs(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t", "bad") for _ in range(MAX_CHUNK_SIZE + 1)), brooq.Job("t"))
    with engine.begin() as connection:
        connection.execute(text(CONSTRAINT))
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    queue.start()

    eventually(lambda: count_by_state(engine) == {"done": 1, "pending": MAX_CHUNK_SIZE + 1})


@pytest.mark.extended
def test_rejected_requeue_does_not_block_other_jobs(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, brooq.Job("t", "bad"), *(brooq.Job("t") for _ in range(3)))
    with engine.begin() as connection:
        connection.execute(
            text(
                "UPDATE job SET state = 'processing', locked_by = 'gone', claimed_at = now(),"
                " locked_until = now() - interval '1 s'"
            )
        )
        connection.execute(text(CONSTRAINT))
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    queue.start()

    eventually(lambda: count_by_state(engine) == {"done": 3, "processing": 1})


@pytest.mark.extended
def test_rejected_job_runs_after_constraint_is_dropped(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.store.QUARANTINE_TIME", 2.0)
    add_jobs(engine, brooq.Job("t", "bad"), brooq.Job("t"))
    with engine.begin() as connection:
        connection.execute(text(CONSTRAINT))
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    queue.start()
    eventually(lambda: count_by_state(engine) == {"done": 1, "pending": 1})

    with engine.begin() as connection:
        connection.execute(text("ALTER TABLE job DROP CONSTRAINT valid_payload"))

    eventually(all_settled(engine))


@pytest.mark.extended
def test_rejected_renewal_does_not_affect_other_leases(engine: Engine, make_queue: MakeQueue) -> None:
    bad, good = add_jobs(engine, brooq.Job("t", "bad"), brooq.Job("t"))
    queue, lost = make_queue(engine, lease=SHORT_LEASE), threading.Event()

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        if claim.id == good:
            lost.wait(WAIT_TIMEOUT)
            outlive_lease(claim, claim.wait)
            return
        try:
            claim.wait(30)
        finally:
            lost.set()

    queue.start()
    eventually(lambda: count_by_state(engine) == {"processing": 2})
    with engine.begin() as connection:
        connection.execute(text(TRIGGER))

    eventually(lambda: count_by_state(engine) == {"done": 1, "processing": 1})
    assert job_row(engine, good)["attempts"] == 1
    assert job_row(engine, bad)["state"] == "processing"


@pytest.mark.extended
def test_rejected_orphan_release_does_not_block_other_jobs(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, lease="10m")
    queue.register("t", lambda claim: None)

    def add_constraint() -> None:
        with engine.begin() as connection:
            connection.execute(text("ALTER TABLE job ADD CHECK (state <> 'pending' OR attempts > 0) NOT VALID"))
            connection.execute(text("ALTER TABLE job ALTER attempts SET DEFAULT 1"))

    lose_next_response(queue, before_error=add_constraint)
    queue.start()
    eventually(lambda: count_by_state(engine) == {"processing": 1})
    add_jobs(engine, brooq.Job("t"))

    eventually(lambda: count_by_state(engine) == {"done": 1, "processing": 1})


@pytest.mark.extended
def test_permanently_rejected_outcome_is_abandoned(
    engine: Engine, make_queue: MakeQueue, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "MAX_REJECTIONS", 2)
    (rejected, accepted) = add_jobs(engine, brooq.Job("rejected"), brooq.Job("accepted"))
    with engine.begin() as connection:
        connection.execute(
            text("ALTER TABLE job ADD CHECK (topic <> 'rejected' OR state IN ('pending', 'processing'))")
        )
    queue = make_queue(engine, workers=1)
    for topic in ("rejected", "accepted"):
        queue.register(topic, lambda claim: None)
    queue.start()

    eventually(lambda: job_row(engine, accepted)["state"] == "done")
    eventually(lambda: (h := queue.health()) is not None and h.leases == 0)
    eventually(lambda: "giving up and letting the lease expire" in caplog.text)
    queue.stop()  # runs the orphan search that the rejected statement has scheduled

    assert job_row(engine, rejected)["state"] == "processing"
