"""Creating, starting, stopping and closing a queue."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import URL, Engine, StaticPool, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.worker.worker import StopReport
from tests.support.queues import MakeQueue, add_jobs, all_settled, count_by_state, fast_config
from tests.support.threads import brooq_threads
from tests.support.waiting import WAIT_TIMEOUT, eventually


def count_clients(engine: Engine, name: str = "%") -> int:
    """Count the database's clients in a new transaction, because pg_stat_activity is cached within one."""
    with engine.connect() as connection:
        result = connection.execute(
            text(
                "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
                " AND backend_type = 'client backend' AND application_name LIKE :name"
            ),
            {"name": name},
        )
        return int(result.scalar_one())


def test_constructor_has_no_side_effects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUEUE_WORKERS", "7")
    engine = create_engine("postgresql+psycopg://nobody@127.0.0.1:1/nowhere")
    before = threading.active_count()

    queue = brooq.Queue(engine, metrics_registry=CollectorRegistry())
    queue.register("t", lambda claim: None)

    assert queue.config.workers == 2
    assert queue.health() is None
    assert threading.active_count() == before
    queue.close()


def test_close_leaves_no_thread_or_connection(engine: Engine, database_url: URL, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("sync") for _ in range(20)), *(brooq.Job("async") for _ in range(20)))
    worker_engine = create_engine(database_url)
    queue = make_queue(worker_engine)

    @queue.handler("sync")
    def sync(claim: brooq.Claim) -> None:
        pass

    @queue.handler("async")
    async def coroutine(claim: brooq.Claim) -> None:
        await asyncio.sleep(0)

    with queue:
        eventually(all_settled(engine))
        assert brooq_threads()

    assert brooq_threads() == set()
    assert queue.health() is None
    worker_engine.dispose()
    eventually(lambda: count_clients(engine) == 1)


def test_stop_releases_prefetched_jobs_and_drains_running_handler(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, *(brooq.Job("t") for _ in range(6)))
    started, finish = threading.Event(), threading.Event()

    def handle(claim: brooq.Claim) -> None:
        started.set()
        finish.wait(WAIT_TIMEOUT)

    queue = make_queue(engine, workers=1, prefetch=5)
    queue.register("t", handle)
    queue.start()
    started.wait(WAIT_TIMEOUT)
    eventually(lambda: count_by_state(engine) == {"processing": 6})
    with ThreadPoolExecutor(1) as pool:
        stopping = pool.submit(queue.stop)
        eventually(lambda: count_by_state(engine) == {"processing": 1, "pending": 5})
        finish.set()

    assert stopping.result() == StopReport(0, 0)
    with engine.connect() as connection:
        rows = connection.execute(text("SELECT state, attempts, requeues FROM job ORDER BY state")).all()
    assert [tuple(row) for row in rows] == [("done", 1, 0)] + [("pending", 0, 0)] * 5


def test_missing_table_raises_schema_mismatch(empty_database_url: URL) -> None:
    engine = create_engine(empty_database_url)
    queue = brooq.Queue(engine, fast_config(), metrics_registry=CollectorRegistry())
    queue.register("t", lambda claim: None)

    with pytest.raises(brooq.SchemaMismatch, match="brooq-worker migrate") as caught:
        queue.start()

    assert "\n" not in str(caught.value)
    assert brooq_threads() == set()
    assert list(engine.dialect.dispatch.do_connect) == list(create_engine(engine.url).dialect.dispatch.do_connect)
    queue.close()
    engine.dispose()


def test_requires_engine() -> None:
    with pytest.raises(TypeError, match="not str"):
        brooq.Queue("postgresql://")  # type: ignore[arg-type]


@pytest.mark.parametrize("make", [create_engine, create_async_engine])
def test_static_pool_is_rejected_at_start(
    database_url: URL, make_queue: MakeQueue, make: Callable[..., Engine | AsyncEngine]
) -> None:
    engine = make(database_url, poolclass=StaticPool)
    queue = make_queue(engine)

    with pytest.raises(brooq.LifecycleError, match="StaticPool gives all threads the same connection"):
        queue.start()

    assert brooq_threads() == set()


def test_private_connections_inherit_engine_settings(database_url: URL, make_queue: MakeQueue) -> None:
    engine = create_engine(database_url, connect_args={"application_name": "shop"})
    connected: list[object] = []
    event.listen(engine, "connect", lambda connection, record: connected.append(connection))
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    with queue:
        eventually(lambda: count_clients(engine, "shop") >= 3)

    assert len(connected) >= 3
    engine.dispose()


# -- event loops


def test_async_handlers_use_running_loop(engine: Engine, make_queue: MakeQueue) -> None:
    add_jobs(engine, brooq.Job("t"))
    loops: list[object] = []

    async def main() -> None:
        queue = make_queue(engine)

        @queue.handler("t")
        async def handle(claim: brooq.Claim) -> None:
            loops.append(asyncio.get_running_loop())

        async with queue:
            while not loops:
                await asyncio.sleep(0.01)
            with pytest.raises(brooq.LifecycleError, match="astop"):
                queue.stop()
        assert loops == [asyncio.get_running_loop()]

    asyncio.run(main())
    assert count_by_state(engine) == {"done": 1}
    assert brooq_threads() == set()


# -- run()


def test_run_requires_main_thread(engine: Engine, make_queue: MakeQueue) -> None:
    errors: list[BaseException] = []

    def run() -> None:
        try:
            make_queue(engine).run()
        except brooq.LifecycleError as error:
            errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join(WAIT_TIMEOUT)

    assert "main thread" in str(errors[0])


def test_stop_from_another_thread_ends_run(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    report = queue.run(ready=lambda: threading.Thread(target=queue.stop).start())

    assert report.clean
    assert queue.health() is None
