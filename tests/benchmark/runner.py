"""Runs scenarios, and defines the runs that are published in the documentation.

Cases and contestants are interleaved within each repetition, so that background load affects them equally. Results are
therefore comparable within a run, but not between runs.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Final

from tests.benchmark.contestants import Contestant, load_contestant
from tests.benchmark.contestants.applications import APPLICATIONS
from tests.benchmark.scenarios import SCENARIOS, Case
from tests.benchmark.server import Server
from tests.benchmark.trial import Metrics, Trial

OURS: Final = ("ours:async", "ours:threads")
FASTEST_PEER: Final = "peers:pgqueuer-asyncpg"
PEERS: Final = (
    FASTEST_PEER,
    "peers:pgqueuer-psycopg",
    "peers:chancy",
    "peers:oban",
    "peers:beanqueue",
    "peers:procrastinate",
)


@dataclass(frozen=True)
class Result:
    """One measurement, as stored in JSON. If it failed, ``error`` is set and ``figures`` is empty."""

    scenario: str
    case: str
    contestant: str
    repetition: int
    figures: Metrics
    seconds: float
    error: str | None = None


@dataclass(frozen=True)
class Plan:
    """How to run one scenario. *cases* selects cases by substring, and *scale* multiplies all sizes."""

    scenario: str
    contestants: Sequence[str]
    repeat: int
    cases: Sequence[str] = ()
    scale: float = 1.0

    def measurements(self) -> list[tuple[Case, Contestant]]:
        """Pair each selected case with each contestant that the scenario applies to."""
        scenario = SCENARIOS[self.scenario]
        cases = [case for case in scenario.cases if not self.cases or any(part in case.name for part in self.cases)]
        contestants = map(load_contestant, self.contestants)
        return [
            (case, contestant) for case, contestant in product(cases, contestants) if contestant.kind in scenario.kinds
        ]

    def run(self, server: Server, repetition: int) -> Iterator[Result]:
        """Take the measurements of one repetition, continuing after failures."""
        for case, contestant in self.measurements():
            yield self._measure(Trial(server, contestant, self.scale), case, repetition)

    def _measure(self, trial: Trial, case: Case, repetition: int) -> Result:
        scenario = SCENARIOS[self.scenario]
        started = time.monotonic()
        try:
            values, error = scenario.measure(trial, **case.arguments), None
        except Exception as exception:
            values, error = {}, f"{type(exception).__name__}: {exception}"
        metrics = {
            name: round(values[name], 4) for name in scenario.metrics if not math.isnan(values.get(name, math.nan))
        }
        seconds = round(time.monotonic() - started, 1)
        return Result(self.scenario, case.name, trial.contestant.name, repetition, metrics, seconds, error)


def run_plans(plans: Sequence[Plan], server: Server, deadline: float = math.inf) -> Iterator[Result]:
    """Run every plan once, then repeat them in rounds, skipping repetitions that would end after *deadline*."""
    durations: dict[str, float] = {}
    for repetition, plan in product(range(max(plan.repeat for plan in plans)), plans):
        started = time.monotonic()
        if repetition == 0 or (repetition < plan.repeat and started + durations[plan.scenario] < deadline):
            yield from plan.run(server, repetition)
            durations[plan.scenario] = time.monotonic() - started


#: The plans that need repetitions most come first.
PUBLISHED_PLANS: Final = {
    plan.scenario: plan
    for plan in (
        Plan("application", [f"applications:{name}" for name in APPLICATIONS], 3),
        Plan("queues", (*OURS, "bare", *PEERS), 3),
        Plan("everyday", ("ours:threads",), 3),
        # The adapters of chancy and oban always set a concurrency.
        Plan("defaults", (*OURS, FASTEST_PEER, "peers:beanqueue", "peers:procrastinate"), 3),
        Plan("flow", ("ours:async", FASTEST_PEER), 3),
        Plan("bulk", ("ours:async", "bare", *PEERS, "peers:awa"), 3, scale=0.5),
        Plan("single", ("ours:async", "bare", *PEERS), 3, scale=0.4),
        Plan("pickup", ("ours:async", "bare", *PEERS), 3, scale=0.25),
        Plan("mixed", [f"applications:{name}" for name, spec in APPLICATIONS.items() if spec.advised_workers], 1),
        Plan("fleet", ("ours:async",), 1),
        Plan("idle", ("ours:command",), 1),
    )
}
