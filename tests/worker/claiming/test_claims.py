"""Exclusivity and order of claims, with real workers."""

from __future__ import annotations

import threading
from collections import Counter
from uuid import UUID

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from tests.support.handlers import register
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.waiting import eventually, job_row


def test_competing_workers_run_each_job_once(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t", n) for n in range(1000)))
    lock = threading.Lock()
    running: set[UUID] = set()
    runs: Counter[UUID] = Counter()
    overlaps: list[UUID] = []

    def handle(claim: brooq.Claim) -> None:
        with lock:
            runs[claim.id] += 1
            if claim.id in running:
                overlaps.append(claim.id)
            running.add(claim.id)
        with lock:
            running.discard(claim.id)

    for _ in range(3):
        queue = make_queue(engine, workers=8)
        queue.register("t", handle)
        queue.start()

    eventually(lambda: len(runs) == 1000 and all_settled(engine)())
    assert count_by_state(engine) == {"done": 1000}
    assert set(runs.values()) == {1}
    assert overlaps == []
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM job WHERE attempts <> 1 OR requeues <> 0")) == 0


@pytest.mark.parametrize(("kind", "prefetch"), [("sync", 0), pytest.param("async", 20, marks=pytest.mark.extended)])
def test_jobs_of_one_transaction_run_in_creation_order(
    engine: Engine, make_queue: MakeQueue, kind: str, prefetch: int
) -> None:
    jobs = [brooq.Job("fifo", n) for n in range(50)]
    add_jobs(engine, *reversed(jobs))
    seen: list[int] = []
    queue = make_queue(engine, workers=1, prefetch=prefetch)
    register(queue, "fifo", kind, lambda claim: seen.append(claim.payload), as_handler=True)

    queue.start()

    eventually(all_settled(engine))
    assert seen == list(range(50))


def test_higher_priority_runs_first(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t", n % 5 - 2, priority=n % 5 - 2) for n in range(25)))
    seen: list[int] = []
    queue = make_queue(engine, workers=1)
    queue.register("t", lambda claim: seen.append(claim.priority))

    queue.start()

    eventually(all_settled(engine))
    assert seen == sorted(seen, reverse=True)


def test_expired_lease_is_requeued(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    with engine.begin() as connection:
        connection.execute(
            text(
                "UPDATE job SET state = 'processing', attempts = 1, locked_by = 'gone:1:x', claimed_at = now(),"
                " locked_until = now() - interval '1 s'"
            )
        )
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    queue.start()

    eventually(all_settled(engine))
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"], row["last_error"]) == ("done", 2, 1, None)
