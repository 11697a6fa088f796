"""No task starves: the simulation with random workloads, and with those in which a task once did."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from typing import Any, Final

import pytest

import sqlalchemy_brooq as brooq
from tests.support.commands import environment
from tests.support.processes import ROOT
from tests.worker.claiming.simulation.worker import Simulation, run_seed
from tests.worker.claiming.simulation.workloads import ENDLESS, Arrivals, Task, Workload

extended: Final = pytest.mark.extended

DEFAULT_SEEDS: Final = 4
SEEDS: Final = 500
STATEMENT_TIME: Final = 0.01
SHORT: Final = STATEMENT_TIME / 5
"""The seconds of a job that ends during the next claim."""
FIRST: Final = range(1)

LIMITS: Final = [
    {"global_concurrency": 20},
    pytest.param({"local_concurrency": 20}, marks=extended),
    pytest.param({"rate_limit": "1000/s"}, marks=extended),
]


def simulate(slots: int, tasks: list[Task], *arrivals: Arrivals, prefetch: Any = "auto") -> Simulation:
    return Simulation(Workload(slots, tasks, arrivals, prefetch, STATEMENT_TIME, jitter=0.5))


@pytest.mark.parametrize(
    "seed", [*range(DEFAULT_SEEDS), *(pytest.param(n, marks=pytest.mark.slow) for n in range(DEFAULT_SEEDS, SEEDS))]
)
def test_random_workload(seed: int) -> None:
    run_seed(seed)


@extended
def test_seed_repeats_exactly_in_any_process() -> None:
    script = "from tests.worker.claiming.simulation.worker import run_seed\n"
    script += "print([[claim.id.int for claim in run_seed(seed).started] for seed in range(12)])"

    def run(hash_seed: str) -> bytes:
        variables = environment({"PYTHONHASHSEED": hash_seed})
        return subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, env=variables)

    assert run("1") == run("2")


@pytest.mark.parametrize("limits", LIMITS, ids=str)
@pytest.mark.parametrize("email_limits", [{}, {"global_concurrency": 5}], ids=["ordinary", "limited"])
def test_email_starts_beside_short_jobs_with_limits(limits: dict[str, Any], email_limits: dict[str, Any]) -> None:
    tasks = [*(Task(topic, SHORT, limits) for topic in "abc"), Task("email", 0.3, email_limits)]
    worker = simulate(8, tasks, *map(Arrivals, "abc"), Arrivals("email", 1, at=0.2), Arrivals("email", 1, at=0.7))

    assert worker.run(0.9)["email"] == 2


@pytest.mark.parametrize("limits", LIMITS, ids=str)
def test_slow_task_holds_its_share_beside_short_jobs_with_limits(limits: dict[str, Any]) -> None:
    tasks = [*(Task(topic, SHORT, limits) for topic in "abc"), Task("report", 2, limits)]
    worker = simulate(16, tasks, *(Arrivals(task.topic) for task in tasks))

    assert worker.run(4)["report"] >= 8


@pytest.mark.parametrize(
    "limit",
    [
        lambda _: {"limits": {"local_concurrency": 1}},
        lambda topic: {"limit": brooq.Limit(f"{topic}.limit", global_concurrency=1)},
        pytest.param(lambda _: {"limits": {"global_concurrency": 1}}, marks=extended),
        pytest.param(lambda topic: {"limit": brooq.Limit(f"{topic}.limit", local_concurrency=1)}, marks=extended),
    ],
    ids=["local", "shared global", "global", "shared local"],
)
def test_lower_priority_gets_only_the_slots_that_urgent_tasks_leave(limit: Callable[[str], dict[str, Any]]) -> None:
    tasks = [*(Task(topic, SHORT, **limit(topic)) for topic in "abc"), Task("report", 10)]
    worker = simulate(8, tasks, *(Arrivals(topic, priority=1) for topic in "abc"), Arrivals("report", at=0.2))

    worker.run(1)

    assert worker.held()["report"] == 5


@pytest.mark.parametrize(
    ("slots", "prefetch", "priority"),
    [(4, "auto", 0), (2, 4, 1), (2, 0, 1), pytest.param(8, 4, 0, marks=extended)],
)
def test_overdue_task_gets_ordinary_slots_beside_quick_jobs(slots: int, prefetch: Any, priority: int) -> None:
    tasks = [Task("email", 0.05, slow_jobs=FIRST, timeout=0.2), Task("quick", 0.05)]
    emails = Arrivals("email", 1, priority), Arrivals("email", 5, priority, at=3)

    assert simulate(slots, tasks, *emails, Arrivals("quick"), prefetch=prefetch).run(5)["email"] == 6


def test_job_for_the_spare_slot_leaves_a_slot_that_is_freed_during_its_claim() -> None:
    """Each quick job ends during the claim for the next, so the worker never sees that an ordinary slot is free."""
    tasks = [Task("email", 0.05, slow_jobs=FIRST, timeout=0.2), Task("quick", STATEMENT_TIME / 2)]
    arrivals = Arrivals("email", 1, priority=1), Arrivals("email", 5, priority=1, at=1), Arrivals("quick")
    worker = Simulation(Workload(2, tasks, arrivals, 0, STATEMENT_TIME))

    assert worker.run(2)["email"] == 6


@pytest.mark.parametrize("later", [[], [Arrivals("email", priority=-1, at=0.35)]], ids=["no job", "less urgent jobs"])
def test_other_tasks_prefetch_while_an_overdue_task_is_due_no_slot(later: list[Arrivals]) -> None:
    tasks = [Task("email", slow_jobs=FIRST, timeout=0.2), Task("quick", SHORT)]
    worker = simulate(2, tasks, Arrivals("email", 1), Arrivals("quick", at=0.3), *later, prefetch=10)

    worker.run(0.6)

    assert worker.table.claims[-1]["quick"] > 2


@pytest.mark.parametrize("first_jobs", [2, 1], ids=["in the spare slot", "beside its job in the spare slot"])
def test_task_that_begins_to_hang_does_not_take_every_slot(first_jobs: int) -> None:
    """The second task's job in the spare slot is overdue if it is that task's first job, and otherwise is not yet."""
    tasks = [Task("first", 2, timeout=0.2), Task("second", 60, timeout=1.5), Task("email", 0.05)]
    second = Arrivals("second", 1, at=0.3), Arrivals("second", at=1.5)
    worker = Simulation(Workload(2, tasks, [Arrivals("first", first_jobs), *second, Arrivals("email", 1, at=4)]))

    assert worker.run(5) == {"first": first_jobs, "second": 2, "email": 1}


@extended
@pytest.mark.parametrize(("limit", "emails"), [(None, 0), (brooq.Limit("provider", global_concurrency=50), 1)])
def test_tasks_of_one_provider_leave_the_spare_slot_only_if_they_share_a_limit(
    limit: brooq.Limit | None, emails: int
) -> None:
    tasks = [*(Task(topic, 300, limit=limit, timeout=1) for topic in "abc"), Task("email", 0.05)]
    worker = simulate(2, tasks, *map(Arrivals, "abc"), Arrivals("email", 1, at=5))

    assert worker.run(10)["email"] == emails


@extended
@pytest.mark.parametrize(("bulk_priority", "reports"), [(0, 1), (-1, 2)])
def test_task_with_a_slow_job_gets_the_second_of_two_slots_only_from_a_lower_priority(
    bulk_priority: int, reports: int
) -> None:
    tasks = [Task("report", 0.05, slow_jobs=FIRST), Task("bulk", 0.05)]
    worker = simulate(
        2, tasks, Arrivals("report", 1), Arrivals("report", 1, at=1), Arrivals("bulk", ENDLESS, bulk_priority)
    )

    assert worker.run(5)["report"] == reports


def test_spare_slot_is_free_again_in_the_next_outage() -> None:
    """The report got the spare slot during the first outage, and still runs in the second."""
    tasks = [Task("sms", 1, slow_jobs=range(2, ENDLESS), timeout=0.2), Task("report", 60), Task("email", 0.05)]
    arrivals = Arrivals("sms", 2), Arrivals("report", 1, at=0.5), Arrivals("sms", at=2), Arrivals("email", 1, at=3)

    assert Simulation(Workload(2, tasks, arrivals)).run(4) == {"sms": 3, "report": 1, "email": 1}
