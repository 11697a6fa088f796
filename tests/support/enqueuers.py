"""Functions that enqueue a job and commit, one for each entry point."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job

Enqueue = Callable[[Job], Any]


def entry_points(engine: Engine, queue: brooq.Queue) -> dict[str, Enqueue]:
    def by_add(job: Job) -> None:
        with Session(engine) as session:
            session.add(job)
            session.commit()

    def by_enqueue(job: Job) -> None:
        with Session(engine) as session, session.begin():
            brooq.enqueue(session, job)

    def by_connection(job: Job) -> None:
        with engine.begin() as connection:
            brooq.enqueue(connection, job)

    return {"add": by_add, "enqueue": by_enqueue, "connection": by_connection, "queue": queue.enqueue}
