"""Jobs that the database refuses to change: they stop no other."""

from __future__ import annotations

import threading

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.planner import MAX_BATCH_SIZE
from tests.support.handlers import outlive_lease
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

CONSTRAINT = "ALTER TABLE job ADD CONSTRAINT is_fine CHECK (payload <> '\"bad\"') NOT VALID"
TRIGGER = """
    CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'it is bad'; END $$;
    CREATE TRIGGER refuse BEFORE UPDATE ON job FOR EACH ROW WHEN (old.payload = '"bad"') EXECUTE FUNCTION refuse()
"""


@pytest.mark.slow
@pytest.mark.parametrize("rule", [CONSTRAINT, TRIGGER], ids=["constraint", "trigger"])
def test_a_job_that_can_not_be_claimed_stops_no_other(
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
    refused = [vars(record) for record in caplog.records if "could not claim" in record.getMessage()]
    assert 1 <= len(refused) <= 2  # once for each pump
    assert (refused[0]["event"], refused[0]["job_id"]) == ("JobRefused", str(bad))


@pytest.mark.slow
def test_many_that_can_not_be_claimed_stop_no_other_either(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t", "bad") for _ in range(MAX_BATCH_SIZE + 1)), brooq.Job("t"))
    with engine.begin() as connection:
        connection.execute(text(CONSTRAINT))
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    queue.start()

    eventually(lambda: count_by_state(engine) == {"done": 1, "pending": MAX_BATCH_SIZE + 1})


def test_an_expired_lease_that_can_not_be_taken_back_stops_no_other(engine: Engine, make_queue: MakeQueue) -> None:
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


@pytest.mark.slow
def test_what_was_refused_is_tried_again_after_it_was_mended(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, brooq.Job("t", "bad"), brooq.Job("t"))
    with engine.begin() as connection:
        connection.execute(text(CONSTRAINT))
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)
    queue.start()
    eventually(lambda: count_by_state(engine) == {"done": 1, "pending": 1})

    with engine.begin() as connection:
        connection.execute(text("ALTER TABLE job DROP CONSTRAINT is_fine"))

    eventually(all_settled(engine))


@pytest.mark.slow
@pytest.mark.parametrize("rule", [CONSTRAINT, TRIGGER], ids=["constraint", "trigger"])
def test_a_lease_that_can_not_be_renewed_loses_no_other(engine: Engine, make_queue: MakeQueue, rule: str) -> None:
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
        connection.execute(text(rule))

    eventually(lambda: count_by_state(engine) == {"done": 1, "processing": 1})
    assert job_row(engine, good)["attempts"] == 1
    assert job_row(engine, bad)["state"] == "processing"
