"""Each attempt has one outcome and is counted once, even if its job is canceled or a response is lost."""

from __future__ import annotations

import threading
from collections import Counter
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.states import TERMINAL
from sqlalchemy_brooq.worker.services import dispatcher
from tests.support.lost_responses import lose_next_response
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.sync_async import MakeHarness, write_effect
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


@pytest.mark.extended
def test_job_canceled_while_prefetched_has_no_effect(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=1, prefetch=5)
    running, resume = threading.Event(), threading.Event()

    def first(_: brooq.Claim, session: Session) -> None:
        running.set()
        harness.wait(resume)
        write_effect(session, 1)

    harness.transactional("first", first)
    harness.transactional("t", lambda _, session: write_effect(session, 2))
    harness.add(brooq.Job("first", priority=1))
    (waiting,) = harness.add(brooq.Job("t"))
    harness.start()
    assert running.wait(WAIT_TIMEOUT)
    harness.wait_for_state(waiting, "processing")

    with Session(harness.engine) as session, session.begin():
        assert brooq.cancel(session, waiting)
    resume.set()

    assert harness.outcomes("t") == {"lost": 1}
    assert (harness.notes(), harness.wait_for_state(waiting, "canceled")["attempts"]) == ([1], 1)


def test_each_attempt_is_counted_once(make_harness: MakeHarness) -> None:
    harness = make_harness(workers=4, max_attempts=3)
    scripts: dict[str, list[BaseException | None]] = {
        "returns": [None],
        "fails, then returns": [ValueError("no"), None],
        "dies": [ValueError("no")] * 3,
        "cancels itself": [brooq.CancelJob()],
        "is preserved, then returns": [brooq.PreserveAttempt(), None],
    }
    started: Counter[str] = Counter()

    def handle(claim: brooq.Claim, session: Session) -> Any:
        name = claim.payload
        error = scripts[name][started[name]]
        started[name] += 1
        write_effect(session, list(scripts).index(name))
        claim.on_success(harness.callback(lambda session: session.add(brooq.Job("follow-up"))))
        if error is not None:
            raise error

    harness.transactional("t", handle, as_handler=True)
    harness.add(*(brooq.Job("t", name) for name in scripts))
    harness.start()

    eventually(lambda: all(job.state in TERMINAL for job in harness.jobs("t")))
    assert harness.outcomes("t") == {"done": 3, "failed": 3, "dead": 1, "canceled": 1, "preserved": 1}
    assert harness.notes() == [0, 1, 4]
    assert len(harness.jobs("follow-up")) == 3


def test_orphans_are_released_immediately(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without orphan recovery, these jobs would wait for their leases to expire."""
    monkeypatch.setattr(dispatcher, "ORPHAN_SEARCH_WINDOW", 2_400)  # the second search would come after ten minutes
    add_jobs(engine, *(brooq.Job("t") for _ in range(4)))
    queue = make_queue(engine, workers=4, lease="10m")
    queue.register("t", lambda claim: None)
    lose_next_response(queue)

    queue.start()

    eventually(all_settled(engine))
    with engine.connect() as connection:
        assert connection.execute(text("SELECT DISTINCT attempts, requeues FROM job")).all() == [(1, 0)]


def test_outcome_with_lost_response_counts_as_written(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, workers=1, lease="10m")

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        lose_next_response(queue)

    queue.start()

    eventually(all_settled(engine))
    done = {"topic": "t", "outcome": "done"}
    eventually(lambda: queue.metrics.registry.get_sample_value("brooq_settle_total", done) == 1)
    assert queue.metrics.registry.get_sample_value("brooq_settle_total", {"topic": "t", "outcome": "lost"}) == 0
    assert job_row(engine, job_id)["attempts"] == 1
