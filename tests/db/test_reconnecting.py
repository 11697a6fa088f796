"""Dead pooled connections and slow connects cost no attempt and no lease."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import ExitStack
from unittest.mock import patch

import pytest
from sqlalchemy import Engine, create_engine, event, func, select, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

import sqlalchemy_brooq as brooq
from sqlalchemy_brooq.db import connecting
from tests.support.engines import make_engine
from tests.support.proxies import firewall
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.sync_async import MakeHarness, write_effect
from tests.support.waiting import WAIT_TIMEOUT, eventually, job_row


@pytest.mark.extended
def test_slow_connect_does_not_lose_lease(engine: Engine, make_queue: MakeQueue) -> None:
    @event.listens_for(engine, "do_connect")
    def delay_connect(*_: object) -> None:
        if threading.current_thread().name in {"brooq-dispatcher", "brooq-heartbeat"}:
            time.sleep(2.2)

    (job_id,) = add_jobs(engine, brooq.Job("t"))
    queue = make_queue(engine, lease="2s")
    queue.register("t", lambda claim: claim.wait(2.5))
    queue.start()
    eventually(all_settled(engine))

    found = job_row(engine, job_id)
    assert (found["state"], found["attempts"], found["requeues"]) == ("done", 1, 0)


def fill_with_dead_connections(pooled: Engine, other: Engine) -> None:
    with ExitStack() as stack:
        pids = [stack.enter_context(pooled.connect()).scalar(select(func.pg_backend_pid())) for _ in range(3)]
    with other.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(select(*map(func.pg_terminate_backend, pids)))
        alive = text("SELECT count(*) FROM pg_stat_activity WHERE pid = ANY(:pids)")
        eventually(lambda: not connection.scalar(alive, {"pids": pids}))


def test_only_a_connection_that_may_be_dead_is_pinged(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    def count_pings() -> int:
        with patch.object(pooled.dialect, "do_ping", wraps=pooled.dialect.do_ping) as ping:
            with connecting.check_out(pooled) as connection:
                assert connection.scalar(select(1)) == 1
            return ping.call_count

    pooled = create_engine(engine.url)
    monkeypatch.setattr(connecting, "PING_AFTER", 0.0)
    assert count_pings() == 1

    monkeypatch.setattr(connecting, "PING_AFTER", float("inf"))
    assert count_pings() == 0

    fill_with_dead_connections(pooled, engine)
    assert count_pings() == 1
    pooled.dispose()


def test_ping_of_a_silent_connection_is_aborted(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.execution.transaction.CONNECT_TIMEOUT", 0.3)
    monkeypatch.setattr(connecting, "PING_AFTER", 0.0)
    with firewall(engine.url) as (url, drop):
        pooled = make_engine(url)
        queue = make_queue(pooled, options={"worker_engine": engine}, lease="10m", max_attempts=100)
        queue.register("t", lambda claim, session: None, transactional=True)
        with queue:
            pooled.connect().close()

            drop()
            (job_id,) = add_jobs(engine, brooq.Job("t"))

            eventually(lambda: job_row(engine, job_id)["state"] == "done")
        pooled.dispose()


def test_worker_leaves_a_connection_that_does_not_respond(
    engine: Engine, make_queue: MakeQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlalchemy_brooq.worker.worker.MAX_STATEMENT_TIMEOUT", 1.0)
    monkeypatch.setattr("sqlalchemy_brooq.worker.services.watchdog.Watchdog.period", 0.05)
    monkeypatch.setattr("sqlalchemy_brooq.worker.worker.JOIN_TIMEOUT", WAIT_TIMEOUT)
    with firewall(engine.url) as (url, drop):
        proxied = make_engine(url)
        queue = make_queue(proxied, wakeup="poll")
        queue.register("t", lambda claim: None)
        add_jobs(engine, brooq.Job("t"))
        with queue:
            eventually(all_settled(engine))

            drop()
            add_jobs(engine, brooq.Job("t"))

            eventually(all_settled(engine))
        proxied.dispose()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_harness", "kind"),
    [("sync", "chain"), ("async", "on_success"), ("sync", "transactional"), ("async", "transactional")],
    indirect=["make_harness"],
)
def test_dead_pooled_connections_cost_no_attempt(make_harness: MakeHarness, kind: str) -> None:
    harness = make_harness()
    harness.ordinary("chain", lambda claim: claim.chain(brooq.Job("next")))
    harness.ordinary("on_success", lambda claim: claim.on_success(harness.callback(lambda _: None)))
    harness.transactional("transactional", lambda _, session: write_effect(session, 1))
    harness.start()
    if harness.kind == "async":
        harness.run(greenlet_spawn(fill_with_dead_connections, harness.sync_engine, harness.engine))
    else:
        fill_with_dead_connections(harness.sync_engine, harness.engine)

    (job_id,) = add_jobs(harness.engine, brooq.Job(kind))

    assert harness.wait_for_state(job_id, "done")["attempts"] == 1


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_queue_replaces_dead_pooled_connections(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    pooled = create_engine(engine.url.set(drivername=f"postgresql+{driver}"))
    queue, job = make_queue(pooled), brooq.Job("t")

    for call in (lambda: queue.enqueue(job), lambda: queue.cancel(job.id), queue.start):
        fill_with_dead_connections(pooled, engine)
        call()

    assert job_row(engine, job.id)["state"] == "canceled"
    pooled.dispose()


@pytest.mark.extended
@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_async_queue_replaces_dead_pooled_connections(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    pooled = create_async_engine(engine.url.set(drivername=f"postgresql+{driver}"), pool_use_lifo=True)
    queue = make_queue(pooled)

    async def main() -> None:
        for _ in range(2):
            await greenlet_spawn(fill_with_dead_connections, pooled.sync_engine, engine)
            enqueued = await queue.aenqueue(brooq.Job("t"))
        await greenlet_spawn(fill_with_dead_connections, pooled.sync_engine, engine)
        assert await queue.acancel(enqueued.id)
        await pooled.dispose()

    asyncio.run(main())
