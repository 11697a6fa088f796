"""Automatic prefetch: a worker claims ahead only the jobs that it can start soon."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack
from typing import Any, Final

import pytest
from sqlalchemy import Engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.claim import claim_state
from sqlalchemy_brooq.testing import fake_claim
from sqlalchemy_brooq.worker.claiming.order import BacklogOrder
from sqlalchemy_brooq.worker.claiming.prefetch import MAX_JOBS, STREAK_PER_JOB, AutoPrefetch
from sqlalchemy_brooq.worker.services.leases import Heartbeat, Reaper
from sqlalchemy_brooq.worker.services.watchdog import Watchdog
from sqlalchemy_brooq.worker.store import START, Backlog
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state
from tests.support.recording import await_statements
from tests.support.waiting import WAIT_TIMEOUT, eventually

SLOTS: Final = 2
QUICK_JOBS: Final = 50


def create_worker(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, workers: int = SLOTS, **options: Any
) -> brooq.Queue:
    """Return a queue for the topics ``t`` and ``other``. It polls too rarely for that to help a test."""
    queue = make_queue(engine, workers=workers, poll_interval="1h", prefetch=options.pop("prefetch", "auto"))

    def work(block: bool = False, seconds: float = 0.0) -> None:
        time.sleep(seconds)
        if block:
            release.wait(WAIT_TIMEOUT)

    queue.task("t", **options)(work)
    queue.task("other")(work)
    return queue


def add_blocking_jobs(engine: Engine, count: int, topic: str = "t", after_quick: int = QUICK_JOBS) -> None:
    """Add a backlog that turns slow after some quick jobs of ``t``."""
    quick = [brooq.Job("t") for _ in range(after_quick)]
    add_jobs(engine, *quick, *(brooq.Job(topic, {"block": True}) for _ in range(count)))


def waiting_jobs(engine: Engine) -> list[Any]:
    """Return (attempts, requeues, has its first available_at, was ever claimed) of each pending job."""
    columns = "attempts, requeues, available_at = created_at, claimed_at IS NOT NULL"
    with engine.connect() as connection:
        return [tuple(row) for row in connection.execute(text(f"SELECT {columns} FROM job WHERE state = 'pending'"))]


def test_auto_is_the_default() -> None:
    assert brooq.Config().prefetch == brooq.Config.from_env({"QUEUE_PREFETCH": "auto"}).prefetch == "auto"
    assert brooq.Config.from_env({"QUEUE_PREFETCH": "0"}).prefetch == 0


@pytest.mark.parametrize("value", ["5", -1, True])
def test_invalid_setting(value: Any) -> None:
    with pytest.raises(brooq.ConfigError, match=f"prefetch.*'auto'.*{value}"):
        brooq.Config(prefetch=value)


@pytest.mark.extended
def test_one_slower_topic_does_not_end_prefetching() -> None:
    prefetch = AutoPrefetch(SLOTS)
    run_times = {"slower": 0.03, **{f"t{number}": 0.0002 for number in range(199)}}
    for topic, seconds in list(run_times.items()) * STREAK_PER_JOB:
        with fake_claim(topic=topic) as claim:
            prefetch.record(claim, seconds)
    order = BacklogOrder()
    order.update({Backlog(0, topic): START for topic in run_times}, complete=True)

    backlogs, count = prefetch.plan(order.backlogs(), [], 0.0)

    request = order.request(count, backlogs)
    assert count == MAX_JOBS
    assert sum(run_times[branch.backlog.topic] * branch.limit for branch in request.branches) / SLOTS < 0.1


def test_no_job_is_prefetched_past_a_slow_topic() -> None:
    prefetch, run_times = AutoPrefetch(slots=1), {"ping": 0.001, "report": 2.0, "thumbnail": 0.05}
    for topic, seconds in list(run_times.items()) * STREAK_PER_JOB:
        with fake_claim(topic=topic) as claim:
            prefetch.record(claim, seconds)

    assert prefetch.plan([Backlog(0, topic) for topic in run_times], [], 0.0) == ([Backlog(0, "ping")], 3)


def after_streak(seconds: float) -> AutoPrefetch:
    """Return a policy that has seen a long streak of jobs of ``t`` that took this many *seconds*."""
    prefetch = AutoPrefetch(SLOTS, with_max_requeues=["fragile"])
    with fake_claim(topic="t") as claim:
        for _ in range(MAX_JOBS * STREAK_PER_JOB):
            prefetch.record(claim, seconds)
    return prefetch


def count_prefetched(prefetch: AutoPrefetch) -> int:
    return prefetch.plan([Backlog(0, "t")], [], 0.0)[1]


@pytest.mark.parametrize(("seconds", "count"), [(0.045, 4), (0.15, 0)])
def test_prefetch_is_what_can_start_soon(seconds: float, count: int) -> None:
    assert count_prefetched(after_streak(seconds)) == count


@pytest.mark.parametrize(
    ("attributes", "expires_at"), [({"topic": "fragile"}, None), ({"attempt": 2, "requeues": 1}, None), ({}, 1e10)]
)
def test_job_that_a_crash_would_harm_ends_the_streak(attributes: dict[str, Any], expires_at: float | None) -> None:
    prefetch = after_streak(0.001)

    with fake_claim(**attributes) as claim:
        claim_state(claim).expires_at = expires_at
        prefetch.observe(claim)

    assert (prefetch.may_wait(claim), count_prefetched(prefetch)) == (False, 0)


@pytest.mark.parametrize("seconds", [0.005, 0.03], ids=["idle host", "busy host"])
def test_unknown_topics_are_skipped_until_the_next_claim(seconds: float) -> None:
    prefetch, order = AutoPrefetch(SLOTS), BacklogOrder()
    known = ["a", "c", "d", "f", "g", "h"]
    for topic in known * STREAK_PER_JOB:
        with fake_claim(topic=topic) as claim:
            prefetch.record(claim, seconds)
    order.update({Backlog(0, topic): START for topic in "abcdefgh"}, complete=True)

    backlogs, count = prefetch.plan(order.backlogs(), [], 0.0)

    assert ([backlog.topic for backlog in backlogs], count) == (known, 6)
    with ExitStack() as stack:
        claims = [stack.enter_context(fake_claim(topic=topic)) for topic in known]
        order.record(order.request(count, backlogs), claims)
    backlogs, count = prefetch.plan(order.backlogs(), [], 0.0)
    assert ([backlog.topic for backlog in backlogs[:SLOTS]], count) == (["b", "e"], 0)


@pytest.mark.usefixtures("always_quick")
def test_jobs_that_do_not_start_are_returned_unchanged(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = create_worker(engine, make_queue, release)
    add_blocking_jobs(engine, 5)
    queue.start()
    eventually(lambda: count_by_state(engine) == {"done": QUICK_JOBS, "processing": 5})

    monkeypatch.undo()

    eventually(lambda: waiting_jobs(engine) == [(0, 0, True, True)] * (5 - SLOTS))
    await_statements(engine, "requeue_limit", 2)
    assert count_by_state(engine) == {"done": QUICK_JOBS, "processing": SLOTS, "pending": 5 - SLOTS}
    assert queue.metrics.requeued.labels("t", "prefetched")._value.get() == 5 - SLOTS


def processing(engine: Engine) -> int:
    return count_by_state(engine).get("processing", 0)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "topic", "history"),
    [
        pytest.param({}, "other", {}, id="unknown"),
        pytest.param({}, "t", {"seconds": 0.1}, id="slow"),
        pytest.param({"max_requeues": 3}, "t", {}, id="max_requeues"),
        pytest.param({"global_concurrency": 100}, "t", {}, id="global_concurrency"),
        pytest.param({"prefetch": 0}, "t", {}, id="off"),
    ],
)
def test_nothing_is_claimed_ahead(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, options: Any, topic: str, history: Any
) -> None:
    add_jobs(engine, *(brooq.Job("t", history) for _ in range(QUICK_JOBS)))
    if topic == "t":
        add_blocking_jobs(engine, 10, after_quick=0)
    create_worker(engine, make_queue, release, **options).start()
    eventually(lambda: count_by_state(engine).get("done") == QUICK_JOBS)

    if topic != "t":
        add_blocking_jobs(engine, 10, topic, after_quick=0)

    eventually(lambda: count_by_state(engine).get("processing", 0) >= SLOTS)
    await_statements(engine, "requeue_limit", 2)
    assert waiting_jobs(engine) == [(0, 0, True, False)] * (10 - SLOTS)


@pytest.mark.usefixtures("always_quick")
@pytest.mark.parametrize(
    "change",
    [
        "requeues = 1",
        pytest.param("expires_at = now() + interval '1h'", marks=pytest.mark.extended),
        pytest.param("payload = jsonb_build_array(repeat('x', 100000))", marks=pytest.mark.extended),
    ],
    ids=["requeued", "expiring", "large"],
)
def test_unusual_jobs_do_not_wait_for_a_slot(engine: Engine, make_queue: MakeQueue, change: str) -> None:
    jobs = add_jobs(engine, *(brooq.Job("t") for _ in range(QUICK_JOBS + 6)))
    unusual = jobs[QUICK_JOBS:]
    with engine.begin() as connection:
        connection.execute(text(f"UPDATE job SET {change} WHERE id = ANY(:ids)"), {"ids": unusual})
    queue = make_queue(engine, workers=1)
    order, claimed_beside = [], []

    @queue.handler("t")
    def handle(claim: brooq.Claim) -> None:
        order.append(claim.id)
        if claim.id in unusual:
            others = text("SELECT count(*) FROM job WHERE state = 'processing' AND id > :id")
            with engine.connect() as connection:
                claimed_beside.append(connection.scalar(others, {"id": claim.id}))

    with queue:
        eventually(all_settled(engine))

    assert claimed_beside == [0] * len(unusual)
    assert order == jobs


@pytest.mark.extended
@pytest.mark.usefixtures("always_quick")
@pytest.mark.parametrize("prefetch", ["auto", 10])
def test_hold_returns_the_jobs_of_its_topic(engine: Engine, make_queue: MakeQueue, prefetch: Any) -> None:
    queue = make_queue(engine, workers=1, prefetch=prefetch)
    calls: list[None] = []

    @queue.task
    def call(is_refused: bool) -> None:
        if is_refused:
            calls.append(None)
            eventually(lambda: count_by_state(engine).keys() == {"done", "processing"})
            raise brooq.Snooze("1h", hold="topic")

    add_jobs(engine, *(call.job(number >= QUICK_JOBS) for number in range(QUICK_JOBS + 3)))
    with queue:
        eventually(lambda: count_by_state(engine) == {"done": QUICK_JOBS, "pending": 3})

    assert len(calls) == 1


@pytest.mark.extended
def test_hold_returns_the_jobs_of_a_claim_in_progress(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, workers=2)
    is_claimed = threading.Event()
    calls: list[None] = []

    @queue.task
    def call() -> None:
        calls.append(None)
        is_claimed.wait(WAIT_TIMEOUT)
        raise brooq.Snooze("1h", hold="topic")

    @event.listens_for(engine, "after_cursor_execute")
    def delay_response(_connection: Any, cursor: Any, statement: str, *_: Any) -> None:
        if calls and "(want)s" in statement and cursor.rowcount and not is_claimed.is_set():
            is_claimed.set()
            eventually(lambda: (health := queue.health()) and not health.busy)

    add_jobs(engine, call.job())
    with queue:
        eventually(lambda: calls)
        add_jobs(engine, call.job())
        assert is_claimed.wait(WAIT_TIMEOUT)
        eventually(lambda: count_by_state(engine) == {"pending": 2})

    assert len(calls) == 1


@pytest.mark.extended
@pytest.mark.parametrize(
    "row", ["brooq_pause (topic) VALUES ('t')", "brooq_hold VALUES ('t', now() + interval '1h')"], ids=["pause", "hold"]
)
def test_jobs_of_a_stopped_topic_are_returned(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, row: str
) -> None:
    queue = make_queue(engine, workers=1, prefetch=10)
    queue.register("t", lambda _: release.wait(WAIT_TIMEOUT))
    add_jobs(engine, *(brooq.Job("t") for _ in range(3)))
    queue.start()
    eventually(lambda: processing(engine) == 3)

    with engine.begin() as connection:
        connection.execute(text(f"INSERT INTO {row}"))

    eventually(lambda: waiting_jobs(engine) == [(0, 0, True, True)] * 2, timeout=30)


@pytest.mark.extended
@pytest.mark.parametrize("waits_for", ["slot", "event loop"])
def test_job_does_not_start_after_its_lease(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, monkeypatch: pytest.MonkeyPatch, waits_for: str
) -> None:
    """After a freeze, a handler's thread can continue before the services do."""
    for service in (Heartbeat, Watchdog, Reaper):
        monkeypatch.setattr(service, "run_once", lambda _: 0.1)
    queue = make_queue(engine, workers=1 if waits_for == "slot" else 2, prefetch=5, lease="1s")
    started = []

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None:
        started.append(claim.id)
        release.wait(WAIT_TIMEOUT)  # blocks the loop

    first, second = add_jobs(engine, brooq.Job("t"), brooq.Job("t"))
    queue.start()
    eventually(lambda: started)
    with engine.begin() as connection:
        eventually(lambda: connection.scalar(text("SELECT max(locked_until) < clock_timestamp() FROM job")))
        connection.execute(text("UPDATE job SET state = 'done' WHERE id = :id"), {"id": second})

    release.set()

    eventually(lambda: (health := queue.health()) and not health.leases)
    assert set(started) == {first}
