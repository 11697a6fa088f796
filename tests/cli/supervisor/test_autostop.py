"""``run --topic``, ``--burst``, ``--max-jobs`` and ``--max-memory``, and hard time limits."""

from __future__ import annotations

import itertools
import os
import signal
import threading
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.db.sql.burst import jobs_left
from tests.support.graphs import chain
from tests.support.pool_app import burst, serving_pid, start, start_waiting, states, wait_for
from tests.support.processes import is_alive
from tests.support.queues import MakeQueue, add_jobs, count_by_state
from tests.support.run_options import start_with
from tests.support.schedules import run_sql
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


def add_due_schedule(engine: Engine, seconds: float) -> None:
    with Session(engine) as session, session.begin():
        session.add(brooq.Schedule("tick", "mail.bulk", {"seconds": seconds}, every="1s"))
    run_sql(engine, "UPDATE brooq_schedule SET next_at = now() - interval '1h', fired_until = now() - interval '1h'")


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_pool_applies_max_requeues_of_other_topics(engine: Engine) -> None:
    add_jobs(engine, Job("freeze"))
    lease = "locked_by = 'gone', claimed_at = now(), locked_until = now()"
    run_sql(engine, f"UPDATE job SET state = 'processing', attempts = 2, requeues = 1, {lease}")

    assert burst(engine, "--topic=mail.*").code == 0
    assert count_by_state(engine) == {"dead": 1}


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_burst_ignores_jobs_that_cannot_run(engine: Engine, session: Session) -> None:
    brooq.pause(session, "mail.bulk")
    session.commit()
    future, unserved = Job("mail.send", delay="1h"), Job("unserved")
    add_jobs(engine, future, unserved, Job("mail.bulk"), Job("mail.send", depends_on=[future, unserved]))
    for key in ("a", None):
        add_jobs(engine, Job("ordered", concurrency_key=key, delay="1h"))
        add_jobs(engine, Job("ordered", concurrency_key=key))
    add_jobs(engine, Job("mail.send", expires="1ms"))

    assert burst(engine).code == 0
    assert count_by_state(engine) == {"pending": 8, "canceled": 1}


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_burst_waits_for_limits_and_children(engine: Engine) -> None:
    jobs = [Job("limited") for _ in range(4)]
    for _ in range(3):
        jobs.append(Job("ordered", concurrency_key="a", depends_on=list(jobs)))
    add_jobs(engine, *jobs, Job("mail.send", after=[Job("unserved", expires="1ms")]))

    assert burst(engine, "--wakeup=poll").code == 0
    assert count_by_state(engine) == {"done": 8, "canceled": 1}


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
@pytest.mark.parametrize("topic", ["mail.send", "ordered"])
def test_burst_waits_for_a_locked_job(engine: Engine, session: Session, topic: str) -> None:
    add_jobs(engine, Job(topic, concurrency_key="a", delay="1h"), Job(topic, concurrency_key="b"))
    session.execute(text("SELECT FROM job FOR UPDATE"))
    checks = itertools.count(1)

    def unlock_at_second_check() -> Any:
        if next(checks) == 2:
            session.rollback()
        return jobs_left()

    with patch("sqlalchemy_brooq.worker.worker.jobs_left", unlock_at_second_check):
        result = burst(engine, "--topic", topic)

    assert (result.code, count_by_state(engine)) == (0, {"done": 1, "pending": 1})


def lose_workers(engine: Engine, requeues: int) -> None:
    """Give all jobs an expired lease, after as many earlier *requeues*."""
    lease = "locked_by = 'gone', claimed_at = now(), locked_until = now()"
    run_sql(engine, f"UPDATE job SET state = 'processing', attempts = {requeues + 1}, requeues = {requeues}, {lease}")


def test_burst_isolates_jobs_that_may_crash_it(engine: Engine, make_queue: MakeQueue) -> None:
    crashing, *_ = add_jobs(engine, *(Job("t") for _ in range(4)))
    lose_workers(engine, requeues=1)
    run_sql(engine, "UPDATE job SET requeues = 2 WHERE id = :id", id=crashing)
    queue, drained = make_queue(engine, lease="1h"), threading.Event()
    claimed: list[int] = []
    errors: list[str] = []
    queue.register("t", lambda _: claimed.append(count_by_state(engine)["processing"]))

    start_with(queue, burst=True, on_drained=drained.set, on_burst_error=errors.append)

    assert drained.wait(WAIT_TIMEOUT)
    assert (claimed, states(engine, [crashing])) == ([1, 1, 1], ["pending"])
    assert [str(crashing) in error for error in errors] == [True]


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_burst_runs_jobs_at_once_after_their_second_requeue(engine: Engine) -> None:
    ids = add_jobs(engine, Job("mail.send"), Job("ordered"), Job("limited"))
    lose_workers(engine, requeues=1)

    assert burst(engine, "--lease=1h").code == 0
    assert states(engine, ids) == ["done"] * 3


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
@pytest.mark.parametrize("requeues", [2, 5])
def test_burst_does_not_wait_for_a_requeued_job_that_snoozes(engine: Engine, requeues: int) -> None:
    ids = add_jobs(engine, Job("snooze"), Job("mail.send"))
    run_sql(engine, f"UPDATE job SET attempts = {requeues}, requeues = {requeues}")

    assert burst(engine).code == 0
    assert states(engine, ids) == ["pending", "done"]


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_burst_without_a_supervisor_leaves_a_crashing_job_behind(engine: Engine) -> None:
    crash, unserved = add_jobs(engine, Job("crash"), Job("unserved"))
    lose_workers(engine, requeues=2)
    add_jobs(engine, Job("mail.send"))
    with start(engine, "--burst", "--lease=10m", "--processes=0") as worker:
        assert worker.process.wait(WAIT_TIMEOUT) == 1

    assert count_by_state(engine) == {"pending": 2, "done": 1}
    assert f"Error: crash {crash} has lost its worker 3 times" in worker.err
    assert f"Error: unserved {unserved}" not in worker.err


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
@pytest.mark.parametrize(
    ("topic", "payload", "options"),
    [
        ("crash", {}, ["--processes=2", "--workers=3"]),
        ("leave", {"code": 2}, ["--max-jobs=2"]),
    ],
)
def test_burst_runs_the_jobs_beside_a_crashing_one(
    engine: Engine, topic: str, payload: dict[str, int], options: list[str]
) -> None:
    (crash,) = add_jobs(engine, Job(topic, payload, priority=1))
    others = add_jobs(engine, *(Job("mail.send", {"seconds": 0.5}) for _ in range(3)))
    with start(engine, "--burst", "--lease=10m", *options) as worker:
        assert worker.process.wait(WAIT_TIMEOUT) == 1

    assert states(engine, [crash, *others]) == ["pending", "done", "done", "done"]
    assert worker.err.count("Error: ") == worker.err.count(f"Error: {topic} {crash}") == 1


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_burst_ends_if_its_process_crashes_while_loading(engine: Engine) -> None:
    Path("shop.py").write_text("import os; os.kill(os.getpid(), 9)")
    with start(engine, "--burst", "--processes=2") as worker:
        assert worker.process.wait(WAIT_TIMEOUT) == 1


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_burst_does_not_wait_for_jobs_that_the_database_rejects(engine: Engine) -> None:
    add_jobs(engine, Job("mail.bulk"))
    lose_workers(engine, requeues=0)
    add_jobs(engine, Job("mail.bulk"), Job("mail.bulk", expires="1ms"), Job("mail.send"))
    run_sql(engine, "ALTER TABLE job ADD CHECK (topic <> 'mail.bulk') NOT VALID")

    assert burst(engine).code == 0
    assert count_by_state(engine) == {"processing": 1, "pending": 2, "done": 1}


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_burst_finishes_the_job_of_a_crashed_worker(engine: Engine) -> None:
    add_jobs(engine, Job("mail.send"))
    lease = "locked_by = 'gone', claimed_at = now(), locked_until = now() + interval '0.8s'"
    run_sql(engine, f"UPDATE job SET state = 'processing', attempts = 1, {lease}")

    assert burst(engine).code == 0
    assert count_by_state(engine) == {"done": 1}


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_burst_waits_only_for_releasable_children(engine: Engine) -> None:
    failed = chain(30, "unserved")
    add_jobs(engine, Job("mail.send", after=failed[-1:]), Job("mail.send", after=[Job("mail.send", delay="1h")]))
    run_sql(engine, "UPDATE job SET state = 'dead' WHERE topic = 'unserved' AND waits_for IS NULL")

    assert burst(engine).code == 0
    assert count_by_state(engine) == {"dead": 1, "canceled": 29, "done": 1, "pending": 2}


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_max_jobs_in_a_burst_of_two_processes(engine: Engine) -> None:
    add_due_schedule(engine, seconds=3)  # longer than a stopping worker would wait
    add_jobs(engine, *(Job("mail.send", priority=-1) for _ in range(6)), Job("limited"))
    with start(engine, "--burst", "--processes=2", "--max-jobs=3", "--prefetch=9", "--shutdown-grace=0s") as worker:
        assert worker.process.wait(WAIT_TIMEOUT) == 0, worker.err

    assert run_sql(engine, "SELECT state || attempts FROM job") == ["done1"] * 8
    assert max(Counter(run_sql(engine, "SELECT result FROM job")).values()) == 3
    assert "ERROR" not in worker.err


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_leaking_handler_finishes_every_job_in_one_attempt(engine: Engine) -> None:
    add_jobs(engine, *(Job("leak") for _ in range(30)))
    with start(engine, "--burst", "--max-memory=300MB", "--prefetch=10", "--workers=4") as worker:
        assert worker.process.wait(4 * WAIT_TIMEOUT) == 0, worker.err

    assert run_sql(engine, "SELECT state || attempts FROM job") == ["done1"] * 30
    assert max(Counter(run_sql(engine, "SELECT result FROM job")).values()) <= 300 // 50 + 4


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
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


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_job_gets_away_from_one_that_kills_its_process(engine: Engine) -> None:
    crash, healthy = add_jobs(engine, Job("crash"), Job("mail.send", {"seconds": 0.3}))
    with start(engine, "--lease=3s", QUEUE_POLL_INTERVAL="50ms"):
        assert wait_for(engine, healthy, "done")["requeues"] >= 1  # it has shared the first crash
        assert job_row(engine, crash)["state"] != "dead"


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_only_a_handler_that_ignores_its_cancel_is_killed(engine: Engine, session: Session) -> None:
    with start(engine, "--processes=1", "--shutdown-grace=1h", QUEUE_WATCHDOG_GRACE="300ms") as worker:
        job_id, pid = start_waiting(engine, "never")
        wait_for(engine, add_jobs(engine, Job("cancelable"))[0], "dead")
        assert serving_pid(engine) == pid

        brooq.cancel(session, job_id)
        session.commit()
        eventually(lambda: not is_alive(pid))
        assert serving_pid(engine) != pid
        assert worker.end() == 0


@pytest.mark.extended
@pytest.mark.usefixtures("pool_app")
def test_handler_that_holds_the_gil_ends_dead(engine: Engine) -> None:
    (frozen,) = add_jobs(engine, Job("freeze"))
    with start(engine, "--processes=2", "--lease=2s", QUEUE_REAPER_PERIOD="200ms") as worker:
        wait_for(engine, frozen, "dead")
        assert serving_pid(engine)
        eventually(lambda: worker.err.count("SIGKILL; restarting") >= 2)
        assert " in freeze\n" in worker.err
        assert worker.end() == 0


@pytest.mark.usefixtures("pool_app")
def test_pool_serves_only_its_topics(engine: Engine) -> None:
    ids = add_jobs(engine, Job("mail.send"), Job("limited"), Job("mail.bulk"), Job("ordered"))
    result = burst(engine, "--topic=mail.*", "--topic=limited", "--exclude-topic=*.bulk")

    assert result.code == 0
    assert " serves limited, mail.send in " in result.out
    assert states(engine, ids) == ["done", "done", "pending", "pending"]


@pytest.mark.usefixtures("pool_app")
def test_invalid_options(engine: Engine) -> None:
    for options, message in [
        ("--topic=mail.* --topic=emial", "'emial' matches none"),
        ("--exclude-topic=emial", "'emial' matches none"),
        ("--exclude-topic=*", "no topic"),
        ("--reload", "--reload"),
        ("--processes=0 --max-jobs=1", "--max-jobs needs a supervisor"),
        ("--processes=0 --max-memory=1GB", "--max-memory needs a supervisor"),
        *((f"--max-memory={size}", f"got '{size}'") for size in ("300", "0MB", "1,5GB", "much")),
        *((f"--max-memory={size}", "only on the command line") for size in ("300M", "1.5GiB", "9kb")),
    ]:
        result = burst(engine, *options.split())
        assert (result.code, message in result.error) == (2, True), result
