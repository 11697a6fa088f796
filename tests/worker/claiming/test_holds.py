"""Rate limits per key, and holds on keys and topics, in running workers."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.lease_log import LeaseLog
from tests.support.limited_topics import KEYED, Start, execute, job, snooze_once, wait_for_states
from tests.support.queues import add_jobs, count_rows
from tests.support.waiting import assert_faster, job_row


@pytest.mark.parametrize(
    ("options", "count", "burst"),
    [
        ({"key_rate_limit": "10/s"}, 4, 1),
        pytest.param(
            {"key_rate_limit": "50/s", "key_concurrency": 4, "rate_limit": "1000/s"}, 16, 5, marks=pytest.mark.extended
        ),
        pytest.param({"key_rate_limit": "10/s", "fifo": True}, 4, 1, marks=pytest.mark.extended),
    ],
    ids=str,
)
def test_each_key_has_its_own_rate(
    engine: Engine, start: Start, options: dict[str, Any], count: int, burst: int
) -> None:
    add_jobs(engine, *(job(key, priority=n % 2) for n in range(count) for key in ("a", "b", None)))
    start(options, workers=8)
    start(options, workers=8)
    wait_for_states(engine, done=3 * count)

    rate = 10 * burst
    for key in ("a", "b", None):
        assert LeaseLog(engine).of_key(key).burst(rate) < burst * 1.1 + 0.01  # a claim is charged up to 10 ms early


@pytest.mark.usefixtures("no_reclaims")
@pytest.mark.parametrize(
    ("hold", "options"),
    [("key", KEYED), ("topic", {}), pytest.param("topic", KEYED, marks=pytest.mark.extended)],
    ids=str,
)
def test_jobs_start_when_the_hold_ends(engine: Engine, start: Start, hold: str, options: dict[str, Any]) -> None:
    def start_after_hold() -> float:
        execute(engine, "DELETE FROM job")
        first, second = add_jobs(engine, job("a", priority=1, delay="300ms", hold=hold), job("a"))
        # The statement that settles the first job would claim the second.
        queue = start(options, snooze_once, workers=1, prefetch=0)
        wait_for_states(engine, done=2)
        queue.stop()

        waited: timedelta = job_row(engine, second)["claimed_at"] - job_row(engine, first)["available_at"]
        assert waited >= timedelta(0)
        return waited.total_seconds()

    assert_faster(start_after_hold, 2)


@pytest.mark.parametrize("hold", ["key", pytest.param("topic", marks=pytest.mark.extended)])
def test_lost_lease_writes_no_hold(engine: Engine, start: Start, hold: Any) -> None:
    def cancel_and_snooze(_: brooq.Claim) -> None:
        execute(engine, "UPDATE job SET state = 'canceled'")
        raise brooq.Snooze("1h", hold=hold)

    add_jobs(engine, job("a"))
    queue = start(KEYED, cancel_and_snooze)
    wait_for_states(engine, canceled=1)
    queue.stop()

    assert count_rows(engine, "brooq_hold") == count_rows(engine, "brooq_key") == 0
