"""The queues that run the application in `tests.benchmark.applications`, such as ``applications:celery``."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib import import_module
from importlib.metadata import version
from types import ModuleType
from typing import Final, cast

from tests.benchmark import applications
from tests.benchmark.applications import CONCURRENCY, CORES, DATABASE_VARIABLE, QUICK, SLOW, VARIANT_VARIABLE
from tests.benchmark.contestants import Contestant, Kind, Parent
from tests.benchmark.environments import Environment
from tests.benchmark.tasks import CreateTables, EnqueueSingle, Progress

ORM: Final = ("SQLAlchemy[asyncio]==2.1.10", "psycopg[binary,pool]==3.3.11")


@dataclass(frozen=True)
class ApplicationSpec:
    """How to install and run the application on one queue."""

    label: str
    package: str
    module: str
    command: str
    """The arguments of ``python -m`` that start a worker, which does not log a line per job."""
    concurrent_options: str
    """The options that make it run `CONCURRENCY` jobs at a time."""
    defaults: str
    """What it runs at a time without those options, for the documentation."""
    guarantee: str
    requirements: tuple[str, ...] = ()
    variant: str = ""
    uses_redis: bool = False
    jobs: int = 2_000
    """The size of a backlog that takes a few seconds."""
    concurrent_commands: int = 1
    """How often the command is started with `concurrent_options`."""
    has_pickup: bool = True
    advised_workers: tuple[str, ...] = ()
    """The options of each worker command, as the queue's documentation advises for quick and slow jobs."""
    advice: str = ""
    """A description of that configuration, for the documentation."""


_BROOQ: Final = "sqlalchemy_brooq run {module}:queue --listen off --log-level warning"
_PER_PROCESS: Final = CONCURRENCY // CORES
_BROOQ_OPTIONS: Final = f"--workers {_PER_PROCESS}"
"""For one command per core. With ``--processes``, the second process would load while the first is being timed."""
_BROOQ_POOLS: Final = tuple(f"--pool {name} {_BROOQ_OPTIONS}" for name in (QUICK, SLOW))
_BROOQ_ADVICE: Final = f"a pool and a worker per task, with `{_BROOQ_OPTIONS}`"
_EXACTLY_ONCE: Final = "The job's writes and its outcome are one commit, so they happen exactly once."
_AT_LEAST_ONCE: Final = "At least once: a crash after the job's commit repeats it."

APPLICATIONS: Final[Mapping[str, ApplicationSpec]] = {
    "bare": ApplicationSpec(
        "no queue",
        "SQLAlchemy",
        "without_queue",
        "{module}",
        f"--processes {CORES} --threads {_PER_PROCESS}",
        "1 process with 2 threads",
        "None: it is a loop over the jobs' transactions.",
        has_pickup=False,
    ),
    "brooq": ApplicationSpec(
        "brooq, transactional",
        "sqlalchemy-brooq",
        "with_brooq",
        _BROOQ,
        _BROOQ_OPTIONS,
        "1 process with 2 threads",
        _EXACTLY_ONCE,
        concurrent_commands=CORES,
        advised_workers=_BROOQ_POOLS,
        advice=_BROOQ_ADVICE,
    ),
    "brooq-plain": ApplicationSpec(
        "brooq, own session",
        "sqlalchemy-brooq",
        "with_brooq",
        _BROOQ,
        _BROOQ_OPTIONS,
        "1 process with 2 threads",
        _AT_LEAST_ONCE,
        variant="plain",
        concurrent_commands=CORES,
        advised_workers=_BROOQ_POOLS,
        advice=_BROOQ_ADVICE,
    ),
    "pgqueuer": ApplicationSpec(
        "PgQueuer",
        "pgqueuer",
        "with_pgqueuer",
        "{module}",
        f"--max-concurrent-tasks {_PER_PROCESS} --batch-size {_PER_PROCESS // 2}",  # the largest batch that it allows
        "1 async process without a limit; jobs wait for the engine's pool",
        _AT_LEAST_ONCE,
        ("pgqueuer[asyncpg]==1.6.0", "asyncpg==0.32.0"),
        concurrent_commands=CORES,
        advised_workers=("",),  # "Performance tuning" has no advice for a mix, except for a limit per entrypoint
        advice=f"1 process, with `concurrency_limit={_PER_PROCESS}` for the slow task",
    ),
    "procrastinate": ApplicationSpec(
        "Procrastinate",
        "procrastinate",
        "with_procrastinate",
        "procrastinate --app {module}.app --log-level warning worker",
        f"--concurrency {_PER_PROCESS}",
        "1 async process, 1 job at a time",
        "After a crash, a job stays `doing` until your own periodic task retries it.",
        ("procrastinate==3.10.0",),
        jobs=800,
        concurrent_commands=CORES,
        # The guide to periodic tasks suggests queues, so that long tasks do not delay short ones.
        advised_workers=tuple(f"--queues {name} --concurrency {_PER_PROCESS}" for name in (QUICK, SLOW)),
        advice=f"a queue and a worker per task, with `--concurrency {_PER_PROCESS}`",
    ),
    "celery": ApplicationSpec(
        "Celery, Redis",
        "celery",
        "with_celery",
        "celery --app {module} worker",
        f"--concurrency {CONCURRENCY}",
        "prefork, 1 process per core",
        "A job is acknowledged before it runs, so a crash loses it. No result is stored.",
        ("celery[redis]==5.7.0",),
        uses_redis=True,
        # "Optimizing", section "Prefetch Limits"
        advised_workers=tuple(
            f"--queues {name} --hostname {name} --concurrency {_PER_PROCESS} --prefetch-multiplier {multiplier}"
            for name, multiplier in ((QUICK, 64), (SLOW, 1))
        ),
        advice=f"a queue and a worker per task, with `--concurrency {_PER_PROCESS}`; prefetch multipliers 64 and 1",
    ),
    "celery-brooq": ApplicationSpec(
        "Celery tasks on brooq",
        "sqlalchemy-brooq",
        "with_celery_on_brooq",
        _BROOQ,
        _BROOQ_OPTIONS,
        "1 process with 2 threads",
        "A task that has started does not run again: after a crash, its job is `dead`. No result is stored.",
        jobs=1_200,
        concurrent_commands=CORES,
        advised_workers=_BROOQ_POOLS,
        advice=f"a queue and a worker per task, with `{_BROOQ_OPTIONS}`",
    ),
    "dramatiq": ApplicationSpec(
        "Dramatiq, Redis",
        "dramatiq",
        "with_dramatiq",
        "dramatiq {module}",
        f"--processes {CORES} --threads {_PER_PROCESS}",
        "1 process per core, with 8 threads each",
        "At least once, as long as Redis keeps the job. No result is stored.",
        ("dramatiq[redis]==2.2.1",),
        uses_redis=True,
        # "Cookbook", section "Binding Worker Groups to Queues"
        advised_workers=tuple(f"--queues {name} --processes 1 --threads {_PER_PROCESS}" for name in (QUICK, SLOW)),
        advice=f"a queue and a worker per task, with `--processes 1 --threads {_PER_PROCESS}`",
    ),
}


class Application:
    """A contestant whose workers are started by the queue's own command."""

    spec = ""
    kind: Kind = "application"

    def __init__(self, application: ApplicationSpec) -> None:
        self.name = application.label
        self.tables = f"application {application.module}"
        self.application = application
        self._module = f"{applications.__name__}.{application.module}"
        self._environment = None
        if application.requirements:
            self._environment = Environment(f"{application.package}-orm", (*application.requirements, *ORM))

    @property
    def python(self) -> str:
        return self._environment.python() if self._environment else sys.executable

    def versions(self) -> Mapping[str, str]:
        package = self.application.package
        if self._environment is None:
            return {package: version(package)}
        self._environment.python()
        return {package: self._environment.versions()[package]}

    def worker_command(self, options: str) -> list[str]:
        return [self.python, "-m", *self.application.command.format(module=self._module).split(), *options.split()]

    def variables(self, url: str) -> dict[str, str]:
        return {DATABASE_VARIABLE: url, VARIANT_VARIABLE: self.application.variant}

    def set_up(self, url: str) -> None:
        from tests.benchmark.child import run_task

        run_task(cast(Contestant, self), CreateTables(url))

    def fill(self, url: str, count: int) -> None:
        from tests.benchmark.child import run_task

        run_task(cast(Contestant, self), EnqueueSingle(url, count))

    def create_tables(self, url: str) -> None:
        module = self._import(url)
        module.workload.create_tables()
        module.create_tables()

    def enqueue_single(self, task: EnqueueSingle, progress: Progress | None, parent: Parent) -> dict[str, float]:
        def numbers() -> Iterator[int]:
            started = time.monotonic()
            for number in range(task.count):
                time.sleep(max(0.0, started + number * task.interval - time.monotonic()))
                yield number
                if progress is not None:
                    progress.stamp(number)

        module = self._import(task.url)
        parent.wait_for_start()
        module.enqueue(numbers())
        return {}

    def _import(self, url: str) -> ModuleType:
        os.environ.update(self.variables(url))
        return import_module(self._module)


def create(variant: str) -> Contestant:
    if variant not in APPLICATIONS:
        raise ValueError(f"variant must be one of {', '.join(APPLICATIONS)}, got {variant!r}")
    return cast(Contestant, Application(APPLICATIONS[variant]))
