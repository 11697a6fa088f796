"""Runs scenarios, and defines the runs that are published in the documentation.

Cases and contestants are interleaved within each repetition, so that background load affects them equally. Results are
therefore comparable within a run, but not between runs.
"""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Final

from tests.benchmark.contestants import load_contestant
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

    def command(self) -> str:
        """Return the equivalent command line."""
        words = ["python", "-m", "tests.benchmark", "--only", self.scenario, "--repeat", str(self.repeat)]
        for case in self.cases:
            words += ["--case", case]
        if self.scale != 1:
            words += ["--scale", f"{self.scale:g}"]
        for spec in self.contestants:
            words += ["--contestant", spec]
        return shlex.join(words)

    def run(self, server: Server) -> Iterator[Result]:
        """Take all measurements, continuing after failures."""
        scenario = SCENARIOS[self.scenario]
        cases = [case for case in scenario.cases if not self.cases or any(part in case.name for part in self.cases)]
        for repetition, case, contestant in product(range(self.repeat), cases, map(load_contestant, self.contestants)):
            if contestant.kind in scenario.kinds and (case.peers or contestant.kind not in {"peer", "producer"}):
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


PUBLISHED_PLANS: Final = {
    plan.scenario: plan
    for plan in (
        Plan("queues", (*OURS, "bare:100", "bare", *PEERS), 3),
        Plan("bulk", ("ours:async", "bare", *PEERS, "peers:awa"), 3, ["without keys"]),
        Plan("single", ("ours:async", "bare", *PEERS), 3),
        Plan("pickup", ("ours:async", "bare", *PEERS), 1, ["10 jobs/s"], 0.6),
        Plan("flow", (*OURS, "bare", FASTEST_PEER, "peers:chancy", "peers:oban"), 1),
        Plan("drain", (*OURS, "bare"), 7, ["10 slots, 1 process", "1 slot, 1 process"], 0.5),
        Plan("handlers", (*OURS, FASTEST_PEER), 1),
        Plan("retries", OURS, 1),
        Plan("commits", ("ours:async", "bare", FASTEST_PEER, "peers:oban"), 1),
        Plan("chains", ("ours:async",), 1),
        Plan("command", ("ours:command",), 2),
        Plan("history", ("ours:async",), 2),
        Plan("backlog", ("ours:async",), 1),
        Plan("snapshot", ("ours:async",), 1),
        Plan("wal", ("ours:async",), 1),
        Plan("idle", ("ours:async",), 1, ["1 worker"], 0.5),
        Plan("memory", ("ours:async",), 1),
    )
}
