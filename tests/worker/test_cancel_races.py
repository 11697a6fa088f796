"""A cancel against an outcome, at the same moment: what `brooq.cancel` answered and what the row says agree for
good.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.states import TERMINAL
from tests.support.sync_async import MakeHarness, QueueHarness, write_effect
from tests.support.waiting import WAIT_TIMEOUT, eventually

JOBS = 300
SLOTS = 4
BY_HAND = (
    "UPDATE job SET state = 'canceled', updated_at = now()"
    " WHERE id = :id AND state IN ('pending', 'failed', 'processing')"
)


class Move(NamedTuple):
    """A change of a job's row."""

    id: UUID
    old: str
    new: str
    due: bool
    """Whether ``available_at`` changed."""


WATCH = """
    CREATE TABLE moved (n serial, id uuid, old text, new text, due boolean);
    CREATE FUNCTION record_move() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO moved (id, old, new, due)
            VALUES (OLD.id, OLD.state, NEW.state, OLD.available_at <> NEW.available_at);
        RETURN NULL;
    END $$;
    CREATE TRIGGER record_move AFTER UPDATE ON job FOR EACH ROW EXECUTE FUNCTION record_move();
"""


def watch(engine: Engine) -> Callable[[], list[Move]]:
    """Have a trigger record every change of a job's row; return what reads the record."""
    with engine.begin() as connection:
        connection.execute(text(WATCH))

    def moves() -> list[Move]:
        with engine.connect() as connection:
            rows = connection.execute(text("SELECT id, old, new, due FROM moved ORDER BY n"))
            return [Move(*one) for one in rows]

    return moves


def cancel(engine: Engine, job_id: UUID) -> bool:
    with Session(engine) as session, session.begin():
        return brooq.cancel(session, job_id)


def cancel_by_hand(engine: Engine, job_id: UUID) -> bool:
    with engine.begin() as connection:
        return connection.execute(text(BY_HAND), {"id": job_id}).rowcount == 1


class Race:
    """Jobs whose handlers end at the moment in which somebody cancels them, but for a few that are canceled just
    before or just after it.
    """

    def __init__(self, harness: QueueHarness) -> None:
        self.answers: dict[UUID, bool] = {}
        self._side = harness
        self._running: SimpleQueue[tuple[brooq.Claim, threading.Barrier] | None] = SimpleQueue()

    def run(self, claim: brooq.Claim) -> None:
        """Be a handler: chain a follow-up, wait for the canceler, and end one way or the other."""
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
        """Cancel whatever runs."""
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
        while (found := self._running.get()) is not None:
            claim, barrier = found
            # On some machines one side always wins: each is given a few jobs for certain.
            lead = claim.payload // 6 % 10
            if lead == 0:
                self._answer(claim)
            barrier.wait(WAIT_TIMEOUT)
            if lead == 1:
                self._side.wait_for_state(claim.id, "done", "failed", "canceled")
            if lead != 0:
                self._answer(claim)

    def _answer(self, claim: brooq.Claim) -> None:
        by_hand = claim.payload // 3 % 2
        self.answers[claim.id] = (cancel_by_hand if by_hand else cancel)(self._side.engine, claim.id)


@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("level", [None, "SERIALIZABLE"])
def test_a_cancel_and_an_outcome_agree_every_time(
    make_harness: MakeHarness, level: str | None, *, transactional: bool
) -> None:
    harness = make_harness(workers=SLOTS, level=level, backoff_base="1h", backoff_max="1h")
    race = Race(harness)
    moves = watch(harness.engine)

    def handle(claim: brooq.Claim, session: Session) -> None:
        write_effect(session, claim.payload)
        race.run(claim)

    if transactional:
        harness.transactional("t", handle)
    else:
        harness.ordinary("t", race.run)
    ids = harness.add(*(brooq.Job("t", n) for n in range(JOBS)))
    with race.canceling():
        harness.start()
        eventually(lambda: len(race.answers) == JOBS)

    labels = harness.outcomes("t")
    states = {job.id: job.state for job in harness.jobs("t")}
    wrong = {job_id for job_id, state in states.items() if not agree(race.answers[job_id], state)}
    assert (len(states), wrong) == (JOBS, set())
    check_moves(moves())
    done = {str(job_id) for job_id, state in states.items() if state == "done"}
    assert {job.payload for job in harness.jobs("follow-up")} == done
    assert harness.notes() == [n for n, job_id in enumerate(ids) if transactional and states[job_id] == "done"]
    assert (sum(labels.values()), labels.get("done", 0)) == (JOBS, len(done))
    assert (set(race.answers.values()), len(labels) > 1) == ({True, False}, True)


def agree(canceled: bool, state: str) -> bool:
    """Whether what a cancel answered is true of the state in which its job is in the end."""
    return state == "canceled" if canceled else state in TERMINAL


def check_moves(moves: list[Move]) -> None:
    """Check that nothing ever happened to a row that was over, and that a cancel never moves a job's time."""
    assert [move for move in moves if move.old in TERMINAL] == []
    assert [move for move in moves if move.new == "canceled" and move.due] == []


def test_a_job_that_was_canceled_between_its_claim_and_its_handler_leaves_nothing(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, prefetch=5, lease="2s")
    running, go_on = threading.Event(), threading.Event()

    def first(_: brooq.Claim, session: Session) -> None:
        running.set()
        harness.wait(go_on)
        write_effect(session, 1)

    harness.transactional("first", first)
    harness.transactional("t", lambda _, session: write_effect(session, 2))
    harness.add(brooq.Job("first", priority=1))
    (waiting,) = harness.add(brooq.Job("t"))
    harness.start()
    assert running.wait(WAIT_TIMEOUT)
    harness.wait_for_state(waiting, "processing")

    assert cancel(harness.engine, waiting)
    go_on.set()

    assert harness.outcomes("t") == {"lost": 1}
    assert (harness.notes(), harness.wait_for_state(waiting, "canceled")["attempts"]) == ([1], 1)


def test_each_attempt_is_counted_once_whatever_became_of_it(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=4, max_attempts=3)
    ends: dict[str, list[BaseException | None]] = {
        "returns": [None],
        "fails, then returns": [ValueError("no"), None],
        "dies": [ValueError("no")] * 3,
        "calls itself off": [brooq.CancelJob()],
        "is preserved, then returns": [brooq.PreserveAttempt(), None],
    }
    begun: Counter[str] = Counter()

    def handle(claim: brooq.Claim, session: Session) -> Any:
        name = claim.payload
        end = ends[name][begun[name]]
        begun[name] += 1
        write_effect(session, list(ends).index(name))
        claim.on_success(harness.callback(lambda session: session.add(brooq.Job("follow-up"))))
        if end is not None:
            raise end

    harness.transactional("t", handle)
    harness.add(*(brooq.Job("t", name) for name in ends))
    harness.start()

    eventually(lambda: all(job.state in TERMINAL for job in harness.jobs("t")))
    assert harness.outcomes("t") == {"done": 3, "failed": 3, "dead": 1, "canceled": 1, "preserved": 1}
    assert harness.notes() == [0, 1, 4]
    assert len(harness.jobs("follow-up")) == 3
