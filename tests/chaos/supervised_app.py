"""The application of `tests.chaos.supervised`, which controls it with files in the working directory."""

from __future__ import annotations

import os
import signal
import threading
import time
from pathlib import Path

from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.sql import leases as leases_sql

leases_sql.MAX_REQUEUE_DELAY = 2  # type: ignore[misc] # the neighbors of several crashes would wait for minutes

url = make_url(os.environ["DATABASE_URL"]).update_query_dict({"application_name": str(os.getpid())})
config = brooq.Config(workers=4, lease="60s", reaper_period="250ms", backoff_base="50ms", backoff_max="500ms")
queue = brooq.Queue(create_engine(url, pool_pre_ping=True), config)


def wait_while_held(name: str) -> None:
    while Path(f"{name}.hold").exists():
        Path(f"{name}.waiting").touch()
        time.sleep(0.05)


def count_run(claim: brooq.Claim) -> int:
    """Return how often the job has started. A file survives both a rollback and an outage."""
    path = Path(f"{claim.id}.runs")
    with path.open("a") as file:
        print(os.getpid(), file=file)
    return len(path.read_text().split())


def write_effect(claim: brooq.Claim, session: Session) -> None:
    statement = text("INSERT INTO effect VALUES (:id, 'transactional', :pid)")
    session.execute(statement, {"id": claim.id, "pid": str(os.getpid())})


@queue.handler("healthy", transactional=True)
def healthy(claim: brooq.Claim, session: Session) -> None:
    write_effect(claim, session)
    time.sleep(0.05)


@queue.handler("long", attempt_timeout="10m")  # a transactional handler would lose its connection in the outage
def long(claim: brooq.Claim) -> None:
    count_run(claim)
    wait_while_held("long")
    claim.on_success(lambda session: write_effect(claim, session))


@queue.handler("hang", transactional=True, attempt_timeout="2s", max_execution_timeout="3s", max_attempts=2)
def hang(claim: brooq.Claim, session: Session) -> None:
    write_effect(claim, session)
    if count_run(claim) == 1 or claim.payload.get("always"):
        threading.Event().wait()


@queue.handler("crash", transactional=True)
def crash(claim: brooq.Claim, session: Session) -> None:
    write_effect(claim, session)
    if count_run(claim) == 1 or claim.payload.get("always"):
        if "exit_code" in claim.payload:
            os._exit(claim.payload["exit_code"])
        os.kill(os.getpid(), signal.SIGKILL)


queue.register("poison", crash, transactional=True, max_requeues=2)
wait_while_held("start")
