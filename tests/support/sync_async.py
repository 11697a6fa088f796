"""Runs one test twice: with an `Engine` and sync handlers, and with an `AsyncEngine` and async handlers."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack
from typing import Any, TypeVar
from uuid import UUID

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.samples import Sample
from sqlalchemy import URL, Engine, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

import sqlalchemy_brooq as brooq
from tests.support.engines import make_async_engine, make_engine
from tests.support.queues import fast_config
from tests.support.tasks import register_function
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row

T = TypeVar("T")
Body = Callable[..., Any]


class LoopThread:
    """An event loop in a separate thread, acting as the application's loop."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self._loop.run_forever, name="application-loop")
        self.thread.start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run *work* in the loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(WAIT_TIMEOUT)

    def close(self) -> None:
        """Stop the loop and its thread."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self.thread.join()
        self._loop.close()


class QueueHarness:
    """A queue with a sync or an async engine.

    Args:
        engine: A separate sync engine for inspecting the database.
    """

    def __init__(
        self,
        kind: str,
        engine: Engine,
        url: URL,
        options: dict[str, Any],
        queue_options: dict[str, Any],
        settings: dict[str, Any],
    ) -> None:
        self.kind = kind
        self.engine = engine
        self.registry = CollectorRegistry()
        self._loop = LoopThread() if kind == "async" else None
        self.queue_engine: Engine | AsyncEngine
        if self._loop:
            self.queue_engine = make_async_engine(url.set(drivername="postgresql+psycopg_async"), **options)
        else:
            self.queue_engine = make_engine(url, **options)
        accepted: Engine | AsyncEngine
        if options.get("isolation_level") in ("REPEATABLE READ", "SERIALIZABLE"):
            accepted = self.queue_engine.execution_options(isolation_level="READ COMMITTED")
        else:
            accepted = self.queue_engine
        self.queue = brooq.Queue(accepted, fast_config(**settings), metrics_registry=self.registry, **queue_options)

    @property
    def loop_thread(self) -> threading.Thread | None:
        """The thread of the handlers' loop."""
        return self._loop.thread if self._loop else None

    @property
    def sync_engine(self) -> Engine:
        """The engine to attach event listeners to."""
        return self.queue_engine.sync_engine if isinstance(self.queue_engine, AsyncEngine) else self.queue_engine

    @property
    def async_engine(self) -> AsyncEngine:
        """The queue's engine, which must be async."""
        assert isinstance(self.queue_engine, AsyncEngine)
        return self.queue_engine

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run *work* in the application's loop, and return its result."""
        assert self._loop is not None
        return self._loop.run(work)

    def transactional(self, topic: str, body: Body, **options: Any) -> None:
        """Register *body*, called with the claim and a `Session`, as a transactional task."""

        async def handle(claim: brooq.Claim, session: AsyncSession) -> Any:
            return await session.run_sync(lambda sync_session: body(claim, sync_session))

        function = handle if self._loop else body
        register_function(self.queue, topic, function, transactional=True, **options)

    def ordinary(self, topic: str, body: Body, **options: Any) -> None:
        """Register *body*, called with the claim, as an ordinary task."""

        async def handle(claim: brooq.Claim) -> Any:
            await asyncio.sleep(0)
            return body(claim)

        register_function(self.queue, topic, handle if self._loop else body, **options)

    def callback(self, body: Callable[[Session], Any]) -> Callable[[Any], Any]:
        """Adapt *body* for `Claim.on_success`."""

        async def call(session: AsyncSession) -> None:
            await session.run_sync(body)

        return call if self._loop else body

    def wait(self, event: threading.Event) -> None:
        """Wait inside a transactional handler without blocking the event loop."""
        if self._loop:
            await_only(asyncio.to_thread(event.wait, WAIT_TIMEOUT))
        else:
            event.wait(WAIT_TIMEOUT)

    def start(self) -> None:
        """Start the queue."""
        if self._loop:
            self._loop.run(self.queue.astart())
        else:
            self.queue.start()

    def stop(self) -> None:
        """Stop the queue."""
        if self._loop:
            self._loop.run(self.queue.astop())
        else:
            self.queue.stop()

    def close(self) -> None:
        """Close the queue and its engine."""
        if self._loop and isinstance(self.queue_engine, AsyncEngine):
            self._loop.run(self.queue.aclose())
            self._loop.run(self.queue_engine.dispose())
            self._loop.close()
        elif isinstance(self.queue_engine, Engine):
            self.queue.close()
            self.queue_engine.dispose()

    # Inspecting the database

    def add(self, *jobs: brooq.Job) -> list[UUID]:
        """Enqueue *jobs*, and return their ids."""
        with Session(self.engine, expire_on_commit=False) as session, session.begin():
            session.add_all(jobs)
        return [job.id for job in jobs]

    def wait_for_state(self, job_id: UUID, *states: str) -> dict[str, Any]:
        """Wait until a job is in one of *states*, and return its row."""
        eventually(lambda: job_row(self.engine, job_id)["state"] in states, message=f"{job_row(self.engine, job_id)}")
        return dict(job_row(self.engine, job_id))

    def scalar(self, sql: str, **parameters: Any) -> Any:
        """Return the scalar result of *sql*."""
        with self.engine.connect() as connection:
            return connection.scalar(text(sql), parameters)

    def column(self, sql: str) -> list[Any]:
        """Return the first column of *sql*."""
        with self.engine.connect() as connection:
            return list(connection.execute(text(sql)).scalars())

    def settled(self) -> bool:
        """Return whether the worker holds no attempts."""
        health = self.queue.health()
        return health is not None and health.leases == 0

    def outcomes(self, topic: str) -> dict[str, int]:
        """Wait for all attempts to finish, then return the counts by outcome for *topic*."""

        def samples(name: str) -> list[Sample]:
            (family,) = self.registry.restricted_registry([name]).collect()
            return [item for item in family.samples if item.labels["topic"] == topic and item.value]

        def total(*names: str) -> float:
            return sum(item.value for name in names for item in samples(name))

        eventually(self.settled)
        # An attempt is counted just after its lease is released.
        eventually(lambda: total("brooq_settle_total", "brooq_requeued_total") >= total("brooq_claimed_total"))
        return {item.labels["outcome"]: int(item.value) for item in samples("brooq_settle_total")}

    def notes(self) -> list[int]:
        """Return the committed values of `write_effect`."""
        return self.column("SELECT n FROM note ORDER BY n")

    def jobs(self, topic: str) -> list[Any]:
        """Return the rows of *topic* in creation order."""
        with self.engine.connect() as connection:
            return list(connection.execute(text("SELECT * FROM job WHERE topic = :t ORDER BY id"), {"t": topic}))


MakeHarness = Callable[..., QueueHarness]

only_async = pytest.mark.parametrize("make_harness", ["async"], indirect=True)
only_sync = pytest.mark.parametrize("make_harness", ["sync"], indirect=True)
LEVELS = [
    None,
    *(pytest.param(level, marks=pytest.mark.extended) for level in ("AUTOCOMMIT", "REPEATABLE READ", "SERIALIZABLE")),
]
"""Isolation levels that an application's engine may use."""
IDLE = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in tr%'"
"""Counts idle open transactions."""


@pytest.fixture(params=["sync", pytest.param("async", marks=pytest.mark.extended)])
def make_harness(request: pytest.FixtureRequest, engine: Engine, database_url: URL) -> Iterator[MakeHarness]:
    """A factory for harnesses. Also creates the application table ``note``."""
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE note (n int PRIMARY KEY, secret text)"))
    with ExitStack() as closing:

        def make(
            *,
            level: str | None = None,
            engine_options: dict[str, Any] | None = None,
            queue_options: dict[str, Any] | None = None,
            **settings: Any,
        ) -> QueueHarness:
            options = {**(engine_options or {}), **({"isolation_level": level} if level else {})}
            harness = QueueHarness(request.param, engine, database_url, options, queue_options or {}, settings)
            closing.callback(harness.close)
            return harness

        yield make


def write_effect(session: Session, n: int) -> None:
    """Insert note *n*."""
    session.execute(text("INSERT INTO note (n) VALUES (:n)"), {"n": n})
