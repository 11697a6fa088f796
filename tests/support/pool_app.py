"""An application for tests of pools, bursts and hard time limits. The fixture ``pool_app`` writes it as ``shop.py``."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from uuid import UUID

from sqlalchemy import Engine

from sqlalchemy_brooq import Job
from tests.support.commands import CommandResult, RunningWorker, invoke, render_url
from tests.support.queues import add_jobs
from tests.support.waiting import eventually, job_row

APP = """
import asyncio, contextlib, ctypes, os, pathlib, resource, subprocess, time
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

queue.task("late", attempt_timeout="1s", max_execution_timeout="1s", backoff=["1ms"])(lambda name: wait(name))

@queue.task(attempt_timeout="100ms", max_execution_timeout="100ms", max_attempts=1)
async def stubborn(blocks):
    while not blocks:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(600)
    time.sleep(600)

@queue.task(attempt_timeout="1s", max_execution_timeout="1s", backoff=["1ms"])
async def delegate(as_step):
    claim = brooq.current_claim()
    def block():
        time.sleep(600)
    if claim.attempt == 1:
        await (claim.astep("block", block) if as_step else asyncio.to_thread(block))
    return os.getpid()

@queue.task
def two_steps():
    claim = brooq.current_claim()
    return claim.step("first", lambda: wait("first")), claim.step("second", work)

@queue.task
def segfault():
    if brooq.current_claim().attempt == 1:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        ctypes.string_at(0)

@queue.task(max_requeues=1)
def freeze():
    ctypes.PyDLL(None).sleep(600)

@queue.task
def crash():
    time.sleep(0.1)
    os.kill(os.getpid(), 9)

@queue.task
def leave(code):
    os._exit(code)

@queue.task
def snooze():
    raise brooq.Snooze("2s")
"""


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
    (job_id,) = add_jobs(engine, Job("wait", {"name": name}))
    eventually(Path(f"{name}.started").exists)
    return job_id, int(job_row(engine, job_id)["locked_by"].split(":")[1])


def serving_pid(engine: Engine) -> int:
    return int(wait_for(engine, add_jobs(engine, Job("mail.send"))[0], "done")["result"])
