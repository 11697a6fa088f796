"""What may be done at each step: who does it, to which jobs, and what gets lost."""

from __future__ import annotations

from datetime import timedelta
from enum import Enum, auto
from typing import Final

from hypothesis import strategies as st

from sqlalchemy_brooq.states import Event, Outcome
from tests.protocol.wires import Fault
from tests.protocol.workers import (
    GUARDED,
    PLAIN,
    TOPICS,
    Act,
)

RELEASED: Final = Outcome(Event.REQUEUED, refund=True)
OUTCOMES: Final = {
    "done": Outcome(Event.DONE),
    "done with a result": Outcome(Event.DONE, result='{"n": 1}'),
    "failed": Outcome(Event.FAILED, error="E: failed"),
    "preserved": Outcome(Event.FAILED, error="E: preserved", refund=True),
    "dead": Outcome(Event.DEAD, error="E: dead"),
    "canceled": Outcome(Event.CANCELED, error="E: canceled"),
    "requeued": RELEASED,
}


class Which(Enum):
    """Whose claims a worker without a memory takes for its own."""

    ALIVE = auto()
    """Its own."""
    STALE = auto()
    """Earlier ones, by anybody, of the jobs that it holds now."""
    OTHERS = auto()
    """What others hold now."""
    ANY = auto()
    """All that anybody was ever told of."""


class End(Enum):
    """How a whole worker ends."""

    STOPPED = auto()
    STOPPED_UNHEARD = auto()
    """Its handlers ignore it."""
    KILLED = auto()


WORKER = st.sampled_from([0, 1])
PICK = st.integers(0, 9)
PICKS = st.lists(PICK, max_size=4)
ALL: Final = range(1_000)
LEASES = st.one_of(PICKS, st.just(ALL))
"""Those that run out."""
COMMIT = st.sampled_from([True, True, True, False])
FAULT = st.sampled_from([None, *Fault])
RARE_FAULT = st.sampled_from([None, None, None, None, None, *Fault])
CLEAR: Final = (Fault.BEFORE, Fault.AFTER)
SPEC = st.tuples(
    st.sampled_from(TOPICS),
    st.sampled_from([None, None, "k1", "k2"]),
    st.sampled_from([0, 0, -2, 1, 2]),
    st.sampled_from([timedelta(0), timedelta(0), timedelta(hours=1)]),
)
SPECS = st.lists(SPEC, min_size=1, max_size=4)
WHICH = st.sampled_from(Which)
SETTLES = st.lists(st.tuples(WHICH, PICK, st.sampled_from([*OUTCOMES])), max_size=4)
"""Which claims, and what is to be written about them."""
CHOICES = st.lists(st.tuples(WHICH, PICK, st.none()), max_size=4)
ACTS = st.lists(
    st.tuples(
        PICK,
        st.sampled_from([act for act in Act if act is not Act.OBEY]),
        st.sampled_from([None, None, *CLEAR]),
    ),
    min_size=1,
    max_size=4,
)
"""Which of the handlers that run, what it does, and what happens to its commit."""
Acting = tuple[int, Act, Fault | None]
SERVED: Final = (TOPICS, (PLAIN, GUARDED))
"""What the two whole workers serve."""
