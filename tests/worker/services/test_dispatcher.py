"""The dispatcher: slots, query plans and idle load."""

from __future__ import annotations

import asyncio
import contextvars
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import URL, Connection, Engine, create_engine, event, text

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db.connection import PrivateConnection
from sqlalchemy_brooq.telemetry.metrics import SampleKind
from sqlalchemy_brooq.worker.claiming.roundrobin import RoundRobin
from sqlalchemy_brooq.worker.store import (
    CLAIM,
    request_parameters,
)
from tests.support.queues import MakeQueue, all_settled, count_by_state
from tests.support.waiting import WAIT_TIMEOUT, eventually

pytestmark = pytest.mark.extended


INSERT_JOBS = "INSERT INTO job (topic, payload) SELECT 't', to_jsonb(n) FROM generate_series(1, :jobs) AS n"


def insert_jobs(engine: Engine, jobs: int) -> None:
    with engine.begin() as connection:
        connection.execute(text(INSERT_JOBS), {"jobs": jobs})


# -- slots


def test_large_worker_runs_each_job_once_within_slot_limit(engine: Engine, make_queue: MakeQueue) -> None:
    insert_jobs(engine, 6000)
    runs: Counter[UUID] = Counter()
    running: list[int] = [0, 0]
    queue = make_queue(engine, workers=300)

    async def handle(claim: brooq.Claim) -> None:
        runs[claim.id] += 1
        running[0] += 1
        running[1] = max(running)
        await asyncio.sleep(0.001)
        running[0] -= 1

    queue.register("t", handle)
    queue.start()

    eventually(all_settled(engine))
    assert count_by_state(engine) == {"done": 6000}
    assert set(runs.values()) == {1}
    assert len(runs) == 6000
    assert running[1] <= 300


def test_sync_handlers_reuse_threads_with_fresh_context(engine: Engine, make_queue: MakeQueue) -> None:
    insert_jobs(engine, 400)
    threads: set[threading.Thread] = set()
    contexts: list[object] = []
    queue = make_queue(engine, workers=2, prefetch=200)

    def handle(_: brooq.Claim) -> None:
        threads.add(threading.current_thread())
        contexts.append(variable.get(None))
        variable.set(object())

    variable: contextvars.ContextVar[object] = contextvars.ContextVar("mark")
    queue.register("t", handle)
    queue.start()

    eventually(all_settled(engine))
    assert len(threads) <= 3
    assert set(contexts) == {None}  # each job gets a fresh context


# -- plans


@pytest.mark.parametrize("isolation_level", ["READ COMMITTED", "REPEATABLE READ"])
def test_dispatcher_uses_generic_plans_without_pooler(
    database_url: URL, make_queue: MakeQueue, isolation_level: str
) -> None:
    options = f"-c default_transaction_isolation={isolation_level.lower().replace(' ', chr(92) + ' ')}"
    engine = create_engine(database_url, connect_args={"options": options})
    modes: list[object] = []

    def record(connection: Connection, _cursor: object, statement: str, *_: object) -> None:
        if "(since)s" in statement:
            driver: Any = connection.connection.driver_connection
            modes.append(driver.execute("SHOW plan_cache_mode").fetchone()[0])

    event.listen(engine, "after_cursor_execute", record)
    queue = make_queue(engine)
    queue.register("t", print)
    queue.start()

    eventually(lambda: "force_generic_plan" in modes)
    queue.close()
    engine.dispose()


def test_plan_for_empty_table_does_not_scan_it(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(text("ANALYZE job"))
    scans = text("SELECT pg_stat_get_xact_numscans('job'::regclass)")
    parameters = {"worker": "w", "lease": timedelta(1), "want": 1, **request_parameters(RoundRobin("t").request(1))}
    insert_jobs(engine, 1)

    with closing(PrivateConnection(engine)) as private:
        private.use_generic_plans()
        with private.transaction(timeout=WAIT_TIMEOUT) as connection:
            assert connection.execute(CLAIM, parameters).one()
            assert connection.scalar(scans) == 0


# -- idle load


@contextmanager
def record_statement_times(engine: Engine) -> Iterator[list[float]]:
    """Record the time of each statement on *engine*, including the worker's private connections."""
    times: list[float] = []

    def record(*_: object) -> None:
        times.append(time.monotonic())

    event.listen(engine, "before_cursor_execute", record)
    try:
        yield times
    finally:
        event.remove(engine, "before_cursor_execute", record)


def test_idle_worker_sends_under_five_statements_per_second(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine, poll_interval="1s", reaper_period="30s", lease="2m")
    queue.register("t", print)
    with record_statement_times(engine) as times:
        queue.start()

        # On a busy machine, the first iterations of the services can take seconds, so the window has to pass them.
        eventually(lambda: len(times) > 25 and times[-1] - times[-26] > 25 / 5)


def test_idle_worker_holds_four_connections(engine: Engine, make_queue: MakeQueue) -> None:
    def count_connections() -> Any:
        query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'idle'"
        with engine.connect() as connection:
            return connection.scalar(text(query))

    insert_jobs(engine, 100)
    named = create_engine(engine.url, connect_args={"application_name": "idle"})
    queue = make_queue(named, workers=10, retention_period="1h")
    queue.register("t", lambda claim: None)
    queue.start()
    eventually(all_settled(engine))
    eventually(lambda: queue.metrics.samples.get(SampleKind.SCHEDULE_DELAYS))

    eventually(lambda: count_connections() == 4)
