"""Dead pooled connections and slow connects cost no attempt and no lease."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import ExitStack

import pytest
from sqlalchemy import Engine, create_engine, event, func, select, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

import sqlalchemy_brooq as brooq
from tests.support.queues import MakeQueue, add_jobs, all_settled
from tests.support.sync_async import MakeHarness, write_effect
from tests.support.waiting import eventually, job_row

pytestmark = pytest.mark.extended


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


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_queue_replaces_dead_pooled_connections(engine: Engine, make_queue: MakeQueue, driver: str) -> None:
    pooled = create_engine(engine.url.set(drivername=f"postgresql+{driver}"))
    queue, job = make_queue(pooled), brooq.Job("t")

    for call in (lambda: queue.enqueue(job), lambda: queue.cancel(job.id), queue.start):
        fill_with_dead_connections(pooled, engine)
        call()

    assert job_row(engine, job.id)["state"] == "canceled"
    pooled.dispose()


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
