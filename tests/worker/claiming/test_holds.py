"""Rate limits per key, and holds on keys and topics, in running workers."""

from __future__ import annotations

import itertools
import time
from datetime import timedelta
from typing import Any, Final

import pytest
from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.sql.burst import jobs_left
from sqlalchemy_brooq.db.sql.stats import backlog_ages
from tests.support.lease_log import LeaseLog
from tests.support.limited_topics import KEYED, Start, after_statement, execute, job, snooze_once, wait_for_states
from tests.support.queues import add_jobs, count_by_state, count_rows
from tests.support.recording import capture_statements
from tests.support.rows import hold_keys, insert_jobs
from tests.support.waiting import assert_faster, eventually, job_row

HOLD_TOPIC: Final = "INSERT INTO brooq_hold VALUES ('t', now() + interval '1 hour')"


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
    [
        ("key", KEYED),
        pytest.param("topic", {}, marks=pytest.mark.extended),
        pytest.param("topic", KEYED, marks=pytest.mark.extended),
    ],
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


@pytest.mark.extended
def test_spent_key_does_not_delay_others_and_follows_a_new_rate(engine: Engine, start: Start) -> None:
    add_jobs(engine, job("a"), job("a"))
    queue = start({"key_rate_limit": "1/h"})
    wait_for_states(engine, done=1, pending=1)
    add_jobs(engine, job("b"))
    wait_for_states(engine, done=2, pending=1)
    with engine.begin() as connection:
        assert not brooq.resume(connection, "t")
    queue.stop()

    start({"key_rate_limit": "1/m"})
    wait_for_states(engine, done=3)


@pytest.mark.extended
@pytest.mark.usefixtures("no_reclaims")
@pytest.mark.parametrize(("hold", "options", "wakeup"), [("key", KEYED, "listen"), ("topic", {}, "poll")], ids=str)
def test_resume_ends_holds(engine: Engine, start: Start, hold: str, options: dict[str, Any], wakeup: str) -> None:
    poll_interval = "1h" if wakeup == "listen" else "100ms"

    def start_after_resume() -> float:
        execute(engine, "DELETE FROM job")
        add_jobs(engine, job("a", priority=1, delay="1h", hold=hold), job("a"))
        queue = start(options, snooze_once, workers=1, prefetch=0, wakeup=wakeup, poll_interval=poll_interval)
        eventually(lambda: count_rows(engine, "brooq_hold") + count_rows(engine, "brooq_key"))
        assert count_by_state(engine) == {"pending": 2}

        with engine.begin() as connection:
            assert brooq.resume(connection, "t")
        resumed_at = time.monotonic()
        wait_for_states(engine, done=1, pending=1)
        waited = time.monotonic() - resumed_at
        queue.stop()
        return waited

    assert_faster(start_after_resume, 3)


@pytest.mark.extended
def test_uncommitted_resume_delays_no_hold(engine: Engine, start: Start) -> None:
    hold_keys(engine, "'b'")
    start(KEYED, snooze_once)
    with engine.begin() as connection:
        assert brooq.resume(connection, "t")
        add_jobs(engine, job("a", delay="1h", hold="key"))
        eventually(lambda: count_rows(engine, "brooq_key") == 2)
    assert count_rows(engine, "brooq_key") == 1


@pytest.mark.extended
@pytest.mark.parametrize("hold", ["key", "topic"])
def test_hold_that_commits_during_a_claim_is_obeyed(engine: Engine, start: Start, hold: str) -> None:
    add_jobs(engine, job("a"))
    place = (lambda: hold_keys(engine, "'a'")) if hold == "key" else (lambda: execute(engine, HOLD_TOPIC))
    # The first statement only looks for the oldest key. The second one selects the job.
    after_statement(engine, "key_group", place, skip=1)
    with capture_statements(engine) as statements:
        queue = start(KEYED)
        eventually(lambda: any("picked" in statement and "(topic_name)s" in statement for statement in statements))
        queue.stop()

    assert LeaseLog(engine).claims == []


@pytest.mark.extended
def test_ended_rows_are_deleted_without_retention(engine: Engine, start: Start) -> None:
    hold_keys(engine, "n::text", count=2_500, duration="-2 seconds")
    hold_keys(engine, "'held'")
    execute(engine, "INSERT INTO brooq_hold VALUES ('other', now() - interval '2 seconds')")
    execute(engine, "INSERT INTO brooq_key VALUES (1, 'other', now() - interval '2 seconds', false)")
    start({}, retention_ttl="0", reaper_period="1h")

    eventually(lambda: (count_rows(engine, "brooq_key"), count_rows(engine, "brooq_hold")) == (1, 0))


@pytest.mark.extended
@pytest.mark.parametrize("fifo", [[], ["t"]])
def test_burst_and_backlog_age_ignore_held_jobs(engine: Engine, fifo: list[str]) -> None:
    def is_ready() -> bool:
        with engine.connect() as connection:
            parameters = {"topics": ["t"], "fifo_topics": fifo, "rejected_hooks": []}
            return bool(connection.execute(jobs_left(), parameters).one().ready)

    add_jobs(engine, job("a"), job(None))
    hold_keys(engine, "'a'")
    assert is_ready()
    hold_keys(engine, "NULL")
    assert not is_ready()
    add_jobs(engine, job("b"))
    assert is_ready()
    execute(engine, HOLD_TOPIC)
    assert not is_ready()
    with engine.connect() as connection:
        assert connection.execute(backlog_ages()).all() == []


@pytest.mark.extended
def test_no_key_is_overlooked_among_many_held_ones(engine: Engine, start: Start) -> None:
    ids = insert_jobs(engine, "pending", count=5_000, concurrency_key="generate_series::text")
    hold_keys(engine, "n::text", count=4_999)
    start(KEYED)
    wait_for_states(engine, done=1, pending=4_999)

    add_jobs(engine, job("new"), job("high", priority=1))
    wait_for_states(engine, done=3, pending=4_999)
    freed = itertools.count(1)

    def start_after_hold() -> float:
        key = next(freed)
        soon = f"UPDATE brooq_key SET free_at = now() + '3s' WHERE key_hash = hashtextextended('{key}', 0)"
        with engine.begin() as connection:
            free_at = connection.execute(text(f"{soon} RETURNING free_at")).scalar_one()
        wait_for_states(engine, done=3 + key, pending=4_999 - key)
        waited: timedelta = job_row(engine, ids[key - 1])["claimed_at"] - free_at
        assert waited >= timedelta(0)
        return waited.total_seconds()

    assert_faster(start_after_hold, 2)
    with engine.begin() as connection:
        brooq.resume(connection, "t")
    eventually(lambda: count_by_state(engine)["done"] > 200, progress=lambda: count_by_state(engine)["done"])
