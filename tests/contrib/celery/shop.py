"""An application for tests with real processes. Each task appends a line to the file ``calls``."""

from __future__ import annotations

import ctypes
import os
import re
import signal
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from celery.result import EagerResult, allow_join_result
from sqlalchemy import create_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.config import SETTINGS
from sqlalchemy_brooq.contrib.celery import Celery

if grace := os.environ.get("DEFAULT_GRACE"):
    object.__setattr__(SETTINGS["shutdown_grace"], "default", grace)

queue = brooq.Queue(create_engine(os.environ["DATABASE_URL"]))
redis = os.environ.get("REDIS_URL")
app = Celery("shop", queue=queue, queues=["celery", "mail"], broker=redis, backend=redis)


def note(line: str) -> None:
    with Path("calls").open("a") as file:
        file.write(f"{line}\n")


def block_once(name: str) -> None:
    is_first = not Path(name).exists()
    Path(name).touch()
    note(name)
    if is_first:
        time.sleep(600)


app.task(block_once, name="early")
app.task(block_once, name="late", acks_late=True)
app.task(block_once, name="limited", time_limit=0.2)
app.task(note, name="note")


@app.task(name="await")
def await_file(name: str) -> None:
    note(f"awaiting-{name}")
    while not Path(name).exists():
        time.sleep(0.01)


@queue.task(topic="native")
def native() -> None:
    note("native")
    brooq.current_claim().wait(600)


@app.task(name="backtrack", time_limit=0.5)
def backtrack() -> None:
    re.match(r"(a+)+$", "a" * 64 + "!")


@app.task(name="freeze")
def freeze(seconds: int) -> None:
    await_file("freeze")
    ctypes.PyDLL(None).sleep(seconds)


@app.task(name="crash", acks_late=True)
def crash() -> None:
    note("crash")
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="join")
def join(is_allowed: bool) -> None:
    with allow_join_result() if is_allowed else nullcontext():
        await_file("join")
        EagerResult("id", None, "SUCCESS").get()


@app.task(name="hop", bind=True)
def hop(self: Any, path: list[str]) -> list[str]:
    return [*path, f"{self.request.delivery_info['routing_key']} in {os.environ['WORKER']}"]


@app.task(name="move", bind=True)
def move(self: Any, path: list[str], queue: str) -> Any:
    if not self.request.retries:
        raise self.retry(queue=queue, countdown=0)
    return [*path, f"retry in {os.environ['WORKER']}"]


worker_queue = app.register_tasks()
