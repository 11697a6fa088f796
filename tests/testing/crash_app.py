"""Tables and handlers for the tests of simulated faults."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq import Job
from sqlalchemy_brooq.testing import enqueued

TABLES = """
    CREATE TABLE orders (id serial PRIMARY KEY, times int NOT NULL DEFAULT 0, changed_at timestamptz);
    CREATE TABLE email (
        id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id int REFERENCES orders, sent timestamp,
        job_id uuid UNIQUE
    );
    CREATE TABLE receipt (number serial PRIMARY KEY, email_id uuid REFERENCES email);
    INSERT INTO orders DEFAULT VALUES;
"""


def register_handlers(queue: brooq.Queue, engine: Engine) -> tuple[Callable[..., None], Callable[..., None]]:
    """Register an idempotent handler and one that is not."""

    @queue.handler("safe", transactional=True)
    def safe(claim: brooq.Claim, session: Session) -> None:
        session.execute(text("UPDATE orders SET times = times + 1"))
        claim.chain(Job("next"))

    @queue.handler("unsafe")
    def unsafe(claim: brooq.Claim) -> None:
        with engine.begin() as connection:
            connection.execute(text("UPDATE orders SET times = times + 1"))
        claim.chain(Job("next"))

    queue.register("next", lambda claim: None)
    return safe, unsafe


def database_state(session: Session) -> tuple[Any, list[tuple[str, str]]]:
    times = session.scalar(text("SELECT times FROM orders"))
    return times, [(job.topic, job.state) for job in enqueued(session)]
