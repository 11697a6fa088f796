"""The second part of the chaos run: ``brooq-worker run`` with jobs that hang or kill their process.

Only the command's own supervisor replaces processes here.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final
from uuid import UUID

from sqlalchemy import Engine, NullPool, create_engine, text

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.migrations import migrate
from tests.chaos.audit import UNFENCED_WRITES
from tests.chaos.workload import TABLES
from tests.support.commands import RunningWorker, render_url
from tests.support.local_postgres import LocalPostgres
from tests.support.processes import is_alive
from tests.support.queues import add_jobs, all_settled, count_rows
from tests.support.waiting import WAIT_TIMEOUT, eventually

HEALTHY_JOBS_PER_FAULT: Final = 30
LAST_HUNG_PROCESS: Final = text(
    "SELECT holder::int FROM transition JOIN job ON job.id = job_id WHERE topic = 'hang' AND new = 'dead'"
)
VIOLATIONS: Final = {
    "supervised jobs with the wrong outcome": """
        SELECT count(*) FROM job WHERE state <> CASE WHEN payload ? 'always' THEN 'dead' ELSE 'done' END""",
    "supervised jobs with lost or extra effects": """
        SELECT count(*) FROM job WHERE (SELECT count(*) FROM effect WHERE job_id = job.id) <> (state = 'done')::int""",
    "updates of finished supervised jobs": "SELECT count(*) FROM transition WHERE old IN ('done', 'dead')",
    "outcomes written by a supervised process that didn't hold the job": UNFENCED_WRITES,
}


@dataclass(frozen=True, slots=True)
class SupervisedReport:
    """The results of the supervised part."""

    jobs: int
    processes: int
    """Processes that ran jobs."""
    violations: dict[str, int]
    """The counts that should be zero but are not."""


def run_supervised(directory: Path) -> SupervisedReport:
    """Run the supervised part on a new server, writing the worker's log to *directory*."""
    with LocalPostgres(durable=False) as server:
        migrate(server.url())
        engine = create_engine(server.url(), poolclass=NullPool)
        with engine.begin() as connection:
            connection.execute(text(TABLES))
        url = render_url(server.url())
        with RunningWorker("tests.chaos.supervised_app:queue", cwd=directory, DATABASE_URL=url) as worker:
            worker.announcement()
            counts = _replace_during_outage(engine, server, worker, directory)
            _hang_and_crash(engine)
            counts["supervisors that didn't stop cleanly"] = int(worker.end(timeout=WAIT_TIMEOUT) != 0)
            with engine.connect() as connection:
                counts |= {name: connection.scalar(text(query)) for name, query in VIOLATIONS.items()}
                pids = connection.scalars(text("SELECT DISTINCT holder::int FROM transition WHERE holder <> ''")).all()
            counts["processes that outlived their supervisor"] = sum(map(is_alive, pids))
        violations = {name: count for name, count in counts.items() if count}
        return SupervisedReport(count_rows(engine, "job"), len(pids), violations)


def _replace_during_outage(
    engine: Engine, server: LocalPostgres, worker: RunningWorker, directory: Path
) -> dict[str, int]:
    """Let a job hang beside a long one, and kill the server while the next process loads. Count the violations."""

    def reruns(job_id: UUID) -> int:
        return len((directory / f"{job_id}.runs").read_text().split()) - 1

    for name in ("long", "start"):
        (directory / f"{name}.waiting").unlink(missing_ok=True)  # that of an earlier run
        (directory / f"{name}.hold").touch()
    (long,) = add_jobs(engine, Job("long"))
    eventually((directory / "long.waiting").exists)
    hung, *_ = add_jobs(engine, Job("hang", {}), *_healthy_jobs())
    eventually((directory / "start.waiting").exists, message="no replacement was started")
    add_jobs(engine, *_healthy_jobs())

    server.kill()
    (directory / "start.hold").unlink()
    eventually(lambda: "cannot reach the database" in worker.err, message="the replacement did not meet the outage")
    server.start()

    waiting = "job WHERE topic = 'healthy' AND state <> 'done'"
    eventually(lambda: not count_rows(engine, waiting), message="the replacement did not take over")
    overlaps = reruns(hung)
    (directory / "long.hold").unlink()
    eventually(all_settled(engine))
    return {"attempts beside a hung attempt of the same job": overlaps, "reruns of a hung job's neighbor": reruns(long)}


def _hang_and_crash(engine: Engine) -> None:
    for job in (
        Job("hang", {"always": True}),
        Job("crash", {}),
        Job("poison", {"always": True}),
        Job("crash", {"exit_code": 0}),
    ):
        add_jobs(engine, *_healthy_jobs(), job)
    eventually(all_settled(engine))
    # A job that hangs in its last attempt is dead before its process exits, and a stop in between is not clean.
    with engine.connect() as connection:
        hung = connection.scalars(LAST_HUNG_PROCESS).all()
    eventually(lambda: not any(map(is_alive, hung)), message="the process of a hung job did not exit")
    add_jobs(engine, *_healthy_jobs())
    eventually(all_settled(engine))


def _healthy_jobs() -> list[Job]:
    return [Job("healthy") for _ in range(HEALTHY_JOBS_PER_FAULT)]
