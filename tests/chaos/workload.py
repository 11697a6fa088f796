"""The workload: handlers of every kind, each of which records its effects in a table."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import time
from typing import Any, Final, Literal

from prometheus_client import CollectorRegistry
from sqlalchemy import URL, Connection, Engine, create_engine, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import sqlalchemy_brooq as brooq
from tests.chaos.celery_tasks import CELERY_DDL, register_celery_tasks
from tests.chaos.flow_control import FLOW_DDL, register_flow_control
from tests.chaos.graphs import GRAPH_TOPIC, HOOK_TOPIC, VERDICT_DDL, run_node
from tests.chaos.lifespans import add_lifespans
from tests.chaos.recorder import Recorder
from tests.chaos.replays import REPLAY_DDL, register_orders
from tests.chaos.shared_limit import register_members
from tests.chaos.workflows import BACKFILL_TOPIC, WORKFLOW_DDL, register_workflows
from tests.support.host import add_host_tasks
from tests.support.lease_log import LEASE_LOG_DDL

LEASE_SECONDS: Final = 2.0
SLOTS: Final = 8
FOLLOW_UP_TOPIC: Final = "follow"

TOPIC_WEIGHTS: Final = {"sync": 5, "async": 5, "transactional": 4, "chained": 2, "callback": 2, "limited": 1, "fifo": 1}
CHAINING_TOPICS: Final = ("chained", "callback")
"""These handlers chain a follow-up job. Only the one with a callback needs a transaction of its own."""
EXTERNAL_TOPICS: Final = ("sync", "async", *CHAINING_TOPICS, "limited", "fifo")
"""These handlers write on their own connection: at least once."""
TRANSACTIONAL_TOPICS: Final = ("transactional", "callback", FOLLOW_UP_TOPIC)
"""These handlers or their callbacks write in the outcome's transaction: exactly once."""
GLOBAL_CONCURRENCY, KEY_CONCURRENCY = 8, 2
KEYS: Final = (*"abcdef", None)
FAIL_EVERY: Final = 9
"""Every n-th job fails on its first attempt."""

POISON_TOPIC: Final = "poison"
"""Its one job kills the process in every attempt, until it is dead after `POISON_REQUEUES`."""
POISON_REQUEUES: Final = 3
CHANGED_TOPIC: Final = "changed"
"""Its task gains an argument in version 2, which the producer passes from the start."""
CHANGED_JOBS: Final = 10
MAX_ATTEMPTS: Final = 5

EngineKind = Literal["sync", "async", "default-pool"]
POOLS: Final[dict[EngineKind, frozenset[str]]] = {"default-pool": frozenset({"default"})}
"""That kind of worker is a sync one. The workers of the other kinds serve all pools."""

TABLES: Final = """
CREATE TABLE effect (job_id uuid NOT NULL, kind text NOT NULL, worker text NOT NULL);
CREATE INDEX ON effect (kind, job_id);
CREATE TABLE transition (
    job_id uuid NOT NULL, old text NOT NULL, new text NOT NULL, holder text, held boolean, writer text NOT NULL
);
CREATE INDEX ON transition (job_id);
CREATE FUNCTION log_transition() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN
        IF OLD.awaited AND to_jsonb(NEW) = to_jsonb(OLD) || '{"awaited": null}' THEN
            RETURN NULL;  -- the resolver clears this flag after the job has ended
        END IF;
        IF NEW.hook_id IS NOT NULL AND to_jsonb(OLD) = to_jsonb(NEW) || '{"hook_id": null}' THEN
            RETURN NULL;
        END IF;
        INSERT INTO transition VALUES (
            OLD.id, OLD.state, NEW.state, split_part(OLD.locked_by, ':', 2), OLD.locked_until >= now(),
            current_setting('application_name')
        );
        RETURN NULL;
    END $$;
CREATE TRIGGER log_transition AFTER UPDATE ON job FOR EACH ROW
    WHEN (OLD.state <> NEW.state OR OLD.state IN ('done', 'dead', 'canceled')) EXECUTE FUNCTION log_transition();
"""
"""``effect`` has no unique key, so duplicates show. The trigger logs state changes and updates of finished jobs."""
INSERT_EFFECT: Final = text("INSERT INTO effect VALUES (:job_id, :kind, :worker)")


def create_tables(connection: Connection) -> None:
    connection.execute(text(TABLES + LEASE_LOG_DDL + VERDICT_DDL + WORKFLOW_DDL + FLOW_DDL + REPLAY_DDL + CELERY_DDL))


def jobs(first: int, last: int) -> list[brooq.Job]:
    """Return jobs numbered from *first* up to *last*, with idempotency keys so that the producer can retry."""
    topics = [topic for topic, weight in TOPIC_WEIGHTS.items() for _ in range(weight)]
    return [
        brooq.Job(topics[n % len(topics)], {"n": n}, idempotency_key=str(n), concurrency_key=KEYS[n % len(KEYS)])
        for n in range(first, last)
    ]


def troublesome_jobs() -> list[brooq.Job]:
    changed = [brooq.Job(CHANGED_TOPIC, {"n": n, "unit": "kg"}) for n in range(CHANGED_JOBS)]
    return [brooq.Job(POISON_TOPIC, delay="2s", on_failure=HOOK_TOPIC), *changed]


def build_queue(url: URL, kind: EngineKind, seconds: float, version: int) -> brooq.Queue:
    """Return a queue with a sync or async engine, whose handlers take *seconds* on average."""
    config = brooq.Config(
        workers=SLOTS,
        poll_interval="200ms",
        lease=f"{LEASE_SECONDS:g}s",
        reaper_period="250ms",
        max_attempts=MAX_ATTEMPTS,
        backoff_base="50ms",
        backoff_max="500ms",
        shutdown_grace="10s",
    )
    registry = CollectorRegistry()
    external, recorder = ExternalEffects(url), Recorder(url)
    if kind == "async":
        engine = create_async_engine(url.set(drivername="postgresql+psycopg_async"), pool_pre_ping=True)
        queue = brooq.Queue(engine, config, metrics_registry=registry)
        _register_async(queue, external, seconds)
    else:
        queue = brooq.Queue(create_engine(url), config, metrics_registry=registry)
        _register_sync(queue, external, seconds)
        register_celery_tasks(queue, recorder)
    queue.register(GRAPH_TOPIC, run_node)
    queue.register(POISON_TOPIC, lambda _: os.kill(os.getpid(), signal.SIGKILL), max_requeues=POISON_REQUEUES)
    if version == 1:
        queue.task(CHANGED_TOPIC)(lambda n: n)
    else:
        queue.task(CHANGED_TOPIC)(lambda n, unit: f"{n} {unit}")
    register_workflows(queue, is_async=kind == "async")
    register_flow_control(queue)
    register_members(queue)
    register_orders(queue, recorder)
    add_host_tasks(queue)
    add_lifespans(queue, BACKFILL_TOPIC if kind in POOLS else None)
    return queue


class ExternalEffects:
    """Writes effects with autocommit, outside the queue's transactions."""

    def __init__(self, url: URL) -> None:
        self._sync: Engine = create_engine(url, isolation_level="AUTOCOMMIT", pool_size=SLOTS)
        self._async: AsyncEngine = create_async_engine(
            url.set(drivername="postgresql+psycopg_async"), isolation_level="AUTOCOMMIT", pool_size=SLOTS
        )

    def write(self, claim: brooq.Claim) -> None:
        with self._sync.connect() as connection:
            connection.execute(INSERT_EFFECT, effect_row(claim, "external"))

    async def awrite(self, claim: brooq.Claim) -> None:
        async with self._async.connect() as connection:
            await connection.execute(INSERT_EFFECT, effect_row(claim, "external"))


def effect_row(claim: brooq.Claim, kind: str) -> dict[str, Any]:
    return {"job_id": claim.id, "kind": kind, "worker": claim.lease.worker}


def _register_sync(queue: brooq.Queue, external: ExternalEffects, seconds: float) -> None:
    @queue.handler("chained")
    def chained(claim: brooq.Claim) -> None:
        fail_first(claim)
        claim.wait(jitter(seconds))
        external.write(claim)
        claim.chain(brooq.Job(FOLLOW_UP_TOPIC, {"parent": str(claim.id)}))

    @queue.handler("callback")
    def with_callback(claim: brooq.Claim) -> None:
        chained(claim)
        claim.on_success(lambda session: session.execute(INSERT_EFFECT, effect_row(claim, "transactional")))

    def write_transactional(claim: brooq.Claim, session: Session) -> None:
        session.execute(INSERT_EFFECT, effect_row(claim, "transactional"))
        time.sleep(jitter(seconds))  # with the transaction open
        fail_first(claim)

    queue.register("transactional", write_transactional, brooq.HandlerOptions(transactional=True))
    queue.register(FOLLOW_UP_TOPIC, write_transactional, brooq.HandlerOptions(transactional=True))
    _register_external(queue, external, seconds)


def _register_async(queue: brooq.Queue, external: ExternalEffects, seconds: float) -> None:
    @queue.handler("chained")
    async def chained(claim: brooq.Claim) -> None:
        fail_first(claim)
        await asyncio.sleep(jitter(seconds))
        await external.awrite(claim)
        claim.chain(brooq.Job(FOLLOW_UP_TOPIC, {"parent": str(claim.id)}))

    @queue.handler("callback")
    async def with_callback(claim: brooq.Claim) -> None:
        await chained(claim)

        async def callback(session: AsyncSession) -> None:
            await session.execute(INSERT_EFFECT, effect_row(claim, "transactional"))

        claim.on_success(callback)

    async def write_transactional(claim: brooq.Claim, session: AsyncSession) -> None:
        await session.execute(INSERT_EFFECT, effect_row(claim, "transactional"))
        await asyncio.sleep(jitter(seconds))
        fail_first(claim)

    queue.register("transactional", write_transactional, brooq.HandlerOptions(transactional=True))
    queue.register(FOLLOW_UP_TOPIC, write_transactional, brooq.HandlerOptions(transactional=True))
    _register_external(queue, external, seconds)


def _register_external(queue: brooq.Queue, external: ExternalEffects, seconds: float) -> None:

    @queue.handler("sync")
    def sync_handler(claim: brooq.Claim) -> None:
        time.sleep(jitter(seconds))  # ignores interruptions, so it outlives its lease after a freeze
        fail_first(claim)
        external.write(claim)

    @queue.handler("async")
    async def async_handler(claim: brooq.Claim) -> None:
        await external.awrite(claim)
        await asyncio.sleep(jitter(seconds))
        fail_first(claim)

    queue.register("limited", sync_handler, global_concurrency=GLOBAL_CONCURRENCY, key_concurrency=KEY_CONCURRENCY)
    queue.register("fifo", async_handler, fifo=True)


def fail_first(claim: brooq.Claim) -> None:
    if claim.attempt == 1 and claim.payload.get("n", 1) % FAIL_EVERY == 0:
        raise RuntimeError("the first attempt fails")


def jitter(seconds: float) -> float:
    return random.uniform(0.5, 1.5) * seconds
