"""Automatic prefetch: a worker claims ahead only the jobs that it can start soon."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from typing import Any

import pytest
from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.testing import fake_claim
from sqlalchemy_brooq.worker.claiming.prefetch import MAX_JOBS, STREAK_PER_JOB, AutoPrefetch
from sqlalchemy_brooq.worker.claiming.roundrobin import RoundRobin
from sqlalchemy_brooq.worker.store import START, Backlog
from tests.support.prefetching import QUICK_JOBS, SLOTS, add_blocking_jobs, create_worker, waiting_jobs
from tests.support.queues import MakeQueue, count_by_state
from tests.support.recording import await_statements
from tests.support.waiting import eventually


def test_auto_is_the_default() -> None:
    assert brooq.Config().prefetch == brooq.Config.from_env({"QUEUE_PREFETCH": "auto"}).prefetch == "auto"
    assert brooq.Config.from_env({"QUEUE_PREFETCH": "0"}).prefetch == 0


@pytest.mark.parametrize("value", ["5", -1, True])
def test_invalid_setting(value: Any) -> None:
    with pytest.raises(brooq.ConfigError, match=f"prefetch.*'auto'.*{value}"):
        brooq.Config(prefetch=value)


def test_one_slower_topic_does_not_end_prefetching() -> None:
    prefetch = AutoPrefetch(SLOTS)
    run_times = {"slower": 0.03, **{f"t{number}": 0.0002 for number in range(199)}}
    for topic, seconds in list(run_times.items()) * STREAK_PER_JOB:
        with fake_claim(topic=topic) as claim:
            prefetch.record(claim, seconds)
    round_robin = RoundRobin()
    round_robin.update({Backlog(0, topic): START for topic in run_times}, complete=True)

    backlogs, count = prefetch.plan(round_robin.backlogs(), [], 0.0)

    request = round_robin.request(count, backlogs, equal_shares=prefetch.equal_shares)
    assert count == MAX_JOBS
    assert sum(run_times[branch.backlog.topic] * branch.limit for branch in request.branches) / SLOTS < 0.1


@pytest.mark.parametrize("seconds", [0.005, 0.03], ids=["idle host", "busy host"])
def test_unknown_topics_are_skipped_until_the_next_claim(seconds: float) -> None:
    prefetch, round_robin = AutoPrefetch(SLOTS), RoundRobin()
    known = ["a", "c", "d", "f", "g", "h"]
    for topic in known * STREAK_PER_JOB:
        with fake_claim(topic=topic) as claim:
            prefetch.record(claim, seconds)
    round_robin.update({Backlog(0, topic): START for topic in "abcdefgh"}, complete=True)

    backlogs, count = prefetch.plan(round_robin.backlogs(), [], 0.0)

    assert ([backlog.topic for backlog in backlogs], count) == (known, 6)
    with ExitStack() as stack:
        claims = [stack.enter_context(fake_claim(topic=topic)) for topic in known]
        round_robin.record(round_robin.request(count, backlogs, equal_shares=True), claims)
    backlogs, count = prefetch.plan(round_robin.backlogs(), [], 0.0)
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
