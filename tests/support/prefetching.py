"""Helpers for tests of automatic prefetch."""

from __future__ import annotations

import threading
import time
from typing import Any, Final

from sqlalchemy import Engine, text

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue, add_jobs
from tests.support.waiting import WAIT_TIMEOUT

SLOTS: Final = 2
QUICK_JOBS: Final = 50


def create_worker(
    engine: Engine, make_queue: MakeQueue, release: threading.Event, workers: int = SLOTS, **options: Any
) -> brooq.Queue:
    """Return a queue for the topics ``t`` and ``other``. It polls too rarely for that to help a test."""
    queue = make_queue(engine, workers=workers, poll_interval="1h", prefetch=options.pop("prefetch", "auto"))

    def work(block: bool = False, seconds: float = 0.0) -> None:
        time.sleep(seconds)
        if block:
            release.wait(WAIT_TIMEOUT)

    queue.task("t", **options)(work)
    queue.task("other")(work)
    return queue


def add_blocking_jobs(engine: Engine, count: int, topic: str = "t", after_quick: int = QUICK_JOBS) -> None:
    """Add a backlog that turns slow after some quick jobs of ``t``."""
    quick = [brooq.Job("t") for _ in range(after_quick)]
    add_jobs(engine, *quick, *(brooq.Job(topic, {"block": True}) for _ in range(count)))


def waiting_jobs(engine: Engine) -> list[Any]:
    """Return (attempts, requeues, has its first available_at, was ever claimed) of each pending job."""
    columns = "attempts, requeues, available_at = created_at, claimed_at IS NOT NULL"
    with engine.connect() as connection:
        return [tuple(row) for row in connection.execute(text(f"SELECT {columns} FROM job WHERE state = 'pending'"))]
