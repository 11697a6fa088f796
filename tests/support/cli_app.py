"""A small application for the command-line tests."""

from __future__ import annotations

from pathlib import Path
from uuid import UUID

from sqlalchemy import Engine, text

from tests.support.commands import SECRET
from tests.support.waiting import eventually, job_row

SHOP = """
import os
import time

import sqlalchemy as sa
import sqlalchemy_brooq as brooq

engine = sa.create_engine(os.environ["SHOP_URL"], poolclass=sa.NullPool)
queue = brooq.Queue(engine, brooq.Config(poll_interval="100ms"))


@queue.handler("email.send", keep_result=True)
def send(claim):
    return {"sent": claim.payload}


@queue.handler("ledger.post", keep_result=True)
async def post(claim):
    return {name: str(getattr(queue.config, name)) for name in ("workers", "prefetch", "lease", "wakeup")}


@queue.handler("nap", attempt_timeout="100ms")
def nap(claim):
    open("napping", "w").close()
    time.sleep(600)


def make_queue():
    return queue


class namespace:
    jobs = queue
"""
UNREACHABLE_SHOP_URL = f"postgresql+psycopg://shop:{SECRET}@127.0.0.1:1/shop"


def insert_job(engine: Engine, topic: str, payload: str = "{}") -> UUID:
    """Enqueue a job with plain SQL."""
    with engine.begin() as connection:
        statement = text("INSERT INTO job (topic, payload) VALUES (:topic, :payload) RETURNING id")
        job_id: UUID = connection.execute(statement, {"topic": topic, "payload": payload}).scalar_one()
    return job_id


def wait_for_result(engine: Engine, job_id: UUID) -> object:
    """Wait until a job is done, and return its result."""
    eventually(lambda: job_row(engine, job_id)["state"] == "done", message="the job was not done")
    return job_row(engine, job_id)["result"]


def write_app(directory: Path, source: str) -> None:
    """Write *source* as the module ``shop``."""
    (directory / "shop.py").write_text(source)
