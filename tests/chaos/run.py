"""A complete chaos run: the workload, the faults, two deployments and the report."""

from __future__ import annotations

import random
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sqlalchemy import Engine, create_engine

from sqlalchemy_brooq.migrations import migrate
from tests.chaos.audit import Audit, Auditor
from tests.chaos.faults import FaultCounts, FaultInjector
from tests.chaos.lifespans import count_logged_violations
from tests.chaos.operations import Operator
from tests.chaos.pool import WORKER_KINDS, WorkerPool
from tests.chaos.producer import Producer
from tests.chaos.workload import MAX_ATTEMPTS, SLOTS, create_tables
from tests.support.host import host_process
from tests.support.local_postgres import LocalPostgres
from tests.support.waiting import eventually

JOBS_LEFT_FOR_DEPLOY: Final = 200
"""Faults stop when this many jobs remain, so that the deployment has work to interrupt."""
_DEADLOCK: Final = re.compile(r"deadlock detected.*?(?=HINT:|\Z)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a run."""

    jobs: int = 3_000
    seconds: float = 0.15
    """The average duration of a handler."""
    kills: int = 60
    """Faults stop after this many kills, once each kind has occurred. This limits the duration on a busy machine."""
    seed: int = 0
    """Seed for choosing workers. Timing still varies between runs."""

    @property
    def slots(self) -> int:
        return len(WORKER_KINDS) * SLOTS


@dataclass(frozen=True, slots=True)
class Report:
    """The results of a run."""

    plan: Plan
    duration: float
    faults: FaultCounts
    audit: Audit
    enqueued: int
    """Jobs whose commit was confirmed to the producer."""
    producer_retries: int
    connect_failures: int
    killed_by_job: int
    crashes: tuple[str, ...]
    running_at_stop: int
    """Jobs that the workers held when the deployment stopped them."""
    held_after_stop: int
    exit_codes: tuple[int, ...]
    """The exit codes of all workers that were stopped gracefully."""
    processing: int
    """Jobs in ``processing`` after the last worker exited."""
    deadlocks: list[str]
    """The server's log entry for each deadlock, which names the statements."""
    logged_violations: dict[str, int]

    @property
    def lost(self) -> int:
        return self.audit.lost + self.enqueued - self.audit.jobs

    @property
    def violations(self) -> dict[str, int]:
        """The counts that should be zero but are not."""
        audit = self.audit
        counts = {
            "lost": self.lost,
            "duplicated": audit.duplicated,
            "updates of finished jobs": audit.terminal_updates,
            "invalid transitions": audit.invalid_transitions,
            "outcomes written by a worker that didn't hold the job": audit.unfenced_writes,
            "jobs requeued before their lease expired": audit.early_requeues,
            "jobs still held after a graceful stop": self.held_after_stop,
            "jobs left in processing at the end": self.processing,
            "workers that didn't stop cleanly": sum(exit_code != 0 for exit_code in self.exit_codes),
            "workers that exited unexpectedly": len(self.crashes) + max(0, self.killed_by_job - audit.poison_attempts),
            "exceeded concurrency limits": audit.exceeded_limits,
            "claims out of FIFO order": audit.reordered,
            "deadlocks": len(self.deadlocks),
            **audit.graph_violations,
            **audit.feature_violations,
            **self.logged_violations,
        }
        return {name: count for name, count in counts.items() if count}


def run(plan: Plan, directory: Path) -> Report:
    """Run *plan* on a new server, writing the workers' logs to *directory*."""
    with LocalPostgres(durable=False, settings={"max_connections": "300"}) as server:
        migrate(server.url())
        engine = create_engine(server.url(), pool_pre_ping=True, isolation_level="AUTOCOMMIT")
        try:
            with engine.connect() as connection:
                create_tables(connection)
            with host_process(engine):
                return _Run(plan, directory, server, engine).execute()
        finally:
            engine.dispose()


class _Run:
    def __init__(self, plan: Plan, directory: Path, server: LocalPostgres, engine: Engine) -> None:
        self._plan = plan
        self._server = server
        self._auditor = Auditor(engine)
        self._directory = directory
        transactional = engine.execution_options(isolation_level="READ COMMITTED")
        self._producer = Producer(transactional, plan.jobs)
        self._operator = Operator(transactional)
        self._pool = WorkerPool(server.url(), plan.seconds, directory)
        self._faults = FaultInjector(self._pool, server, engine, random.Random(plan.seed))

    def execute(self) -> Report:
        started = time.monotonic()
        self._producer.start()
        self._operator.start()
        try:
            with self._pool:
                self._pool.wait_until_ready()
                self._faults.run(
                    self._should_stop_faults, [self._is_past(1 / 3), self._is_past(2 / 3)], self._is_past(1 / 2)
                )
                eventually(self._is_poison_dead, message="the job that kills its process is still being retried")
                running, left, exit_codes = self._deploy()
                eventually(lambda: self._auditor.rejected_payloads() >= MAX_ATTEMPTS)
                exit_codes += self._pool.upgrade()
                eventually(self._is_done, message="some jobs did not finish", progress=self._auditor.done)
                duration = time.monotonic() - started
                exit_codes += self._pool.stop()
        finally:
            self._producer.stop()
            self._operator.stop()
        return Report(
            plan=self._plan,
            duration=duration,
            faults=self._faults.count,
            audit=self._auditor.audit(),
            enqueued=self._producer.enqueued,
            producer_retries=self._producer.retries,
            connect_failures=self._pool.connect_failures,
            killed_by_job=self._pool.killed_by_job,
            crashes=tuple(self._pool.crashes),
            running_at_stop=running,
            held_after_stop=left,
            exit_codes=tuple(exit_codes),
            processing=self._auditor.processing(),
            deadlocks=_DEADLOCK.findall(self._server.log.read_text(errors="replace")),
            logged_violations=count_logged_violations(self._directory),
        )

    def _should_stop_faults(self) -> bool:
        enough = self._faults.count.kills >= self._plan.kills and self._faults.count.has_every_kind
        return enough or (self._producer.finished and self._auditor.unfinished() <= JOBS_LEFT_FOR_DEPLOY)

    def _is_past(self, fraction: float) -> Callable[[], bool]:
        """Return a condition that is true after *fraction* of the jobs or, on a slow machine, of the kills."""
        jobs, kills = self._plan.jobs * fraction, self._plan.kills * fraction
        return lambda: self._faults.count.kills >= kills or self._auditor.done() >= jobs

    def _is_poison_dead(self) -> bool:
        self._pool.replace_exited()
        return self._auditor.is_poison_dead()

    def _is_done(self) -> bool:
        return self._producer.finished and not self._auditor.unfinished()

    def _deploy(self) -> tuple[int, int, list[int]]:
        """Restart all workers. Return the number of jobs that they held before and after, and their exit codes."""
        self._pool.wait_until_ready()
        workers = [worker.identity for worker in self._pool.workers]
        running = eventually(lambda: self._auditor.held_by(*workers), message="no job was left for the deployment")
        exit_codes = self._pool.stop()
        left = self._auditor.held_by(*workers)
        self._pool.start()
        return running, left, exit_codes
