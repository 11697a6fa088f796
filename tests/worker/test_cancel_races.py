"""Cancellation racing with an outcome: the result of `brooq.cancel` always matches the final state."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue
from typing import NamedTuple
from uuid import UUID

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.states import TERMINAL
from tests.support.sync_async import MakeHarness, QueueHarness, write_effect
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


SLOTS = 4
JOBS = 60
CANCEL_SQL = (
    "UPDATE job SET state = 'canceled', updated_at = now()"
    " WHERE id = :id AND state IN ('pending', 'failed', 'processing')"
)


class Transition(NamedTuple):
    """A change of a job's row."""

    id: UUID
    old: str
    new: str
    due: bool
    """Whether ``available_at`` changed."""


RECORDING_TRIGGER = """
    CREATE TABLE transitions (n serial, id uuid, old text, new text, due boolean);
    CREATE FUNCTION record_transition() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO transitions (id, old, new, due)
            VALUES (OLD.id, OLD.state, NEW.state, OLD.available_at <> NEW.available_at);
        RETURN NULL;
    END $$;
    CREATE TRIGGER record_transition AFTER UPDATE ON job FOR EACH ROW EXECUTE FUNCTION record_transition();
"""


def record_transitions(engine: Engine) -> Callable[[], list[Transition]]:
    """Record every update of a job with a trigger. Return a function that reads the records."""
    with engine.begin() as connection:
        connection.execute(text(RECORDING_TRIGGER))

    def transitions() -> list[Transition]:
        with engine.connect() as connection:
            rows = connection.execute(text("SELECT id, old, new, due FROM transitions ORDER BY n"))
            return [Transition(*row) for row in rows]

    return transitions


def cancel(engine: Engine, job_id: UUID) -> bool:
    with Session(engine) as session, session.begin():
        return brooq.cancel(session, job_id)


def cancel_with_sql(engine: Engine, job_id: UUID) -> bool:
    with engine.begin() as connection:
        return connection.execute(text(CANCEL_SQL), {"id": job_id}).rowcount == 1


class Race:
    """Cancels jobs just as their handlers finish; a few are canceled strictly before or after."""

    def __init__(self, harness: QueueHarness) -> None:
        self.results: dict[UUID, bool] = {}
        self._harness = harness
        self._running: SimpleQueue[tuple[brooq.Claim, threading.Barrier] | None] = SimpleQueue()

    def run(self, claim: brooq.Claim) -> None:
        """Chain a job, wait for the canceler, then return or raise depending on the payload."""
        claim.chain(brooq.Job("follow-up", str(claim.id)))
        barrier = threading.Barrier(2)
        self._running.put((claim, barrier))
        barrier.wait(WAIT_TIMEOUT)
        if claim.payload % 3 == 1:
            raise ValueError("no")
        if claim.payload % 3 == 2:
            raise brooq.CancelJob

    @contextmanager
    def canceling(self) -> Iterator[None]:
        """Cancel every job that runs inside the block."""
        with ThreadPoolExecutor(SLOTS) as pool:
            cancelers = [pool.submit(self._cancel) for _ in range(SLOTS)]
            try:
                yield
            finally:
                for _ in cancelers:
                    self._running.put(None)
            for canceler in cancelers:
                canceler.result(WAIT_TIMEOUT)

    def _cancel(self) -> None:
        while (item := self._running.get()) is not None:
            claim, barrier = item
            # On some machines one side always wins, so force both orders for a few jobs.
            lead = claim.payload // 6 % 10
            if lead == 0:
                self._cancel_job(claim)
            barrier.wait(WAIT_TIMEOUT)
            if lead == 1:
                self._harness.wait_for_state(claim.id, "done", "failed", "canceled")
            if lead != 0:
                self._cancel_job(claim)

    def _cancel_job(self, claim: brooq.Claim) -> None:
        use_sql = claim.payload // 3 % 2
        self.results[claim.id] = (cancel_with_sql if use_sql else cancel)(self._harness.engine, claim.id)


@pytest.mark.parametrize(
    ("make_harness", "level", "transactional"),
    [("sync", None, False), ("sync", "SERIALIZABLE", True), ("async", None, True), ("async", "SERIALIZABLE", False)],
    indirect=["make_harness"],
)
def test_cancel_result_matches_final_state(
    make_harness: MakeHarness, level: str | None, *, transactional: bool
) -> None:
    harness = make_harness(workers=SLOTS, level=level, backoff_base="1h", backoff_max="1h")
    race = Race(harness)
    transitions = record_transitions(harness.engine)

    def handle(claim: brooq.Claim, session: Session) -> None:
        write_effect(session, claim.payload)
        race.run(claim)

    if transactional:
        harness.transactional("t", handle, as_handler=True)
    else:
        harness.ordinary("t", race.run, as_handler=True)
    ids = harness.add(*(brooq.Job("t", n) for n in range(JOBS)))
    with race.canceling():
        harness.start()
        eventually(lambda: len(race.results) == JOBS)

    labels = harness.outcomes("t")
    states = {job.id: job.state for job in harness.jobs("t")}
    wrong = {job_id for job_id, state in states.items() if not is_consistent(race.results[job_id], state)}
    assert (len(states), wrong) == (JOBS, set())
    check_transitions(transitions())
    done = {str(job_id) for job_id, state in states.items() if state == "done"}
    assert {job.payload for job in harness.jobs("follow-up")} == done
    assert harness.notes() == [n for n, job_id in enumerate(ids) if transactional and states[job_id] == "done"]
    assert (sum(labels.values()), labels.get("done", 0)) == (JOBS, len(done))
    assert (set(race.results.values()), len(labels) > 1) == ({True, False}, True)


def is_consistent(canceled: bool, state: str) -> bool:
    """Return whether the result of a cancel matches the job's final state."""
    return state == "canceled" if canceled else state in TERMINAL


def check_transitions(transitions: list[Transition]) -> None:
    """Check that finished jobs are never updated, and that canceling keeps ``available_at``."""
    assert [transition for transition in transitions if transition.old in TERMINAL] == []
    assert [transition for transition in transitions if transition.new == "canceled" and transition.due] == []
