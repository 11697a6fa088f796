"""How a real worker divides its slots between tasks, and the spare slot beside an overdue handler."""

from __future__ import annotations

import time
from collections import Counter
from contextlib import ExitStack
from typing import Any, Final

import pytest
from sqlalchemy import Engine, create_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.claiming.limits import LimitedTopic
from tests.support.lease_log import LEASE_LOG_DDL, LeaseLog
from tests.support.limited_topics import SEARCH, execute
from tests.support.queues import MakeQueue
from tests.support.recording import await_statements
from tests.support.waiting import eventually
from tests.worker.claiming.blocking import OVERDUE, Handlers, add

extended: Final = pytest.mark.extended


def count_jobs(engine: Engine, state: str) -> dict[str, int]:
    return Counter(row.topic for row in execute(engine, f"SELECT topic FROM job WHERE state = '{state}'"))


@pytest.mark.parametrize(
    ("report", "email"),
    [
        ({}, {}),
        pytest.param({"global_concurrency": 50}, {}, marks=extended),
        pytest.param({}, {"global_concurrency": 50}, marks=extended),
        pytest.param({"key_concurrency": 50}, {"local_concurrency": 50}, marks=extended),
    ],
    ids=str,
)
def test_slow_task_keeps_to_its_share_until_the_others_are_done(
    engine: Engine, make_queue: MakeQueue, handlers: Handlers, report: dict[str, Any], email: dict[str, Any]
) -> None:
    add(engine, "report", 10)
    add(engine, "email", 30)
    queue = make_queue(engine, workers=2, prefetch=0)
    reports_seen: list[int] = []
    queue.register("email", lambda _: reports_seen.append(handlers.held()["report"]), **email)

    handlers.start(queue, report=report)

    handlers.wait_for(report=2)
    assert (len(reports_seen), max(reports_seen)) == (30, 1)


@extended
def test_free_slot_goes_to_the_task_that_holds_the_fewest(
    engine: Engine, make_queue: MakeQueue, handlers: Handlers
) -> None:
    add(engine, "report", 10)
    handlers.start(make_queue(engine, workers=4), report={}, email={})
    handlers.wait_for(report=4)
    add(engine, "email", 10)
    await_statements(engine, SEARCH)

    for emails in (1, 2):
        handlers.finish("report")
        handlers.wait_for(report=4 - emails, email=emails)


@pytest.mark.parametrize("prefetch", ["auto", pytest.param(0, marks=extended), pytest.param(4, marks=extended)])
def test_other_tasks_get_one_spare_slot_beside_an_overdue_handler(
    engine: Engine, make_queue: MakeQueue, handlers: Handlers, prefetch: Any
) -> None:
    add(engine, "hang", 10, priority=2)
    queue = handlers.start(make_queue(engine, workers=2, prefetch=prefetch), hang=OVERDUE, email={})
    handlers.wait_for(hang=2)

    add(engine, "email", 3, priority=-2)

    handlers.assert_stay_at(engine, hang=2, email=1)
    eventually(lambda: count_jobs(engine, "pending")["hang"] == 8)
    health = queue.health()
    assert health is not None
    assert (health.slots, health.busy) == (2, 3)
    handlers.finish("email")
    eventually(lambda: count_jobs(engine, "done") == {"email": 1})
    handlers.wait_for(hang=2, email=1)


@extended
def test_overdue_task_still_gets_the_ordinary_slots(engine: Engine, make_queue: MakeQueue, handlers: Handlers) -> None:
    add(engine, "hang")
    add(engine, "email", 9)
    handlers.start(make_queue(engine, workers=2), hang=OVERDUE, email={})
    handlers.wait_for(hang=1, email=2)
    add(engine, "hang", priority=1)
    await_statements(engine, SEARCH)

    handlers.finish("email")

    handlers.wait_for(hang=2, email=1)


@extended
def test_claim_that_prefetches_starts_a_job_of_each_task(
    engine: Engine, make_queue: MakeQueue, handlers: Handlers
) -> None:
    add(engine, "report", 9)
    add(engine, "email", 9)

    handlers.start(make_queue(engine, workers=2, prefetch=4), report={}, email={})

    handlers.assert_stay_at(engine, report=1, email=1)


@extended
@pytest.mark.usefixtures("always_quick")
def test_overdue_task_is_not_prefetched_again_and_again(
    engine: Engine, make_queue: MakeQueue, handlers: Handlers
) -> None:
    queue = make_queue(engine, workers=2, prefetch="auto")
    queue.register("t", lambda claim: handlers.block(claim) if claim.payload else time.sleep(0.003))
    (canceled,) = add(engine, "t", payload="block")
    queue.start()
    handlers.wait_for(t=1)
    queue.cancel(canceled)
    handlers.wait_until_interrupted()
    execute(engine, LEASE_LOG_DDL)

    add(engine, "t", 100)

    eventually(lambda: count_jobs(engine, "done") == {"t": 100})
    assert len(LeaseLog(engine).claims) < 110


@extended
def test_canceled_handler_is_overdue(engine: Engine, make_queue: MakeQueue, handlers: Handlers) -> None:
    first, _ = add(engine, "report", 2)
    handlers.start(make_queue(engine, workers=2, poll_interval="1h"), report={}, email={})
    handlers.wait_for(report=2)
    add(engine, "email")
    handlers.assert_stay_at(engine, report=2)

    with engine.begin() as connection:
        brooq.cancel(connection, first)

    handlers.wait_for(report=2, email=1)


def test_single_slot_has_no_spare(engine: Engine, make_queue: MakeQueue, handlers: Handlers) -> None:
    add(engine, "hang")
    handlers.start(make_queue(engine, workers=1), hang=OVERDUE, email={})
    handlers.wait_until_interrupted()

    add(engine, "email")

    handlers.assert_stay_at(engine, hang=1)


@extended
def test_spare_slot_needs_a_connection_in_the_pool(engine: Engine, make_queue: MakeQueue, handlers: Handlers) -> None:
    small = create_engine(engine.url, pool_size=1, max_overflow=1)
    add(engine, "hang", 2)
    with ExitStack() as cleanup:
        cleanup.callback(small.dispose)
        handlers.start(make_queue(small, workers=2, poll_interval="1h"), hang=OVERDUE, email={})
        handlers.wait_for(hang=2)
        with small.connect(), small.connect():
            handlers.wait_until_interrupted()
            add(engine, "email")
            handlers.assert_stay_at(small, hang=2)

        handlers.wait_for(hang=2, email=1)


@extended
def test_spare_slot_does_not_wait_for_the_lock_of_an_overdue_task(
    engine: Engine, make_queue: MakeQueue, handlers: Handlers, monkeypatch: pytest.MonkeyPatch
) -> None:
    add(engine, "hang", 5, priority=1)
    handlers.start(make_queue(engine, workers=2), hang=OVERDUE | {"global_concurrency": 9}, email={})
    handlers.wait_for(hang=2)
    monkeypatch.setattr(LimitedTopic, "awaits_lock", True)

    add(engine, "email")

    handlers.wait_for(hang=2, email=1)


@extended
def test_spare_slot_obeys_limits(engine: Engine, make_queue: MakeQueue, handlers: Handlers) -> None:
    add(engine, "hang")
    add(engine, "email", 3)
    handlers.start(make_queue(engine, workers=2), hang=OVERDUE, email={"global_concurrency": 1})

    handlers.wait_until_interrupted()

    handlers.assert_stay_at(engine, hang=1, email=1)


@extended
def test_spare_slot_ends_with_the_overdue_handler(engine: Engine, make_queue: MakeQueue, handlers: Handlers) -> None:
    add(engine, "hang")
    add(engine, "email", 5)
    handlers.start(make_queue(engine, workers=2), hang=OVERDUE, email={})
    handlers.wait_for(hang=1, email=2)

    handlers.finish("hang")

    eventually(lambda: count_jobs(engine, "done") == {"hang": 1})
    handlers.assert_stay_at(engine, email=2)
