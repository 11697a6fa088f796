"""Helpers for tests of declared schedules."""

from __future__ import annotations

from sqlalchemy import Engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Schedule, testing

SCHEDULED_APP = """
import time
import sqlalchemy_brooq as brooq

queue = brooq.Queue()
queue.task("s", every="1s", missed="all")(lambda: None)
queue.task("slow")(lambda: time.sleep(2))
"""


CAUGHT_UP = "SELECT bool_and(due_at > now()) FROM brooq_schedule"


def deploy(engine: Engine, *schedules: Schedule) -> brooq.Queue:
    """Write declarations and fire what is due, like a worker that starts."""
    queue = brooq.Queue(engine)
    for schedule in schedules:
        queue.schedule(schedule)
    with engine.begin() as connection:
        testing.drain(connection, queue)
    return queue
