"""Concurrency limits, rate limits, FIFO order, pauses and overrides in running workers."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from tests.support.lease_log import LeaseLog
from tests.support.limited_topics import (
    BLOCK,
    Start,
    after_statement,
    assert_stays_at,
    execute,
    run_plain_jobs,
    set_limits,
    wait_for_states,
)
from tests.support.queues import add_jobs, count_by_state
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually


@pytest.mark.parametrize(
    ("options", "running"),
    [
        pytest.param({"local_concurrency": 2}, 4, marks=pytest.mark.extended),
        ({"global_concurrency": 3}, 3),
        ({"key_concurrency": 2}, 6),
        pytest.param({"fifo": True}, 3, marks=pytest.mark.extended),
        pytest.param(
            {"key_concurrency": 2, "global_concurrency": 5, "local_concurrency": 3, "rate_limit": "1000/s"},
            5,
            marks=pytest.mark.extended,
        ),
    ],
    ids=str,
)
def test_limit_holds_jobs_back_without_writing_to_them(
    engine: Engine, start: Start, release: threading.Event, options: dict[str, Any], running: int
) -> None:
    keys = ("a", "b", None)
    add_jobs(engine, *(brooq.Job("t", "block", concurrency_key=k, priority=p) for p in (0, 0, 1, -1) for k in keys))
    versions = "SELECT id, xmin::text, xmax::text, attempts FROM job WHERE state = 'pending'"
    before = execute(engine, versions)

    start(options, workers=8)
    start(options, workers=8, prefetch=100)
    eventually(lambda: LeaseLog(engine).peak() >= running)
    run_plain_jobs(engine)

    assert count_by_state(engine) == {"processing": running, "pending": 12 - running}
    assert set(execute(engine, versions)) < set(before)
    release.set()
    wait_for_states(engine, done=12)


def test_fifo_keeps_order_through_retries_and_snoozes(engine: Engine, start: Start) -> None:
    seen = set()

    async def handle(claim: brooq.Claim) -> None:
        if claim.payload["n"] % 4 == 0 and claim.id not in seen:
            seen.add(claim.id)
            raise (brooq.Snooze if claim.payload["n"] % 8 else brooq.RetryLater)("10ms")

    jobs = [brooq.Job("t", {"n": n}, concurrency_key=("a", "b", None)[n % 3], priority=n % 5 - 2) for n in range(24)]
    with engine.begin() as connection:
        brooq.enqueue_many(connection, jobs)
    for _ in range(2):
        start({"fifo": True}, handle, poll_interval="20ms")

    wait_for_states(engine, done=24)
    log = LeaseLog(engine)
    assert (len(log.claims), log.reordered(), log.peak(per_key=True)) == (30, 0, 1)


def test_rate_limit_spans_workers(engine: Engine, start: Start) -> None:
    add_jobs(engine, *(brooq.Job("t") for _ in range(20)))
    for _ in range(2):
        start({"rate_limit": "40/s"})

    wait_for_states(engine, done=20)
    assert LeaseLog(engine).burst(40) < 5
    assert execute(engine, "SELECT DISTINCT attempts, last_error FROM job") == [(1, None)]


def test_claim_waits_for_uncommitted_rival(engine: Engine, start: Start) -> None:
    add_jobs(engine, brooq.Job("t", "first"), brooq.Job("t"))
    execute(engine, "INSERT INTO brooq_limit (topic) VALUES ('t')")
    lease = "state = 'processing', locked_by = 'rival', claimed_at = now(), locked_until = now() + interval '1 h'"
    with engine.begin() as rival:
        rival.execute(text("UPDATE brooq_limit SET spent_until = now()"))
        rival.execute(text(f"UPDATE job SET {lease} WHERE payload = '\"first\"'"))
        start({"global_concurrency": 1})
        run_plain_jobs(engine)  # the dispatcher does not wait for the lock
    run_plain_jobs(engine)

    assert count_by_state(engine) == {"processing": 1, "pending": 1}


@pytest.mark.parametrize(
    "options",
    [
        {"global_concurrency": 1},
        pytest.param({"key_concurrency": 1}, marks=pytest.mark.extended),
        pytest.param({"fifo": True}, marks=pytest.mark.extended),
    ],
    ids=str,
)
def test_count_sees_rival_that_the_lock_did_not(engine: Engine, start: Start, options: dict[str, Any]) -> None:
    add_jobs(engine, brooq.Job("t", concurrency_key="a"))
    execute(engine, "INSERT INTO brooq_limit (topic) VALUES ('t')")
    execute(engine, f"ALTER DATABASE {engine.url.database} SET default_transaction_isolation = 'repeatable read'")
    after_statement(engine, "INTO brooq_limit", lambda: insert_jobs(engine, "processing", concurrency_key="'a'"))

    start(options)
    run_plain_jobs(engine)

    assert count_by_state(engine) == {"processing": 1, "pending": 1}


@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"local_concurrency": 1}, marks=pytest.mark.extended),
        pytest.param({"key_concurrency": 1}, marks=pytest.mark.extended),
    ],
    ids=str,
)
def test_pause_and_resume(engine: Engine, start: Start, release: threading.Event, options: dict[str, Any]) -> None:
    add_jobs(engine, brooq.Job("t", "block"))
    start(options)
    wait_for_states(engine, processing=1)

    with engine.begin() as connection:
        brooq.pause(connection, "t")
    run_plain_jobs(engine, 1)  # any claim in progress has ended
    add_jobs(engine, brooq.Job("t"), brooq.Job("t", concurrency_key="a"))
    release.set()
    eventually(lambda: count_by_state(engine).get("done"))
    run_plain_jobs(engine)
    assert count_by_state(engine) == {"done": 1, "pending": 2}

    time.sleep(0.05)  # longer than the fast polling after the last job, which would hide a missing wake-up
    with engine.begin() as connection:
        brooq.resume(connection, "t")
    wait_for_states(engine, done=3)


@pytest.mark.parametrize(
    "options",
    [
        *({"rate_limit": rate} for rate in ("100", "0/s", "5/0s", "5/x", 100)),
        *({name: 0} for name in ("local_concurrency", "global_concurrency", "key_concurrency")),
        {"rate_burst": 0, "rate_limit": "1/s"},
        {"rate_burst": 5},
        {"fifo": 1},
    ],
    ids=str,
)
def test_invalid_limit(options: dict[str, Any]) -> None:
    with pytest.raises(brooq.ConfigError, match=next(iter(options))):
        brooq.HandlerOptions(**options)


@pytest.mark.usefixtures("frequent_searches")
@pytest.mark.parametrize(
    ("declared", "override", "running"),
    [
        ({}, {"global_concurrency": 2}, 2),
        pytest.param({"global_concurrency": 1}, {"global_concurrency": 3}, 3, marks=pytest.mark.extended),
        pytest.param(
            {"global_concurrency": 2, "rate_limit": "1/h"}, {"rate_limit": "1000/s"}, 2, marks=pytest.mark.extended
        ),
        pytest.param(
            {"global_concurrency": 1, "rate_limit": "1/h", "rate_burst": 3},
            {"global_concurrency": 4},
            3,
            marks=pytest.mark.extended,
        ),
        pytest.param(
            {"rate_limit": "100/s", "rate_burst": 50, "attempt_timeout": "never"},
            {"rate_limit": "1/h"},
            1,
            marks=pytest.mark.extended,
        ),
        pytest.param({"key_concurrency": 3}, {"global_concurrency": 5}, 3, marks=pytest.mark.extended),
    ],
    ids=str,
)
def test_first_claim_obeys_the_override_and_the_other_limits(
    engine: Engine, start: Start, declared: dict[str, Any], override: dict[str, Any], running: int
) -> None:
    insert_jobs(engine, "pending", count=8, payload=BLOCK)
    set_limits(engine, **override)

    start(declared, workers=8)
    start(declared, workers=8, prefetch=100)

    assert_stays_at(engine, processing=running, pending=8 - running)
    assert len(LeaseLog(engine).claims) == running
