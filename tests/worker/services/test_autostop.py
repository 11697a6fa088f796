"""``run --topic``, ``--burst``, ``--max-jobs`` and ``--max-memory``, and hard time limits."""

from __future__ import annotations

import itertools
import os
import signal
import sys
from collections import Counter
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import UUID

import pytest
from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.db.sql.burst import jobs_left
from sqlalchemy_brooq.migrations import migrate
from tests.support.commands import COMMAND, CommandResult, RunningWorker, invoke, render_url
from tests.support.graphs import chain
from tests.support.local_postgres import LocalPostgres
from tests.support.processes import is_alive
from tests.support.queues import count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

APP = """
import asyncio, ctypes, os, pathlib, subprocess, time
import sqlalchemy as sa
import sqlalchemy_brooq as brooq

queue = brooq.Queue(sa.create_engine(os.environ["DATABASE_URL"], poolclass=sa.NullPool))
leaked = []

def work(seconds=0):
    time.sleep(seconds)
    return os.getpid()

queue.task("mail.send")(work)
queue.task("mail.bulk")(work)
queue.task("limited", rate_limit="5/s")(work)
queue.task("ordered", fifo=True)(work)

@queue.task
def leak():
    leaked.append(b"x" * 50_000_000)
    return os.getpid()

@queue.task
def wait(name):
    pathlib.Path(f"{name}.started").touch()
    while not os.path.exists(name):
        time.sleep(0.02)
    return os.getpid()

@queue.task(attempt_timeout="1s", max_execution_timeout="1s", backoff=["1ms"])
def overrun():
    if brooq.current_claim().attempt == 1:
        child = subprocess.Popen(["sleep", "600"])
        pathlib.Path("child").write_text(str(child.pid))
        child.wait()

@queue.task(attempt_timeout="100ms", max_execution_timeout="100ms", max_attempts=1)
async def cancelable():
    await asyncio.sleep(600)

@queue.task(max_requeues=1)
def freeze():
    ctypes.PyDLL(None).sleep(600)

@queue.task
def crash():
    time.sleep(0.1)
    os.kill(os.getpid(), 9)

other = brooq.Queue(queue._state.database.engine, brooq.Config(shutdown_grace="8s"))
other.task("other.wait")(wait.__wrapped__)
"""


@pytest.fixture(autouse=True)
def _application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(APP)


def add(engine: Engine, *jobs: Job) -> list[UUID]:
    with Session(engine) as session, session.begin():
        session.add_all(jobs)
        return [job.id for job in jobs]


def execute(engine: Engine, statement: str) -> list[Any]:
    with engine.begin() as connection:
        result = connection.execute(text(statement))
        return list(result.scalars()) if result.returns_rows else []


def burst(engine: Engine, *options: str) -> CommandResult:
    return invoke("run", "shop:queue", "--burst", "--listen=off", *options, url=engine.url, cwd=Path.cwd())


def start(engine: Engine, *options: str, **variables: Any) -> RunningWorker:
    return RunningWorker("shop:queue", *options, cwd=Path.cwd(), DATABASE_URL=render_url(engine.url), **variables)


def states(engine: Engine, ids: list[UUID]) -> list[str]:
    return [job_row(engine, job_id)["state"] for job_id in ids]


def wait_for(engine: Engine, job_id: UUID, state: str) -> Any:
    return eventually(lambda: (row := job_row(engine, job_id))["state"] == state and row, message=f"not {state}")


def start_waiting(engine: Engine, name: str) -> tuple[UUID, int]:
    """Start a job that runs until the file *name* exists, and return its ID and the ID of its process."""
    (job_id,) = add(engine, Job("wait", {"name": name}))
    eventually(Path(f"{name}.started").exists)
    return job_id, int(job_row(engine, job_id)["locked_by"].split(":")[1])


def serving_pid(engine: Engine) -> int:
    return int(wait_for(engine, add(engine, Job("mail.send"))[0], "done")["result"])


def add_due_schedule(engine: Engine, seconds: float) -> None:
    with Session(engine) as session, session.begin():
        session.add(brooq.Schedule("tick", "mail.bulk", {"seconds": seconds}, every="1s"))
    execute(engine, "UPDATE brooq_schedule SET next_at = now() - interval '1h', fired_until = now() - interval '1h'")


# -- pools and bursts


def test_pool_serves_only_its_topics(engine: Engine) -> None:
    ids = add(engine, Job("mail.send"), Job("limited"), Job("mail.bulk"), Job("ordered"))
    result = burst(engine, "--topic=mail.*", "--topic=limited", "--exclude-topic=*.bulk")

    assert result.code == 0
    assert " serves limited, mail.send in " in result.out
    assert states(engine, ids) == ["done", "done", "pending", "pending"]


def test_pool_applies_max_requeues_of_other_topics(engine: Engine) -> None:
    add(engine, Job("freeze"))
    lease = "locked_by = 'gone', claimed_at = now(), locked_until = now()"
    execute(engine, f"UPDATE job SET state = 'processing', attempts = 2, requeues = 1, {lease}")

    assert burst(engine, "--topic=mail.*").code == 0
    assert count_by_state(engine) == {"dead": 1}


def test_invalid_options(engine: Engine) -> None:
    for options, message in [
        ("--topic=mail.* --topic=emial", "'emial' matches none"),
        ("--exclude-topic=emial", "'emial' matches none"),
        ("--exclude-topic=*", "no topic"),
        ("--reload", "--reload"),
        *((f"--max-memory={size}", f"got '{size}'") for size in ("300", "0MB", "1,5GB", "much")),
        *((f"--max-memory={size}", "only on the command line") for size in ("300M", "1.5GiB", "9kb")),
    ]:
        result = burst(engine, *options.split())
        assert (result.code, message in result.error) == (2, True), result


def test_burst_ignores_jobs_that_cannot_run(engine: Engine, session: Session) -> None:
    brooq.pause(session, "mail.bulk")
    session.commit()
    future, unserved = Job("mail.send", delay="1h"), Job("unserved")
    add(engine, future, unserved, Job("mail.bulk"), Job("mail.send", depends_on=[future, unserved]))
    for key in ("a", None):
        add(engine, Job("ordered", concurrency_key=key, delay="1h"))
        add(engine, Job("ordered", concurrency_key=key))
    add(engine, Job("mail.send", expires="1ms"))

    assert burst(engine).code == 0
    assert count_by_state(engine) == {"pending": 8, "canceled": 1}


def test_burst_waits_for_limits_and_children(engine: Engine) -> None:
    jobs = [Job("limited") for _ in range(4)]
    for _ in range(3):
        jobs.append(Job("ordered", concurrency_key="a", depends_on=list(jobs)))
    add(engine, *jobs, Job("mail.send", after=[Job("unserved", expires="1ms")]))

    assert burst(engine, "--wakeup=poll").code == 0
    assert count_by_state(engine) == {"done": 8, "canceled": 1}


@pytest.mark.parametrize("topic", ["mail.send", "ordered"])
def test_burst_waits_for_a_locked_job(engine: Engine, session: Session, topic: str) -> None:
    add(engine, Job(topic, concurrency_key="a", delay="1h"), Job(topic, concurrency_key="b"))
    session.execute(text("SELECT FROM job FOR UPDATE"))
    checks = itertools.count(1)

    def unlock_at_second_check() -> Any:
        if next(checks) == 2:
            session.rollback()
        return jobs_left()

    with patch("sqlalchemy_brooq.worker.worker.jobs_left", unlock_at_second_check):
        result = burst(engine, "--topic", topic)

    assert (result.code, count_by_state(engine)) == (0, {"done": 1, "pending": 1})


def test_burst_waits_for_the_delay_of_a_requeue(engine: Engine) -> None:
    ids = add(engine, Job("mail.send", delay="1s"), Job("ordered", delay="1s"), Job("mail.bulk", delay="1d"))
    execute(engine, "UPDATE job SET attempts = 2, requeues = 2")

    assert burst(engine).code == 0
    assert states(engine, ids) == ["done", "done", "pending"]


def test_burst_finishes_the_job_of_a_crashed_worker(engine: Engine) -> None:
    add(engine, Job("mail.send"))
    lease = "locked_by = 'gone', claimed_at = now(), locked_until = now() + interval '0.8s'"
    execute(engine, f"UPDATE job SET state = 'processing', attempts = 1, {lease}")

    assert burst(engine).code == 0
    assert count_by_state(engine) == {"done": 1}


@pytest.mark.slow
def test_burst_waits_only_for_releasable_children(engine: Engine) -> None:
    failed = chain(30, "unserved")
    add(engine, Job("mail.send", after=failed[-1:]), Job("mail.send", after=[Job("mail.send", delay="1h")]))
    execute(engine, "UPDATE job SET state = 'dead' WHERE topic = 'unserved' AND waits_for IS NULL")

    assert burst(engine).code == 0
    assert count_by_state(engine) == {"dead": 1, "canceled": 29, "done": 1, "pending": 2}


@pytest.mark.slow
def test_burst_fires_schedules_once(engine: Engine) -> None:
    add_due_schedule(engine, seconds=1.2)

    assert burst(engine).code == 0
    assert count_by_state(engine) == {"done": 1}


# -- recycling


@pytest.mark.slow
def test_max_jobs_in_a_burst_of_two_processes(engine: Engine) -> None:
    add_due_schedule(engine, seconds=3)  # longer than a stopping worker would wait
    add(engine, *(Job("mail.send", priority=-1) for _ in range(6)), Job("limited"))
    with start(engine, "--burst", "--processes=2", "--max-jobs=3", "--prefetch=9", "--shutdown-grace=0s") as worker:
        assert worker.process.wait(WAIT_TIMEOUT) == 0, worker.err

    assert execute(engine, "SELECT state || attempts FROM job") == ["done1"] * 8
    assert max(Counter(execute(engine, "SELECT result FROM job")).values()) == 3
    assert "ERROR" not in worker.err


@pytest.mark.slow
def test_leaking_handler_finishes_every_job_in_one_attempt(engine: Engine) -> None:
    add(engine, *(Job("leak") for _ in range(30)))
    with start(engine, "--burst", "--max-memory=300MB", "--prefetch=10", "--workers=4") as worker:
        assert worker.process.wait(4 * WAIT_TIMEOUT) == 0, worker.err

    assert execute(engine, "SELECT state || attempts FROM job") == ["done1"] * 30
    assert max(Counter(execute(engine, "SELECT result FROM job")).values()) <= 300 // 50 + 4


# -- hard time limits


@pytest.mark.slow
def test_overrunning_handler_is_killed_before_its_retry(engine: Engine) -> None:
    with start(engine, "--processes=1", "--workers=4", "--shutdown-grace=2s") as worker:
        (quick, pid), (slow, _) = start_waiting(engine, "quick"), start_waiting(engine, "slow")
        (overrun,) = add(engine, Job("overrun"))
        failed = wait_for(engine, overrun, "failed")
        Path("quick").touch()

        assert failed["available_at"] - failed["updated_at"] > timedelta(seconds=4)
        assert serving_pid(engine) != pid
        assert not is_alive(pid)
        assert not is_alive(int(Path("child").read_text()))
        Path("slow").touch()
        rows = [wait_for(engine, job_id, "done") for job_id in (quick, slow, overrun)]
        assert [(row["attempts"], row["result"] == pid) for row in rows] == [(1, True), (1, False), (2, False)]
        assert worker.end() == 0


@pytest.mark.slow
def test_hard_kill_refunds_the_jobs_of_every_queue(engine: Engine) -> None:
    Path("shop.py").write_text(APP + 'queue.reconfigure(shutdown_grace="0")')
    with start(engine, "shop:other", "--processes=1") as worker:
        (bystander,) = add(engine, Job("other.wait", {"name": "slow"}))
        eventually(Path("slow.started").exists)
        pid = serving_pid(engine)
        add(engine, Job("overrun"))
        eventually(lambda: not is_alive(pid))
        Path("slow").touch()

        row = wait_for(engine, bystander, "done")
        assert (row["attempts"], row["requeues"]) == (1, 0)
        assert worker.end() == 0


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_jobs_of_a_dead_process_are_requeued_at_once(engine: Engine, processes: int) -> None:
    with start(engine, f"--processes={processes}", "--lease=1h") as worker:
        worker.announcement()
        job_id, pid = start_waiting(engine, "slow")
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: not is_alive(pid))
        Path("slow").touch()

        row = wait_for(engine, job_id, "done")
        assert (row["attempts"], row["requeues"]) == (2, 1)
        assert worker.end() == 0


@pytest.mark.slow
def test_job_gets_away_from_one_that_kills_its_process(engine: Engine) -> None:
    crash, healthy = add(engine, Job("crash"), Job("mail.send", {"seconds": 0.3}))
    no_delay = "import sqlalchemy_brooq.cli.supervisor.parent as parent; parent.STABLE_UPTIME = 0"
    worker_command = [*COMMAND, "run", "shop:queue", "--lease=3s"]
    supervisor = (sys.executable, "-c", f"{no_delay}; parent.main({worker_command!r}, 1, None, None)")
    with start(engine, command=supervisor, QUEUE_POLL_INTERVAL="50ms"):
        assert wait_for(engine, healthy, "done")["requeues"] >= 2
        assert job_row(engine, crash)["state"] != "dead"


@pytest.mark.slow
def test_only_a_handler_that_ignores_its_cancel_is_killed(engine: Engine, session: Session) -> None:
    with start(engine, "--processes=1", "--shutdown-grace=1h", QUEUE_WATCHDOG_GRACE="300ms") as worker:
        job_id, pid = start_waiting(engine, "never")
        wait_for(engine, add(engine, Job("cancelable"))[0], "dead")
        assert serving_pid(engine) == pid

        brooq.cancel(session, job_id)
        session.commit()
        eventually(lambda: not is_alive(pid))
        assert serving_pid(engine) != pid
        assert worker.end() == 0


@pytest.mark.slow
def test_handler_that_holds_the_gil_ends_dead(engine: Engine) -> None:
    (frozen,) = add(engine, Job("freeze"))
    with start(engine, "--processes=2", "--lease=2s", QUEUE_REAPER_PERIOD="200ms") as worker:
        wait_for(engine, frozen, "dead")
        assert serving_pid(engine)
        eventually(lambda: worker.err.count("SIGKILL; replacing") >= 2)
        assert worker.end() == 0


@pytest.mark.slow
def test_outage_is_not_silence(postgres_server: LocalPostgres) -> None:
    engine = create_engine(postgres_server.url(), poolclass=NullPool)
    migrate(engine)
    with start(engine, "--processes=1", "--lease=2s", QUEUE_WATCHDOG_GRACE="500ms") as worker:
        _, pid = start_waiting(engine, "outage")
        postgres_server.stop("immediate")
        eventually(lambda: "hung" in worker.err)
        Path("outage").touch()
        postgres_server.start()

        assert serving_pid(engine) == pid
        assert worker.end() == 0
