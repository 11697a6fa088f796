"""Tasks for Celery's worker or for ours, as ``WORKER`` says. What happens is logged to the file ``events``."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import celery
from celery import signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.contrib.celery import Celery

engine = create_engine(os.environ["DATABASE_URL"])
session = scoped_session(sessionmaker(engine))
local = threading.local()
if os.environ["WORKER"] == "celery":
    app = celery.Celery("observed", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
else:
    app = Celery("observed", queue=brooq.Queue(engine), backend=os.environ["REDIS_URL"])


def note(event: str) -> None:
    with Path("events").open("a") as file:
        file.write(f"{event}\n")


def runs() -> int:
    return Path("events").read_text().split().count("run")


def note_signal(signal: Any, sender: Any = None, **_: Any) -> None:
    if getattr(sender, "name", "") not in ("commit", "celery.chord_unlock"):
        note(signal.name)


for name in ["task_prerun", "task_postrun", "task_success", "task_failure", "task_retry", "task_revoked"]:
    getattr(signals, name).connect(note_signal)
for name in ["celeryd_init", "worker_init", "worker_process_init", "worker_ready"]:
    getattr(signals, name).connect(note_signal)


@signals.worker_process_init.connect
def initialize(**_: Any) -> None:
    local.is_initialized = True


class Hooks(celery.Task):
    def before_start(self, *_: Any) -> None:
        note("run")

    def on_success(self, *_: Any) -> None:
        note("on_success")

    def on_failure(self, *_: Any) -> None:
        note("on_failure")

    def on_retry(self, *_: Any) -> None:
        note("on_retry")

    def after_return(self, *_: Any) -> None:
        note("after_return")
        session.remove()


def task(function: Any = None, **options: Any) -> Any:
    if function is None:
        return lambda function: task(function, **options)
    return app.task(function, name=function.__name__, base=Hooks, **options)


def write(name: str) -> None:
    session.execute(text("INSERT INTO ledger VALUES (:name)"), {"name": name})


def work(seconds: float) -> None:
    for _ in range(int(seconds * 100)):
        time.sleep(0.01)


@app.task(name="commit")
def commit() -> None:
    """Commit whatever an earlier task has left in the session."""
    session.commit()


@app.task(name="errback")
def errback(_request: Any, error: Exception, _traceback: Any) -> None:
    note(f"errback:{type(error).__name__}")


@task
def total(*values: Any) -> int:
    write("total")
    session.commit()
    return sum(sum(value) if isinstance(value, list) else value for value in values)


@task
def fail(kind: str) -> None:
    write("uncommitted")
    session.rollback()
    raise {"error": ValueError("boom"), "ignore": Ignore(), "reject": Reject("no"), "exit": SystemExit(3)}[kind]


@task(acks_late=True)
def requeue_once() -> None:
    if runs() == 1:
        raise Reject("later", requeue=True)


@task(autoretry_for=[OSError], max_retries=2, default_retry_delay=0)
def flaky(failures: int) -> None:
    if runs() <= failures:
        raise OSError("down")


@task(bind=True)
def replace(self: Any) -> None:
    raise self.replace(total.s(1, 2))


@task(time_limit=1)
def transfer(is_blocked: bool) -> None:
    write("debit")
    (time.sleep if is_blocked else work)(60)
    write("credit")
    session.commit()


@task(soft_time_limit=0.5)
def clean_up(is_blocked: bool) -> str:
    start = time.monotonic()
    try:
        (time.sleep if is_blocked else work)(5)
    except SoftTimeLimitExceeded:
        return "interrupted" if time.monotonic() - start < 5 else "interrupted after the call"
    return "finished"


@task(time_limit=1)
def hold_gil() -> None:
    re.match(r"(a+)+$", "a" * 64 + "!")


@task
def echo(value: Any) -> Any:
    return value


@task
def await_release() -> int:
    while not Path("release").exists():
        time.sleep(0.01)
    Path("release").unlink()
    return 1


@task
def slow() -> None:
    work(60)


@task
def crash() -> None:
    write("debit")
    os.kill(os.getpid(), signal.SIGKILL)


@task(acks_late=True)
def crash_late() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@task(acks_late=True, reject_on_worker_lost=True)
def crash_once() -> None:
    if runs() == 1:
        os.kill(os.getpid(), signal.SIGKILL)


@task
def wait_for_result() -> None:
    commit.AsyncResult("never").get(timeout=5)


@task
def use_thread() -> bool:
    if sys.version_info < (3, 14):
        asyncio.get_event_loop().run_until_complete(asyncio.sleep(0))
    return bool(local.is_initialized)


@task
def set_signal_handler() -> None:
    signal.signal(signal.SIGALRM, signal.SIG_DFL)


if os.environ["WORKER"] == "brooq":
    worker_queue = app.register_tasks()
