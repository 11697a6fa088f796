"""Running workers follow the limits that `set_limits` stores."""

from __future__ import annotations

import logging
import threading
import time
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from tests.support.lease_log import LeaseLog
from tests.support.limited_topics import BLOCK, SEARCH, Start, assert_stays_at, execute, set_limits, wait_for_states
from tests.support.queues import add_jobs, count_by_state
from tests.support.recording import await_statements, capture_statements
from tests.support.rows import insert_jobs
from tests.support.waiting import eventually

pytestmark = pytest.mark.extended


def override_silently(engine: Engine, rate_limit: str = "NULL", global_concurrency: str = "NULL") -> None:
    """Replace the override as another process would for a worker that gets no notifications."""
    values = f"'t', {rate_limit}, {global_concurrency}"
    execute(engine, f"DELETE FROM brooq_override; INSERT INTO brooq_override VALUES ({values})")


@pytest.mark.usefixtures("frequent_searches")
@pytest.mark.parametrize("settings", [{"prefetch": "auto"}, {"prefetch": 100}], ids=str)
def test_topic_is_throttled_at_full_speed_and_released_again(
    engine: Engine, start: Start, settings: dict[str, Any]
) -> None:
    ran: list[None] = []
    lock = threading.Lock()

    def handle(_claim: brooq.Claim) -> None:
        with lock:  # otherwise the other slot could finish all jobs before the override is committed
            ran.append(None)
            if len(ran) == 100:
                override_silently(engine, "'1/h'")
        time.sleep(0.001)

    insert_jobs(engine, "pending", count=600)
    start({}, handle, workers=2, wakeup="poll", **settings)
    eventually(lambda: execute(engine, "SELECT FROM brooq_limit WHERE spent_until IS NOT NULL"))
    eventually(lambda: "processing" not in count_by_state(engine))
    assert_stays_at(engine, done=len(ran), pending=600 - len(ran))
    assert execute(engine, "SELECT DISTINCT attempts, requeues FROM job WHERE state = 'pending'") == [(0, 0)]

    execute(engine, "DELETE FROM brooq_override")

    eventually(lambda: count_by_state(engine) == {"done": 600}, progress=lambda: len(ran))
    assert len(ran) == 600
    assert LeaseLog(engine).peak() > 2, "nothing was prefetched"


@pytest.mark.usefixtures("frequent_searches")
def test_busy_worker_returns_prefetched_jobs(engine: Engine, start: Start, release: threading.Event) -> None:
    insert_jobs(engine, "pending", count=10, payload=BLOCK)
    start({}, workers=2, prefetch=4, wakeup="poll")
    wait_for_states(engine, processing=6, pending=4)

    override_silently(engine, global_concurrency="1")

    assert_stays_at(engine, processing=2, pending=8)
    execute(engine, "DELETE FROM lease_log; INSERT INTO lease_log (topic, change) VALUES ('t', 1), ('t', 1)")
    release.set()
    wait_for_states(engine, done=10)
    running = "SELECT change, payload, sum(change) OVER (ORDER BY position) AS jobs FROM lease_log"
    assert execute(engine, f"SELECT max(jobs) FROM ({running}) log WHERE change = 1 AND payload IS NOT NULL") == [(1,)]


@pytest.mark.usefixtures("frequent_searches")
def test_rate_changes_in_both_directions(engine: Engine, start: Start, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    start({"rate_limit": "1000/s", "rate_burst": 100})
    add_jobs(engine, *(brooq.Job("t") for _ in range(5)))
    wait_for_states(engine, done=5)

    set_limits(engine, rate_limit="1/h")
    eventually(lambda: "t has the override" in caplog.text)  # a claim that began earlier has the old rate
    add_jobs(engine, *(brooq.Job("t") for _ in range(5)))
    assert_stays_at(engine, done=5, pending=5)

    set_limits(engine)
    wait_for_states(engine, done=10)


@pytest.mark.usefixtures("frequent_searches")
@pytest.mark.parametrize(("rate", "concurrency", "running"), [("'fast'", "1", 1), ("''", "0", 2)])
def test_invalid_value_is_ignored(
    engine: Engine, start: Start, caplog: pytest.LogCaptureFixture, rate: str, concurrency: str, running: int
) -> None:
    insert_jobs(engine, "pending", count=4, payload=BLOCK)
    override_silently(engine, rate, concurrency)

    start({"global_concurrency": 2})

    assert_stays_at(engine, processing=running, pending=4 - running)
    [warning] = (record.message for record in caplog.records if record.levelno >= logging.WARNING)
    assert warning.startswith("ignoring an invalid value in the override of t: ")


def test_idle_worker_obeys_an_override_that_commits_with_the_jobs(engine: Engine, start: Start) -> None:
    with capture_statements(engine) as statements:
        start({}, workers=5)
        eventually(lambda: sum(SEARCH in statement for statement in statements) >= 2)
    await_statements(engine, "requeue_limit", 2)

    execute(  # in plain SQL, so that the worker is notified only once
        engine,
        f"INSERT INTO job (topic, payload) SELECT 't', {BLOCK} FROM generate_series(1, 3);"
        " INSERT INTO brooq_override VALUES ('t', NULL, 1); NOTIFY brooq, 't'",
    )

    assert eventually(lambda: count_by_state(engine).get("processing")) == 1
