"""The shop with simulated customers, which ``brooq-worker dev`` serves when it is given no application."""

from __future__ import annotations

import os
import random

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.demo import shop


def create_queue() -> brooq.Queue:
    """Return the shop's queue on ``DATABASE_URL``, with a periodic task that places orders."""
    engine = create_engine(os.environ["DATABASE_URL"])
    shop.create_tables(engine)
    queue = shop.create_queue(engine)
    rng = random.Random()  # noqa: S311

    @queue.task("orders.simulate", every="2s", transactional=True)
    def simulate_orders(session: Session) -> None:
        for domain in rng.choices(["mail.example", shop.FLAKY_DOMAIN], weights=[19, 1], k=rng.randint(1, 3)):
            shop.place_random_order(session, rng, domain=domain)

    return queue
