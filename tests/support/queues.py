"""Queue fixtures with short intervals, and helpers to add and count jobs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import Engine, text
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.transactions import Transactions, short_transaction
from tests.support.engines import make_async_engine

FAST_SETTINGS: dict[str, Any] = {
    "workers": 4,
    "poll_interval": "50ms",
    "lease": "30s",
    "attempt_timeout": "5m",
    "max_execution_timeout": "5m",
    "backoff_base": "10ms",
    "backoff_max": "50ms",
    "max_attempts": 3,
    "reaper_period": "100ms",
    "shutdown_grace": "5s",
}

SHORT_LEASE: Final = timedelta(seconds=3)
"""For tests that wait for a lease to expire or be renewed. A busy machine could lose a shorter one."""

MakeQueue = Callable[..., brooq.Queue]


def fast_config(**settings: Any) -> brooq.Config:
    """Return `FAST_SETTINGS`, overridden by *settings*."""
    return brooq.Config(**{**FAST_SETTINGS, **settings})


@pytest.fixture(params=["Engine", pytest.param("AsyncEngine", marks=pytest.mark.extended)])
def engine_kind(request: pytest.FixtureRequest) -> str:
    """Run a test twice: `make_queue` uses an ``Engine``, then an ``AsyncEngine``."""
    return str(request.param)


@pytest.fixture
def make_queue(request: pytest.FixtureRequest) -> Iterator[MakeQueue]:
    """A factory of queues with fast settings and separate metrics. They are closed after the test."""
    queues: list[brooq.Queue] = []
    use_async = "engine_kind" in request.fixturenames and request.getfixturevalue("engine_kind") == "AsyncEngine"

    def make(
        engine: Engine | AsyncEngine, *, registry: CollectorRegistry | None = None, options: Any = None, **settings: Any
    ) -> brooq.Queue:
        if use_async and isinstance(engine, Engine):
            # Lazy: it connects to nothing unless a handler uses it.
            engine = make_async_engine(engine.url)
        queue = brooq.Queue(
            engine, fast_config(**settings), metrics_registry=registry or CollectorRegistry(), **(options or {})
        )
        queues.append(queue)
        return queue

    yield make
    for queue in queues:
        queue.close()


def transactions_on(engine: Engine) -> Transactions:
    return partial(short_transaction, engine)


def add_jobs(engine: Engine, *jobs: brooq.Job) -> list[UUID]:
    """Commit *jobs*, and return their ids."""
    with Session(engine, expire_on_commit=False) as session, session.begin():
        session.add_all(jobs)
    return [job.id for job in jobs]


def count_by_state(engine: Engine) -> dict[str, int]:
    with engine.connect() as connection:
        rows = connection.execute(text("SELECT state, count(*) FROM job GROUP BY state"))
        return {state: number for state, number in rows}  # noqa: C416 - dict() of rows isn't typed


def all_settled(engine: Engine) -> Callable[[], bool]:
    """Return a predicate that is true once jobs exist and all of them are finished."""

    def settled() -> bool:
        found = count_by_state(engine)
        return bool(found) and found.keys() <= {"done", "dead", "canceled"}

    return settled


def create_probe_table(engine: Engine) -> None:
    """Create the table in which handlers record their effects."""
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE probe (n int, job_id uuid, note text, at timestamptz DEFAULT now())"))


def count_rows(engine: Engine, table: str = "probe") -> int:
    with engine.connect() as connection:
        return int(connection.execute(text(f"SELECT count(*) FROM {table}")).scalar_one())
