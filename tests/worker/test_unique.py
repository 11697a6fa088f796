"""Jobs with a ``unique_key`` while workers run them."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Enqueued, Job
from tests.support.attempts import SINGLE_ATTEMPT
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.recording import committed_jobs
from tests.support.sync_async import MakeHarness, only_sync
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


def own_job(topic: str = "t") -> Job:
    return Job(topic, unique_key="secret")


def test_handler_cannot_enqueue_its_own_key(make_harness: MakeHarness) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)

    def add(session: Session) -> None:
        session.add(own_job(brooq.current_claim().topic))

    def in_other_session(claim: brooq.Claim) -> None:
        add_jobs(harness.engine, own_job(claim.topic))

    ordinary: dict[str, Callable[[brooq.Claim], Any]] = {
        "chain": lambda claim: claim.chain(own_job(claim.topic)),
        "parent": lambda claim: claim.chain(Job("next", depends_on=[own_job(claim.topic)])),
        "callback": lambda claim: claim.on_success(harness.callback(add)),
        "session": in_other_session,
    }
    transactional: dict[str, Callable[[brooq.Claim, Session], Any]] = {
        "add": lambda _, session: add(session),
        "enqueue": lambda claim, session: brooq.enqueue(session, own_job(claim.topic)),
        "transactional-chain": lambda claim, _: claim.chain(own_job(claim.topic)),
    }
    for topic, body in ordinary.items():
        harness.ordinary(topic, body)
    for topic, transactional_body in transactional.items():
        harness.transactional(topic, transactional_body)
    ids = harness.add(*map(own_job, [*ordinary, *transactional]))
    harness.start()

    for job_id in ids:
        row = harness.wait_for_state(job_id, "done", "failed", "dead")
        assert (row["state"], row["attempts"]) == ("dead", 1), row
        assert "Snooze" in row["last_error"]
        assert "secret" not in row["last_error"]
    assert len(committed_jobs(harness.engine)) == len(ids)


@only_sync
def test_own_key_is_rejected_before_anything_is_written(make_harness: MakeHarness) -> None:
    harness = make_harness(**SINGLE_ATTEMPT)

    def handle(claim: brooq.Claim, session: Session) -> None:
        with pytest.raises(brooq.InvalidJob, match="Snooze"):
            brooq.enqueue_many(session, [*(Job("copied") for _ in range(200)), own_job()])
        session.add_all([brooq.Schedule("s", "other", every="1d"), job := own_job()])
        with pytest.raises(brooq.InvalidJob, match="Snooze"):
            session.flush()
        session.expunge(job)
        claim.chain(Job("t", unique_key="other", delay="1h"), Job("t", idempotency_key="secret", delay="1h"))
        claim.chain(own_job("next"))

    harness.transactional("t", handle)
    (job_id,) = harness.add(own_job())
    harness.start()

    assert harness.wait_for_state(job_id, "done", "failed", "dead")["last_error"] is None
    assert [job.topic for job in committed_jobs(harness.engine)] == ["t", "t", "t", "next"]


def test_racing_producers_and_workers(engine: Engine, make_queue: MakeQueue) -> None:
    runs: list[tuple[str, float, float]] = []

    def handle(claim: brooq.Claim, _session: Session | None = None) -> None:
        started = time.monotonic()
        time.sleep(0)
        runs.append((claim.payload, started, time.monotonic()))

    queues = [make_queue(engine, poll_interval="10ms") for _ in range(2)]
    queues[0].register("t", handle)
    queues[1].register("t", handle, transactional=True)
    producers = create_engine(engine.url, pool_size=8)
    unfinished = text("SELECT unique_key FROM job WHERE state <> 'done' GROUP BY 1 HAVING count(*) > 1")
    deadline = time.monotonic() + WAIT_TIMEOUT

    def produce(_: int) -> list[Enqueued]:
        results = []
        while len(runs) < 20 and time.monotonic() < deadline:
            with Session(producers) as session, session.begin():
                results += brooq.enqueue_many(session, [Job("t", key, unique_key=key) for key in "ab"])
                assert session.scalars(unfinished).all() == []
        return results

    with queues[0], queues[1], ThreadPoolExecutor(8) as pool:
        try:
            results = [result for results in pool.map(produce, range(8)) for result in results]
        finally:
            pool.shutdown()
            producers.dispose()
        eventually(all_settled(engine))

    rows = committed_jobs(engine)
    assert sorted(result.id for result in results if result.created) == [row.id for row in rows]
    assert {result.id for result in results} == {row.id for row in rows}
    assert {(row.state, row.attempts) for row in rows} == {("done", 1)}
    assert len(runs) == len(rows) > 1
    assert all(first[2] <= second[1] for first, second in pairwise(sorted(runs)) if first[0] == second[0])
