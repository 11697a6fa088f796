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
from tests.support.commands import COMMAND, RunningWorker, http_get, render_url
from tests.support.queues import add_jobs
from tests.support.supervisors import all_exited
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

pytestmark = pytest.mark.extended

APPLICATION: Final = """
import atexit, os, pathlib, re, time
import flask, flask_sqlalchemy, sqlalchemy, sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.flask import init_app

engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"])
queue = brooq.Queue(engine, brooq.Config(shutdown_grace=0))
patient = brooq.Queue(engine, brooq.Config(shutdown_grace="10m"))


def block(name):
    print("started", name, flush=True)
    while not pathlib.Path(name).exists():
        time.sleep(0.02)


@queue.task
def report(at_exit: str = ""):
    if at_exit == "sleep":
        atexit.register(time.sleep, 600)
    elif at_exit == "hold the GIL":
        atexit.register(re.match, "(a+)+b", "a" * 99)
    block("report")


@queue.task(attempt_timeout="100ms", max_execution_timeout="10m")
def slow():
    block("slow")


@queue.task
def convert():
    os.system("echo $$ started; exec sleep 300")


queue.register("exclusive", lambda _: block("exclusive"), global_concurrency=1)
queue.register("keyed", lambda _: block("keyed"), key_concurrency=1)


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


@pytest.mark.parametrize(
    ("command", "at_exit"),
    [
        ((*COMMAND, "run", "shop:queue"), "hold the GIL"),
        ((*COMMAND, "run", "shop:queue", "--processes", "1"), "sleep"),
        ((COMMAND[0], "-m", "flask", "--app", "shop", "brooq", "run"), "sleep"),
    ],
    ids=["GIL", "supervised", "flask"],
)
def test_abandoned_job_is_ready_soon_after_the_exit(
    tmp_path: Path, engine: Engine, command: tuple[str, ...], at_exit: str
) -> None:
    (job_id,) = add_jobs(engine, Job("report", {"at_exit": at_exit}))
    with start(tmp_path, engine, command=command) as worker:
        eventually(lambda: "started" in worker.out)
        assert worker.end(timeout=WAIT_TIMEOUT) == 1
        exited_at = now(engine)

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"], row["last_error"]) == ("pending", 0, 0, None)
    assert row["available_at"] - exited_at < timedelta(seconds=8)
    # The limit is that of the timer. A busy machine may take longer to notice the exit.
    assert row["available_at"] - row["updated_at"] > timedelta(seconds=6)
    assert exited_at - row["available_at"] < timedelta(seconds=3)


def test_abandoned_handler_keeps_its_limit_until_the_exit(tmp_path: Path, engine: Engine) -> None:
    ids = add_jobs(engine, Job("exclusive"), Job("keyed", concurrency_key="a"))
    with start(tmp_path, engine, "shop:queue") as worker:
        eventually(lambda: worker.out.count("started") == 2)
        assert worker.end(timeout=WAIT_TIMEOUT) == 1

    with engine.connect() as connection:
        topic_hold = connection.execute(select(HOLD.c.topic, HOLD.c.held_until)).one()
        key_hold = connection.execute(select(KEY.c.topic, KEY.c.free_at).where(KEY.c.is_hold)).one()
    rows = [job_row(engine, job_id) for job_id in ids]
    assert [tuple(topic_hold), tuple(key_hold)] == [(row["topic"], row["available_at"]) for row in rows]


def test_subprocess_does_not_outlive_a_killed_supervisor(tmp_path: Path, engine: Engine) -> None:
    add_jobs(engine, Job("convert"))
    with start(tmp_path, engine, "shop:queue", "--processes", "1") as supervisor:
        eventually(lambda: supervisor.out.endswith("started\n"))
        pid = int(supervisor.out.split()[-2])
        supervisor.process.kill()

        eventually(lambda: all_exited(pid))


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


def test_hung_handler_still_uses_its_attempt(tmp_path: Path, engine: Engine) -> None:
    (job_id,) = add_jobs(engine, Job("slow"))
    with start(tmp_path, engine, "shop:queue", QUEUE_WATCHDOG_GRACE="100ms", QUEUE_BACKOFF_BASE="1ms") as worker:
        eventually(lambda: "hung:" in worker.err)
        assert worker.end(timeout=WAIT_TIMEOUT) == 1

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"]) == ("failed", 1)
    assert row["available_at"] - row["updated_at"] > timedelta(seconds=6)
