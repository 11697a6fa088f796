"""The order in which topics and priorities are served."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.claim import Claim
from sqlalchemy_brooq.worker.claiming.roundrobin import RoundRobin
from sqlalchemy_brooq.worker.store import Backlog, ClaimRequest
from tests.support.planning import make_claim, position

pytestmark = pytest.mark.extended


Ready = Counter[tuple[int, str]]


def simulate_claim(request: ClaimRequest, ready: Ready) -> list[Claim]:
    """Simulate the claim statement: take jobs branch by branch, skipping those already taken."""
    taken: list[tuple[int, str]] = []
    for key, limit, skip, _ in request.branches:
        remaining = ready[key] - taken.count(key) if skip else ready[key]
        taken += [key] * min(limit, remaining, request.want - len(taken))
    ready.subtract(taken)
    return [make_claim(*key) for key in taken]


def search(round_robin: RoundRobin, ready: Ready) -> RoundRobin:
    round_robin.update({Backlog(*key): position(0) for key in +ready}, complete=True)
    return round_robin


def claim_round(round_robin: RoundRobin, slots: int, ready: Ready) -> list[Claim]:
    request = round_robin.request(slots)
    claims = simulate_claim(request, ready)
    round_robin.record(request, claims)
    return claims


@given(st.integers(1, 60), st.integers(1, 40), st.data())
def test_every_busy_topic_is_served_within_bound(topics: int, slots: int, data: st.DataObject) -> None:
    ready = Counter({(0, f"t{n}"): 10_000 for n in range(topics)})
    round_robin = search(RoundRobin(), ready)
    claim_round(round_robin, data.draw(st.integers(1, 40)), ready)

    served = set()
    for _ in range(-(-topics // slots) + 1):
        served |= {claim.topic for claim in claim_round(search(round_robin, ready), slots, ready)}

    assert len(served) == topics


BACKLOGS = st.dictionaries(st.tuples(st.integers(-2, 2), st.sampled_from("abcdefghijklmnopqrst")), st.integers(0, 20))


@given(BACKLOGS, st.integers(1, 30))
def test_slots_are_filled_in_priority_order(counts: dict[tuple[int, str], int], slots: int) -> None:
    """A count of 0 is a backlog that another worker has emptied since the search."""
    round_robin, ready = search(RoundRobin(), Counter(counts.keys())), Counter(counts)
    claims: list[Claim] = []
    while len(claims) < slots and round_robin.backlogs():
        claims += claim_round(round_robin, slots - len(claims), ready)

    waiting = sorted((priority for (priority, _), number in counts.items() for _ in range(number)), reverse=True)
    assert [claim.priority for claim in claims] == waiting[:slots]
    assert set(+ready) <= set(round_robin.backlogs())


def test_higher_priority_does_not_disturb_rotation() -> None:
    round_robin = RoundRobin()
    ready: Ready = Counter({(0, "b"): 100, (0, "c"): 100})
    taken: list[str] = []

    for number in range(6):
        if number % 2 == 0:
            ready[1, "a"] += 1
        taken += [claim.topic for claim in claim_round(search(round_robin, ready), 1, ready)]

    assert taken == ["a", "b", "a", "c", "a", "b"]
