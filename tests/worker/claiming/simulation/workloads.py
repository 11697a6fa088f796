"""Tasks, the jobs that arrive for them, and random combinations of both. Times are in seconds."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

import sqlalchemy_brooq as brooq

ENDLESS: Final = 10**6
"""More jobs than any simulation runs."""


@dataclass(frozen=True)
class Task:
    topic: str
    seconds: float = 1.0
    """How long a job runs."""
    limits: Mapping[str, Any] = field(default_factory=dict)
    limit: brooq.Limit | None = None
    slow_jobs: range = range(0)
    """Which jobs run for `slow_seconds` instead. The first job that starts is number 0."""
    slow_seconds: float = 3_600.0
    timeout: float = 60.0
    """The time after which a running job is overdue."""

    @property
    def owner(self) -> str:
        """The name under which the task holds slots. The members of a `Limit` count as one task."""
        return self.limit.name if self.limit else self.topic


class Arrivals(NamedTuple):
    """A number of `jobs` that are enqueued together `at` some time, and again about `every` so many seconds."""

    topic: str
    jobs: int = ENDLESS
    priority: int = 0
    at: float = 0.0
    every: float | None = None


@dataclass(frozen=True)
class Workload:
    slots: int
    tasks: Sequence[Task]
    arrivals: Sequence[Arrivals] = ()
    prefetch: int | Literal["auto"] = "auto"
    statement_time: float = 0.001
    locked_claim_statements: int = 1
    """How many times longer a claim takes if it has to lock its limits."""
    jitter: float = 0.0
    """The fraction by which the duration of a job varies."""
    seed: int = 0

    def __str__(self) -> str:
        settings = {name: value for name, value in vars(self).items() if name not in {"tasks", "arrivals"}}
        return "\n".join(map(str, [settings, *self.tasks, *self.arrivals]))


class _Theme(NamedTuple):
    """A kind of application. A fault needs several unusual things, which a uniform choice would rarely combine."""

    slots: Sequence[int]
    seconds: Sequence[float]
    with_limits: float
    """The share of the tasks that have limits."""
    with_slow_jobs: float
    timeouts: Sequence[float] = (0.2, 0.5, 60)
    task_counts: Sequence[int] = (1, 2, 3, 3, 3, 4, 4, 4, 5, 6, 10, 20)
    with_priorities: Sequence[float] = (0, 0.5)
    """The possible shares of the tasks that do not have the default priority."""
    statement_milliseconds: Sequence[int] = (1, 2, 5, 5, 10, 10, 20)


_THEMES: Final = (
    # Jobs that are shorter than a claim, alone and beside reports.
    _Theme((2, 4, 8, 16), (0.001, 0.002, 0.005), with_limits=0.7, with_slow_jobs=0),
    _Theme((4, 8, 16), (0.001, 0.002, 0.002, 2), with_limits=0.7, with_slow_jobs=0),
    # A few slots, and providers that are sometimes slow.
    _Theme((2, 2, 3, 4), (0.002, 0.02, 0.05, 0.3), with_limits=0.1, with_slow_jobs=0.7),
    # An outage of every provider.
    _Theme((2, 3), (0.05, 0.3, 0.3), 0, 1, timeouts=(0.2,), task_counts=(2, 3), with_priorities=(0.5,)),
    # An overdue job beside jobs that end during the next claim.
    _Theme(
        (2,),
        (0.0005, 0.001, 0.001),
        with_limits=0,
        with_slow_jobs=0.5,
        timeouts=(0.2,),
        task_counts=(2, 3, 3),
        with_priorities=(1,),
        statement_milliseconds=(2, 5, 5),
    ),
    # Anything.
    _Theme((1, 2, 3, 4, 8, 16), (0.001, 0.005, 0.02, 0.3, 2, 7), with_limits=0.4, with_slow_jobs=0.2),
)
_LIMITS: Final[Sequence[dict[str, Any]]] = (
    *({"global_concurrency": jobs} for jobs in (1, 3, 20)),
    *({"local_concurrency": jobs} for jobs in (1, 3)),
    *({"rate_limit": f"{jobs}/s"} for jobs in (2, 20, 1000)),
)


def random_workload(seed: int) -> Workload:
    """Return the workload for *seed*."""
    rng = random.Random(seed)
    theme = rng.choice(_THEMES)
    durations = rng.sample(theme.seconds, rng.choice([2, 3, len(theme.seconds)]))
    limits = rng.sample(_LIMITS, rng.choice([1, 2, len(_LIMITS)]))
    shared = [brooq.Limit(name, **rng.choice(limits)) for name in ("crm", "mailer")]
    member_share, priority_share = rng.choice([0, 0.3, 0.9]), rng.choice(theme.with_priorities)

    def random_task(topic: str) -> Task:
        options: dict[str, Any] = {}
        if rng.random() < theme.with_limits:
            if rng.random() < member_share:
                options["limit"] = rng.choice(shared)
            if "limit" not in options or rng.random() < 0.2:
                options["limits"] = rng.choice(limits)
        if rng.random() < theme.with_slow_jobs:
            first = rng.choice([0, 0, 3])
            options["slow_jobs"] = range(first, first + rng.choice([1, 1, ENDLESS]))
            options["slow_seconds"] = rng.choice([2, 5, 10, 60])
            options["timeout"] = rng.choice(theme.timeouts)
        return Task(topic, rng.choice(durations), **options)

    def random_arrivals(topic: str) -> list[Arrivals]:
        priority = rng.choice([-1, 1, 1]) if rng.random() < priority_share else 0
        at = rng.choice([0, round(rng.uniform(0, 1), 3)])
        jobs, every = rng.choice([(ENDLESS, None)] * 4 + [(1, 0.2), (1, 1), (1, None), (3, None), (30, 2)])
        arrivals = [Arrivals(topic, jobs, priority, at, every)]
        if rng.random() < priority_share / 4:
            arrivals.append(Arrivals(topic, 1, priority + 1, at, every=0.5))
        return arrivals

    tasks = [random_task(f"t{number}") for number in range(rng.choice(theme.task_counts))]
    return Workload(
        rng.choice(theme.slots),
        tasks,
        [arrivals for task in tasks for arrivals in random_arrivals(task.topic)],
        prefetch=rng.choice(["auto", "auto", 0, 4]),
        statement_time=rng.choice(theme.statement_milliseconds) / 1000,
        locked_claim_statements=rng.choice([1, 3]),
        jitter=0.5,
        seed=seed,
    )
