"""Slow handlers and deploys, with real worker processes."""

from __future__ import annotations

import signal
import time
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

import pytest
from sqlalchemy import Engine, func, select

from sqlalchemy_brooq import Job
from sqlalchemy_brooq.models import HOLD, KEY
from tests.support.commands import COMMAND, RunningWorker, command_after, http_get, render_url
from tests.support.queues import add_jobs
from tests.support.supervisors import all_exited
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

APPLICATION: Final = """
import atexit, os, pathlib, re, threading, time
import flask, flask_sqlalchemy, sqlalchemy, sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.flask import init_app

engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine, brooq.Config(shutdown_grace=0))
patient = brooq.Queue(engine, brooq.Config(shutdown_grace="10m"))


def block(name):
    print("started", name, flush=True)
    while not pathlib.Path(name).exists():
        time.sleep(0.02)


def clean_up(name):
    print("cleaning up", name, flush=True)
    while os.environ.get("HANG") == name and not pathlib.Path("cleaned").exists():
        time.sleep(0.02)


@queue.lifespan
def resources():
    yield
    clean_up("lifespan")


atexit.register(clean_up, "atexit")


@queue.task
def report():
    if os.environ.get("HANG") == "thread":
        threading.Thread(target=time.sleep, args=[600], daemon=False).start()
    elif os.environ.get("HANG") == "GIL":
        atexit.register(re.match, "(a+)+b", "a" * 99)
    block("report")


@queue.task(attempt_timeout="1s", max_execution_timeout="1s")
def overrun():
    block("overrun")


@queue.task(attempt_timeout="100ms", max_execution_timeout="10m")
def slow():
    block("slow")


@queue.task
def convert():
    os.system("echo $$ started; exec sleep 300")


queue.register("exclusive", lambda _: block("exclusive"), global_concurrency=1)
queue.register("keyed", lambda _: block("keyed"), key_concurrency=1)
queue.register("ordered", lambda _: block("ordered"), fifo=True)


@patient.task
def export():
    block("export")


def create_app():
    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    init_app(queue, app, flask_sqlalchemy.SQLAlchemy(app))
    return app
"""


def start(directory: Path, engine: Engine, *arguments: str, **options: Any) -> RunningWorker:
    (directory / "shop.py").write_text(APPLICATION)
    return RunningWorker(*arguments, cwd=directory, DATABASE_URL=render_url(engine.url), **options)


def now(engine: Engine) -> datetime:
    with engine.connect() as connection:
        return connection.execute(select(func.clock_timestamp())).scalar_one()  # type: ignore[no-any-return]


@pytest.mark.extended
def test_slow_handlers_in_all_slots_finish(tmp_path: Path, engine: Engine) -> None:
    ids = add_jobs(engine, Job("slow"), Job("slow"))
    with start(tmp_path, engine, "shop:queue", "--listen", "127.0.0.1:0", QUEUE_WATCHDOG_GRACE="100ms") as worker:
        eventually(lambda: worker.err.count("hung:") == 2)
        time.sleep(1.5)  # the worker checks its slots once a second
        assert http_get(worker.url("/healthz"))[0] == 200
        (tmp_path / "slow").touch()

        eventually(lambda: [job_row(engine, job_id)["state"] for job_id in ids] == ["done"] * 2)
        assert worker.end() == 0
        assert 'set a longer limit on shop.slow, such as attempt_timeout="1h"' in worker.err


def assert_released(engine: Engine, before: Any) -> None:
    row = job_row(engine, before["id"])
    assert (row["state"], row["attempts"], row["requeues"], row["last_error"]) == ("pending", 0, 0, None)
    assert row["available_at"] == before["available_at"]


SHORT_EXIT: Final = """
from sqlalchemy_brooq.worker import options, worker
worker.INTERRUPT_TIMEOUT, options.CLEANUP_TIMEOUT = 0.01, 1.5
"""


def test_abandoned_job_is_released_between_the_cleanup_and_the_exit(tmp_path: Path, engine: Engine) -> None:
    (job_id,) = add_jobs(engine, Job("report"))
    before = job_row(engine, job_id)
    command = (*command_after(SHORT_EXIT), "run", "shop:queue", "--processes", "0")
    with start(tmp_path, engine, command=command, HANG="atexit") as worker:
        eventually(lambda: "started" in worker.out)
        stopped_at = now(engine)
        worker.process.terminate()
        eventually(lambda: "cleaning up atexit" in worker.out)
        (tmp_path / "report").touch()  # the handler returns, but too late
        assert worker.process.wait(WAIT_TIMEOUT) == 1

    assert_released(engine, before)
    assert job_row(engine, job_id)["updated_at"] - stopped_at >= timedelta(seconds=1.5)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "hang"),
    [
        ((*COMMAND, "run", "shop:queue"), "lifespan"),
        ((*COMMAND, "run", "shop:queue"), "thread"),
        ((*COMMAND, "run", "shop:queue", "--processes", "0"), "atexit"),
        ((COMMAND[0], "-m", "flask", "--app", "shop", "brooq", "run"), "atexit"),
    ],
    ids=["lifespan", "thread", "unsupervised", "flask"],
)
def test_abandoned_job_keeps_its_place(tmp_path: Path, engine: Engine, command: tuple[str, ...], hang: str) -> None:
    (job_id,) = add_jobs(engine, Job("report"))
    before = job_row(engine, job_id)
    with start(tmp_path, engine, command=command, HANG=hang) as worker:
        eventually(lambda: "started" in worker.out)
        assert worker.end(timeout=WAIT_TIMEOUT) == 1
        exited_at = now(engine)

    assert_released(engine, before)
    # The limit is a second. A busy machine may take longer to notice the exit.
    assert exited_at - job_row(engine, job_id)["updated_at"] < timedelta(seconds=2.5)
    assert worker.out.count("cleaning up atexit") == 1


@pytest.mark.extended
def test_abandoned_jobs_keep_their_limits_until_the_cleanup_ends(tmp_path: Path, engine: Engine) -> None:
    ids = add_jobs(engine, Job("exclusive"), Job("keyed", concurrency_key="a"), Job("ordered", concurrency_key="a"))
    rows = [job_row(engine, job_id) for job_id in ids]
    with start(tmp_path, engine, "shop:queue", "--workers=3", "--lease=3s", HANG="atexit") as worker:
        eventually(lambda: worker.out.count("started") == 3)
        worker.process.terminate()
        eventually(lambda: "cleaning up atexit" in worker.out)
        renewed = job_row(engine, ids[0])["locked_until"]
        assert renewed is not None
        eventually(lambda: job_row(engine, ids[0])["locked_until"] != renewed)
        assert [job_row(engine, job_id)["state"] for job_id in ids] == ["processing"] * 3
        (tmp_path / "cleaned").touch()
        assert worker.process.wait(WAIT_TIMEOUT) == 1

    for row in rows:
        assert_released(engine, row)
    with engine.connect() as connection:
        assert not connection.execute(select(HOLD)).all()
        assert not connection.execute(select(KEY).where(KEY.c.is_hold)).all()
    assert "Error: 3 handlers did not stop" in worker.err


@pytest.mark.extended
def test_failure_of_a_stuck_handler_is_written_although_the_cleanup_hangs(tmp_path: Path, engine: Engine) -> None:
    (job_id,) = add_jobs(engine, Job("overrun"))
    with start(tmp_path, engine, "shop:queue", HANG="lifespan") as worker:
        eventually(lambda: "cleaning up lifespan" in worker.out)
        assert job_row(engine, job_id)["state"] == "processing"
        eventually(lambda: "after retiring" in worker.err)

    assert "max_execution_timeout" in job_row(engine, job_id)["last_error"]


@pytest.mark.extended
def test_process_ends_while_an_exit_function_holds_the_gil(tmp_path: Path, engine: Engine) -> None:
    add_jobs(engine, Job("report"))
    with start(tmp_path, engine, "shop:queue", HANG="GIL") as worker:
        eventually(lambda: "started" in worker.out)
        assert worker.end(timeout=WAIT_TIMEOUT) == 1


@pytest.mark.extended
def test_process_ends_while_its_job_cannot_be_released(tmp_path: Path, engine: Engine) -> None:
    add_jobs(engine, Job("report"))
    with start(tmp_path, engine, "shop:queue") as worker, engine.connect() as connection:
        eventually(lambda: "started" in worker.out)
        connection.exec_driver_sql("LOCK TABLE job")
        assert worker.end(timeout=WAIT_TIMEOUT) == 1


@pytest.mark.extended
def test_subprocess_does_not_outlive_a_killed_supervisor(tmp_path: Path, engine: Engine) -> None:
    add_jobs(engine, Job("convert"))
    with start(tmp_path, engine, "shop:queue", "--processes", "1") as supervisor:
        eventually(lambda: supervisor.out.endswith("started\n"))
        pid = int(supervisor.out.split()[-2])
        supervisor.process.kill()

        eventually(lambda: all_exited(pid))


@pytest.mark.extended
def test_release_waits_for_the_other_queues(tmp_path: Path, engine: Engine) -> None:
    abandoned, finished = add_jobs(engine, Job("report"), Job("export"))
    with start(tmp_path, engine, "shop:queue", "shop:patient") as worker:
        eventually(lambda: worker.out.count("started") == 2)
        worker.process.send_signal(signal.SIGTERM)
        time.sleep(3)  # the first queue's grace period is over
        assert job_row(engine, abandoned)["state"] == "processing"
        (tmp_path / "export").touch()
        assert worker.process.wait(WAIT_TIMEOUT) == 1

    assert [job_row(engine, job_id)["state"] for job_id in (abandoned, finished)] == ["pending", "done"]


@pytest.mark.extended
def test_hung_handler_still_uses_its_attempt(tmp_path: Path, engine: Engine) -> None:
    (job_id,) = add_jobs(engine, Job("slow"))
    with start(tmp_path, engine, "shop:queue", QUEUE_WATCHDOG_GRACE="100ms", QUEUE_BACKOFF_BASE="1ms") as worker:
        eventually(lambda: "hung:" in worker.err)
        assert worker.end(timeout=WAIT_TIMEOUT) == 1

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"]) == ("failed", 1)
    assert row["available_at"] - row["updated_at"] < timedelta(seconds=1)
