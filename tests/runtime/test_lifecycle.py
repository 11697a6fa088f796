"""Creating, starting, stopping and closing a queue."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from prometheus_client import CollectorRegistry
from sqlalchemy import URL, Engine, StaticPool, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.util.forks import SIGNAL_REPEAT_WINDOW
from sqlalchemy_brooq.worker.worker import StopReport
from tests.support.handlers import outlive_lease
from tests.support.programs import await_line, program
from tests.support.queues import SHORT_LEASE, MakeQueue, add_jobs, all_settled, count_by_state, fast_config
from tests.support.recording import await_statements
from tests.support.threads import brooq_threads, fail_thread_start
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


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


@pytest.mark.extended
def test_stop_from_another_thread_ends_run(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    report = queue.run(ready=lambda: threading.Thread(target=queue.stop).start())

    assert report.clean
    assert queue.health() is None


@pytest.mark.extended
def test_import_loads_no_driver_and_starts_no_thread() -> None:
    code = """
        import sys, threading, signal
        before = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)
        import sqlalchemy_brooq
        assert not {"psycopg", "psycopg2", "asyncpg", "sqlalchemy_brooq.demo"} & sys.modules.keys(), sys.modules.keys()
        assert threading.active_count() == 1
        assert before == (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT))
    """
    subprocess.run([sys.executable, "-W", "error", "-c", textwrap.dedent(code)], check=True)


@pytest.mark.extended
def test_each_start_gets_new_worker_name(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    names = set()
    for _ in range(3):
        queue.start()
        health = queue.health()
        assert health is not None
        names.add(health.worker)
        queue.stop()

    assert len(names) == 3
    assert all(f":{os.getpid()}:" in name for name in names)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["brooq-loop", "brooq-sampler"])
def test_failed_thread_start_is_cleaned_up(
    database_url: URL, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    engine = create_engine(database_url)
    queue = make_queue(engine)
    queue.register("t", lambda claim: None)

    with monkeypatch.context() as patch:
        fail_thread_start(patch, name)
        with pytest.raises(RuntimeError, match="can't start new thread"):
            queue.start()

    assert brooq_threads() == set()
    assert list(engine.dialect.dispatch.do_connect) == list(create_engine(engine.url).dialect.dispatch.do_connect)
    queue.start()
    assert queue.stop() == StopReport(0, 0)
    engine.dispose()


@pytest.mark.extended
def test_exhausted_pool_does_not_block_worker(database_url: URL, make_queue: MakeQueue) -> None:
    engine = create_engine(database_url, pool_size=2, max_overflow=0, pool_timeout=0.5)
    add_jobs(engine, *(brooq.Job("t") for _ in range(4)))
    barrier = threading.Barrier(3)

    def handle(claim: brooq.Claim) -> None:
        with engine.connect() as connection:
            connection.execute(text("SELECT 1"))
            barrier.wait(WAIT_TIMEOUT)
            outlive_lease(claim, claim.wait)

    observer = create_engine(database_url)
    queue = make_queue(engine, workers=2, lease=SHORT_LEASE)
    queue.register("t", handle)
    queue.start()
    barrier.wait(WAIT_TIMEOUT)
    barrier.wait(WAIT_TIMEOUT)
    eventually(all_settled(observer))

    with observer.connect() as connection:
        rows = connection.execute(text("SELECT state, attempts, requeues FROM job")).all()
    assert {tuple(row) for row in rows} == {("done", 1, 0)}
    queue.close()
    observer.dispose()
    engine.dispose()


@pytest.mark.extended
def test_canceled_astart_stops_worker(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    connecting, proceed = threading.Event(), threading.Event()

    def delay(_connection: object, _record: object) -> None:
        connecting.set()
        proceed.wait(WAIT_TIMEOUT)

    async def main() -> None:
        starting = asyncio.create_task(queue.astart())
        await asyncio.to_thread(connecting.wait, 30)
        starting.cancel()
        await asyncio.sleep(0.1)
        proceed.set()
        with pytest.raises(asyncio.CancelledError):
            await starting
        await asyncio.to_thread(eventually, lambda: not brooq_threads())

    event.listen(engine, "connect", delay)
    asyncio.run(main())

    assert queue.health() is None


@pytest.mark.extended
def test_closed_event_loop_stops_claims_and_fails_health_check(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None: ...

    asyncio.run(queue.astart())  # the loop closes without astop()
    add_jobs(engine, *(brooq.Job("t") for _ in range(3)))

    eventually(lambda: (health := queue.health()) is not None and not health.healthy)
    await_statements(engine, "requeue_limit")  # the reaper keeps running
    assert count_by_state(engine) == {"pending": 3}
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT max(attempts) FROM job")) == 0
    queue.stop()


WORKER_SCRIPT = """
    import logging, signal, sys, time
    import sqlalchemy as sa
    import sqlalchemy_brooq as brooq

    logging.basicConfig(stream=sys.stdout, level=logging.INFO)
    queue = brooq.Queue(sa.create_engine(sys.argv[1]), brooq.Config(poll_interval="50ms", shutdown_grace=sys.argv[2]))

    @queue.handler("t")
    def handle(claim):
        print("started", flush=True)
        claim.wait(30)

    before = signal.getsignal(signal.SIGTERM)
    report = queue.run()
    assert signal.getsignal(signal.SIGTERM) is before
    print(report, flush=True)
"""


@pytest.mark.extended
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
def test_run_releases_interrupted_jobs_on_signal(engine: Engine, database_url: URL, signum: signal.Signals) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    with program(WORKER_SCRIPT, database_url, "100ms") as process:
        await_line(process, "started")
        process.send_signal(signum)
        out, _ = process.communicate(timeout=WAIT_TIMEOUT)

    assert process.returncode == 0
    assert "abandoned=0" in out
    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"], row["last_error"]) == ("pending", 0, 0, None)


@pytest.mark.extended
def test_second_signal_skips_grace_period(engine: Engine, database_url: URL) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    with program(WORKER_SCRIPT, database_url, "10m") as process:
        await_line(process, "started")
        process.send_signal(signal.SIGTERM)
        await_line(process, "is stopping")
        time.sleep(SIGNAL_REPEAT_WINDOW)  # an earlier signal would count as a repeat
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=WAIT_TIMEOUT)

    assert process.returncode == 0
    assert job_row(engine, job_id)["state"] == "pending"


@pytest.mark.extended
def test_stop_and_close_are_idempotent(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    assert queue.stop() is None
    queue.start()
    assert queue.stop() is not None
    assert queue.stop() is None
    queue.start()
    queue.close()
    queue.close()
    with pytest.raises(brooq.LifecycleError, match="closed"):
        queue.start()


@pytest.mark.extended
def test_second_start_raises(engine: Engine, make_queue: MakeQueue) -> None:
    queue = make_queue(engine)
    queue.start()

    with pytest.raises(brooq.LifecycleError, match="already running"):
        queue.start()

    health = queue.health()
    assert health is not None
    assert health.healthy


@pytest.mark.extended
def test_handler_blocking_event_loop_keeps_lease(engine: Engine, make_queue: MakeQueue) -> None:
    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, lease=SHORT_LEASE)

    @queue.handler("t")
    async def handle(claim: brooq.Claim) -> None:
        outlive_lease(claim, time.sleep)  # blocks the event loop

    queue.start()
    eventually(all_settled(engine))

    row = job_row(engine, job_id)
    assert (row["state"], row["attempts"], row["requeues"]) == ("done", 1, 0)
