"""Claim planning: topic rotation, cursors, rescans and slot reservation."""

from __future__ import annotations

import random
import statistics
import threading
import time
from collections import Counter, deque
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.producer.notify import THROTTLE_INTERVAL
from sqlalchemy_brooq.worker.planner import ClaimPlanner, RoundRobin
from sqlalchemy_brooq.worker.store import ClaimRequest
from tests.support.waiting import WAIT_TIMEOUT, eventually

Ready = Counter[tuple[int, str]]

START = datetime(2026, 1, 1, tzinfo=UTC)


def make_claim(priority: int, topic: str, number: int = 0) -> Claim:
    available_at = START + timedelta(seconds=number)
    return Claim(UUID(int=number), topic, None, 1, 0, priority, START, available_at, START, "w", START)


def simulate_claim(request: ClaimRequest, ready: Ready) -> list[Claim]:
    """Simulate the claim statement: take jobs branch by branch, skipping those already taken."""
    taken: list[tuple[int, str]] = []
    for priority, topic, limit, skip, _ in request.branches:
        key = priority, topic
        remaining = ready[key] - taken.count(key) if skip else ready[key]
        taken += [key] * min(limit, remaining, request.want - len(taken))
    ready.subtract(taken)
    return [make_claim(*key) for key in taken]


@pytest.mark.slow
@given(st.integers(1, 30), st.integers(1, 40), st.booleans(), st.data())
def test_every_busy_topic_is_served_within_bound(
    topics: int, slots: int, overlapping: bool, data: st.DataObject
) -> None:
    names = [f"t{n}" for n in range(topics)]
    busy = names if overlapping else data.draw(st.lists(st.sampled_from(names), min_size=1, unique=True))
    round_robin = RoundRobin(names)
    round_robin.record(round_robin.request(slots), [make_claim(0, data.draw(st.sampled_from(names)))])
    ready = Counter({(0, name): 10_000 for name in busy})
    unserved = set(busy)

    iterations = 0
    request = round_robin.request(slots)
    while unserved:
        iterations += 1
        # One dispatcher makes a request before the other has its result.
        later = round_robin.request(slots) if overlapping else None
        claims = simulate_claim(request, ready)
        round_robin.record(request, claims)
        unserved -= {claim.topic for claim in claims}
        request = later or round_robin.request(slots)

    # The bound counts only topics with ready jobs.
    assert iterations <= -(-len(busy) // slots) + 1


@given(st.dictionaries(st.tuples(st.integers(-2, 2), st.sampled_from("abcde")), st.integers(1, 20)), st.integers(1, 30))
def test_slots_are_filled_in_priority_order(counts: dict[tuple[int, str], int], slots: int) -> None:
    claims = simulate_claim(RoundRobin("abcde").request(slots), Counter(counts))

    waiting = sorted((priority for (priority, _), number in counts.items() for _ in range(number)), reverse=True)
    assert sorted((claim.priority for claim in claims), reverse=True) == waiting[:slots]


def test_higher_priority_does_not_disturb_rotation() -> None:
    round_robin = RoundRobin(["a", "b", "c"])
    ready: Ready = Counter({(0, "b"): 100, (0, "c"): 100})
    taken: list[str] = []

    for number in range(6):
        if number % 2 == 0:
            ready[1, "a"] += 1
        request = round_robin.request(1)
        claims = simulate_claim(request, ready)
        round_robin.record(request, claims)
        taken += [claim.topic for claim in claims]

    assert taken == ["a", "b", "a", "c", "a", "b"]


def test_single_busy_topic_gets_every_slot() -> None:
    round_robin = RoundRobin([f"t{n}" for n in range(50)])

    assert len(simulate_claim(round_robin.request(100), Counter({(0, "t7"): 10_000}))) == 100


def test_single_slot_needs_one_branch_per_topic_and_priority() -> None:
    assert len(RoundRobin([f"t{n}" for n in range(50)]).request(1).branches) == 5 * 50


def cursors(request: ClaimRequest) -> set[tuple[int, str, int]]:
    return {
        (branch.priority, branch.topic, branch.after[1].int) for branch in request.branches if branch.after is not None
    }


def test_request_resumes_from_cursors() -> None:
    round_robin = RoundRobin(["a", "b"])
    round_robin.record(round_robin.request(3), [make_claim(0, "a", 1), make_claim(0, "a", 4), make_claim(-1, "b", 2)])

    assert cursors(round_robin.request(3, from_start=False)) == {(0, "a", 4), (-1, "b", 2)}
    assert cursors(round_robin.request(3)) == set()


def test_only_rescan_moves_cursor_backwards() -> None:
    round_robin = RoundRobin(["a"])
    round_robin.record(round_robin.request(1), [make_claim(0, "a", 1)])
    early, late = round_robin.request(1, from_start=False), round_robin.request(1, from_start=False)
    round_robin.record(late, [make_claim(0, "a", 8)])
    round_robin.record(early, [make_claim(0, "a", 5)])
    assert cursors(round_robin.request(1, from_start=False)) == {(0, "a", 8)}

    # A rescan that finds a job behind the cursor may have left more there.
    round_robin.record(round_robin.request(1), [make_claim(0, "a", 3)])
    assert cursors(round_robin.request(1, from_start=False)) == {(0, "a", 3)}


def test_reset_clears_cursors() -> None:
    round_robin = RoundRobin(["a"])
    round_robin.record(round_robin.request(1), [make_claim(0, "a", 1)])
    round_robin.reset_cursors()

    assert cursors(round_robin.request(1, from_start=False)) == set()


def test_priorities_are_probed_only_with_many_topics() -> None:
    few, many = RoundRobin("abcd"), RoundRobin("abcde")
    assert all(few.request(1).skip_probe)
    assert not any(many.request(1).skip_probe)

    many.record(many.request(1), [make_claim(1, "a", 1)])
    assert many.request(1, from_start=False).skip_probe == [False, True, False, False, False]


# -- ClaimPlanner


def take(planner: ClaimPlanner, now: float) -> ClaimRequest:
    request = planner.take(now)
    assert request is not None
    return request


def claim_full_batch(planner: ClaimPlanner, now: float, elapsed: float = 0.01) -> None:
    request = take(planner, now)
    planner.done(request, [make_claim(0, "t", n) for n in range(request.want)], now, now + elapsed)


def test_wakeup_triggers_rescan() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    started_at = time.monotonic()
    claim_full_batch(planner, started_at)
    later = take(planner, started_at + 0.1)
    assert not later.from_start
    planner.done(later, [make_claim(0, "t", n) for n in range(later.want)], started_at + 0.1, started_at + 0.1)

    planner.hint()
    assert take(planner, started_at + 0.3).from_start


def test_partial_batch_triggers_rescan() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    started_at = time.monotonic()
    claim_full_batch(planner, started_at)
    request = take(planner, started_at + 0.1)
    assert not request.from_start
    planner.done(request, [make_claim(0, "t", 0)], started_at + 0.1, started_at + 0.1)

    assert take(planner, started_at + 2).from_start


def test_rescan_happens_once_per_second() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    started_at = time.monotonic()
    claim_full_batch(planner, started_at)
    rescans = []
    for tenth in range(1, 31):
        request = take(planner, started_at + tenth / 10)
        planner.done(
            request,
            [make_claim(0, "t", n) for n in range(request.want)],
            started_at + tenth / 10,
            started_at + tenth / 10 + 0.01,
        )
        rescans.append(request.from_start)

    assert rescans.count(True) == 3


def test_reserved_slots_are_not_requested_twice() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 8, lambda: 8, 1.0)
    first = take(planner, 1.0)

    assert first.want == 8
    assert planner.take(3.0) is None
    planner.done(first, None, 1.0, 1.0)
    assert take(planner, 3.0).want == 8


def test_fast_scans_use_no_cursor() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    started_at = time.monotonic()
    claim_full_batch(planner, started_at, elapsed=0.001)

    assert take(planner, started_at + 0.1).from_start


def test_stop_waits_for_claim_in_progress() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    request = take(planner, 1.0)
    stopped = threading.Event()

    def stop() -> None:
        planner.stop()
        stopped.set()

    thread = threading.Thread(target=stop)
    thread.start()
    eventually(lambda: not planner._claiming)
    assert not stopped.wait(0.05)
    planner.done(request, [], 1.0, 1.0)
    assert stopped.wait(WAIT_TIMEOUT)
    thread.join()
    assert planner.take(9.0) is None


@pytest.mark.parametrize("suspend_first", [True, False])
def test_suspension_and_claims_are_mutually_exclusive(suspend_first: bool) -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 1.0)
    if suspend_first:
        assert planner.suspend()
        assert planner.take(1.0) is None
        planner.resume()
        assert planner.take(1.0) is not None
    else:
        request = take(planner, 1.0)
        assert not planner.suspend()
        planner.done(request, None, 1.0, 1.0)
        planner.claim_now()
        # A failed suspend() must not block claims, because it may never be retried.
        assert planner.take(9.0) is not None


def simulate_workers(workers: int, commits: list[float]) -> tuple[int, list[float]]:
    """Return the number of claims and the latencies for jobs of one producer. A claim takes half a millisecond."""
    planners = [ClaimPlanner(RoundRobin(["t"]), 10, lambda: 10, 600.0) for _ in range(workers)]
    future, shuffle = deque(commits), random.Random(0).shuffle
    ready: list[float] = []
    latencies: list[float] = []
    claims, notified_at = -workers, 0.0  # each worker claims once when it starts
    for step in range(round((commits[-1] + 0.1) * 2_000)):
        now = step / 2_000
        shuffle(planners)
        while future and future[0] <= now:
            ready.append(future.popleft())
            if now >= notified_at + THROTTLE_INTERVAL:
                notified_at = now
                for planner in planners:
                    planner.hint()
        for planner in planners:
            if request := planner.take(now):
                taken, ready = ready[: request.want], ready[request.want :]
                planner.done(request, [make_claim(0, "t")] * len(taken), now, now)
                latencies += [now - commit for commit in taken]
                claims += 1
    assert len(latencies) == len(commits)
    return claims, latencies


def test_twelve_workers_need_at_most_fifteen_claims_per_job() -> None:
    claims, latencies = simulate_workers(12, [0.1 + n / 30 for n in range(30)])

    assert claims <= 15 * 30
    assert max(latencies) < 0.001


def test_polling_follows_the_arrival_rate() -> None:
    _, latencies = simulate_workers(1, [0.1 + n / 1_000 for n in range(300)])

    assert statistics.median(latencies) < 0.001


def test_worker_that_found_nothing_claims_once_more() -> None:
    planner = ClaimPlanner(RoundRobin(["t"]), 4, lambda: 4, 600.0)
    planner.hint()
    planner.done(take(planner, 1.0), [], 1.0, 1.0)

    assert planner.take(1.0 + THROTTLE_INTERVAL) is None
    planner.done(take(planner, 1.1), [], 1.1, 1.1)
    assert planner.take(600.0) is None
