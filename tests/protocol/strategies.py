"""Hypothesis strategies for the arguments of the rules."""

from __future__ import annotations

from datetime import timedelta
from enum import Enum, auto
from typing import Final

from hypothesis import strategies as st

from sqlalchemy_brooq.models.outcomes import Outcome
from sqlalchemy_brooq.states import Event, Progress
from tests.protocol.faults import Fault
from tests.protocol.workers import GUARDED, REGULAR, TOPICS, Action

RELEASED: Final = Outcome(Event.REQUEUED, refund=True)
OUTCOMES: Final = {
    "done": Outcome(Event.DONE),
    "done with a result": Outcome(Event.DONE, result='{"n": 1}'),
    "failed": Outcome(Event.FAILED, timedelta(0), error="E: failed"),
    "preserved": Outcome(Event.FAILED, timedelta(0), error="E: preserved", refund=True),
    "dead": Outcome(Event.DEAD, error="E: dead"),
    "canceled": Outcome(Event.CANCELED, error="E: canceled"),
    "done without its payload": Outcome(Event.DONE, clear_payload=True),
    "snoozed with progress": Outcome(Event.REQUEUED, timedelta(hours=1), refund=True, progress=Progress(1, 2, None)),
    "requeued": RELEASED,
}


class ClaimSource(Enum):
    """The claims that a `StoreClient` presents as its own."""

    OWN = auto()
    STALE = auto()
    """Earlier claims, by any worker, of the jobs that it now holds."""
    OTHERS = auto()
    """Claims that other workers hold."""
    ANY = auto()


class Shutdown(Enum):
    GRACEFUL = auto()
    UNRESPONSIVE = auto()
    """The worker is stopped, but its handlers ignore the interruption."""
    EXITS = auto()
    """Like ``UNRESPONSIVE``, but the process is going to exit, as in a deploy."""
    KILLED = auto()


class Sender(Enum):
    """What the transaction that has sent a message does next."""

    COMMITS = auto()
    ROLLS_BACK = auto()
    STAYS_OPEN = auto()


class Obstacle(Enum):
    """What an operator has done to a topic since an idle worker last searched."""

    PAUSE = auto()
    OVERRIDE = auto()


WORKER = st.sampled_from([0, 1])
PICK = st.integers(0, 9)
"""An index into a list of candidates, modulo its length."""
PICKS = st.lists(PICK, max_size=4)
ALL: Final = range(1_000)
EXPIRING_LEASES = st.one_of(PICKS, st.just(ALL))
COMMIT = st.sampled_from([True, True, True, False])
SENDER = st.sampled_from([Sender.COMMITS, *Sender])
OBSTACLE = st.sampled_from([None, None, *Obstacle])
FAULT = st.sampled_from([None, *Fault])
RARE_FAULT = st.sampled_from([None, None, None, None, None, *Fault])
IMMEDIATE_FAULTS: Final = (Fault.BEFORE, Fault.AFTER)
SPEC = st.tuples(
    st.sampled_from(TOPICS),
    st.sampled_from([None, None, "k1", "k2"]),
    st.sampled_from([0, 0, -2, 1, 2]),
    st.sampled_from([timedelta(0), timedelta(0), timedelta(hours=1)]),
)
SPECS = st.lists(SPEC, min_size=1, max_size=4)
CLAIM_SOURCE = st.sampled_from(ClaimSource)
SETTLEMENTS = st.lists(st.tuples(CLAIM_SOURCE, PICK, st.sampled_from([*OUTCOMES])), max_size=4)
CLAIM_CHOICES = st.lists(st.tuples(CLAIM_SOURCE, PICK, st.none()), max_size=4)
HANDLER_STEPS = st.lists(
    st.tuples(
        PICK,
        st.sampled_from([action for action in Action if action is not Action.RAISE_INTERRUPTION]),
        st.sampled_from([None, None, *IMMEDIATE_FAULTS]),
    ),
    min_size=1,
    max_size=4,
)
HandlerStep = tuple[int, Action, Fault | None]
"""Which running handler finishes, what it does, and the fault that hits its commit."""
WORKER_TOPICS: Final = (TOPICS, (REGULAR, GUARDED))
